//! Groups the commands in `flotilla --help` by task. clap only has headings for options.

use clap::Command;
use clap::builder::StyledStr;

/// Each heading with its commands. The reference in the manual has the same order.
pub(super) const GROUPS: [(&str, &[&str]); 10] = [
    ("Log in", &["login", "logout", "whoami", "registry"]),
    ("Run nodes", &["dev", "serve", "check-config", "secret", "ca"]),
    ("Operate the cluster", &["status", "cluster", "node", "drill", "scrub", "fsck"]),
    ("Change settings, rules and policies", &["apply", "get", "history", "rollback", "delete"]),
    ("Find and ship images", &["repository", "tag", "inspect", "promote"]),
    ("Manage images", &["watch", "hook", "retention", "gc", "block", "unblock", "undo"]),
    ("Control access", &["user", "robot", "access", "audit"]),
    ("Back up and migrate", &["export", "import", "follow"]),
    ("Work with Kubernetes", &["policy", "running", "reporter", "node-setup", "credential-provider"]),
    ("Set up your shell", &["completions"]),
];

/// Replaces the list of commands in the help of the program.
pub(super) fn grouped(program: Command) -> Command {
    let style = *program.get_styles().get_header();
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        let commands = names.iter().filter_map(|&name| {
            let about = program.find_subcommand(name)?.get_about()?;
            Some(Command::new(name).about(about.clone()))
        });
        // A program with only these commands lets clap align them, and wrap their descriptions for the terminal.
        let mut group = Command::new(heading).subcommands(commands).disable_help_subcommand(true);
        group = group.help_template("{subcommands}");
        template += &format!("\n{style}{heading}:{style:#}\n{}", group.render_help().ansi());
    }
    template += &format!("\n{style}Options:{style:#}\n{{options}}{{after-help}}");
    program.help_template(StyledStr::from(template)).after_help("`flotilla help COMMAND` explains a command.")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_help_lists_every_visible_command_once() {
        let program = crate::cli::Cli::command();
        let help = grouped(program.clone()).render_help().to_string();
        let mut grouped = Vec::from_iter(GROUPS.iter().flat_map(|(_, names)| names.iter().copied()));
        let visible = program.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible = Vec::from_iter(visible.map(Command::get_name));
        grouped.sort_unstable();
        visible.sort_unstable();
        assert_eq!(grouped, visible);
        assert!(visible.iter().all(|name| help.contains(&format!("\n  {name} "))), "{help}");
    }
}
