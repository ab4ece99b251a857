//! Groups the commands in `flotilla --help` by task. clap only has headings for options.

use clap::Command;
use clap::builder::StyledStr;

use super::kinds::VERBS;

/// Each heading with its commands. The reference in the manual has the same order.
pub(super) const GROUPS: [(&str, &[&str]); 11] = [
    ("Log in", &["login", "logout", "whoami", "registry"]),
    ("Run nodes", &["dev", "serve", "check-config", "secret", "ca"]),
    ("Operate the cluster", &["status", "cluster", "node", "drill", "scrub", "fsck"]),
    ("Change settings, rules and policies", &["apply", "edit", "get", "history", "rollback", "delete"]),
    ("Find and ship images", &["repository", "tag", "inspect", "promote"]),
    ("Manage images", &["watch", "hook", "retention", "gc", "block", "unblock", "undo"]),
    ("Control access", &["user", "robot", "access", "audit"]),
    ("Back up and migrate", &["export", "import", "follow"]),
    ("Work with Kubernetes", &["policy", "running", "reporter"]),
    ("Set up your shell", &["completions"]),
    (FOR_PROGRAMS, &["node-setup", "credential-provider"]),
];

/// The heading of the commands that the list leaves out. The manual, the man pages and `flotilla help COMMAND` have them.
const FOR_PROGRAMS: &str = "Run by the Helm chart and the kubelet";

/// Replaces the list of commands in the help of the program.
pub(super) fn grouped(program: Command) -> Command {
    let style = *program.get_styles().get_header();
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        if heading == FOR_PROGRAMS {
            continue;
        }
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
    let notes = format!(
        "Every kind of document has the same verbs, as in `flotilla signer list`:\n{}.\n\n\
         `flotilla help COMMAND` explains a command.",
        VERBS.join(", ")
    );
    program.help_template(StyledStr::from(template)).after_help(notes)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_help_lists_every_command_for_people_once() {
        let program = crate::cli::Cli::command();
        let help = grouped(program.clone()).render_help().to_string();
        let mut grouped = Vec::from_iter(GROUPS.iter().flat_map(|(_, names)| names.iter().copied()));
        let visible = program.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible = Vec::from_iter(visible.map(Command::get_name));
        grouped.sort_unstable();
        visible.sort_unstable();
        assert_eq!(grouped, visible);
        for (heading, names) in GROUPS {
            for name in names {
                assert_eq!(help.contains(&format!("\n  {name} ")), heading != FOR_PROGRAMS, "{name}: {help}");
            }
        }
    }
}
