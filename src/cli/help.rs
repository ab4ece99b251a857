//! What clap's help lacks: commands in groups by task, the verbs of each kind, and one list of the options that commands share.

use clap::Command;
use clap::builder::StyledStr;
use flotilla_raft::DocumentKind;

use super::kinds::{self, VERBS};
use super::options::is_connection;

/// Each heading with its commands. The reference in the manual has the same order.
pub(super) const GROUPS: [(&str, &[&str]); 11] = [
    ("Log in", &["login", "logout", "whoami", "registry"]),
    ("Run nodes", &["dev", "serve", "check-config", "secret", "ca"]),
    ("Operate the cluster", &["status", "cluster", "node", "drill", "scrub", "fsck"]),
    ("Change settings, rules and policies", &["apply", "edit", "get", "history", "rollback", "delete"]),
    ("Find and ship images", &["repository", "tag", "search", "inspect", "promote"]),
    ("Manage images", &["watch", "hook", "retention", "gc", "block", "unblock", "undo"]),
    ("Control access", &["user", "robot", "access", "audit"]),
    ("Back up and migrate", &["export", "import", "follow"]),
    ("Work with Kubernetes", &["policy", "running", "scanner", "reporter"]),
    ("Set up your shell", &["completions"]),
    (FOR_PROGRAMS, &["node-setup", "credential-provider"]),
];

/// The heading of the commands that the list leaves out. The manual, the man pages and `flotilla help COMMAND` have them.
const FOR_PROGRAMS: &str = "Run by the Helm chart and the kubelet";

/// Whether the list leaves a command out, because only programs run it.
pub(super) fn is_for_programs(name: &str) -> bool {
    GROUPS.iter().any(|(heading, names)| *heading == FOR_PROGRAMS && names.contains(&name))
}

/// Gives each kind of document a help that names its verbs.
pub(super) fn with_verbs(mut program: Command) -> Command {
    for kind in DocumentKind::KNOWN {
        if program.find_subcommand(kind.as_str()).is_none() {
            let group = kinds::group(&program, kind).hide(true);
            program = program.subcommand(group);
            continue;
        }
        let name = if kind.has_default() { "" } else { " NAME" };
        let note = format!(
            "Every kind of document has these verbs, as in `flotilla {kind} history{name}`:\n{}.",
            VERBS.join(", ")
        );
        if let Some(own) = program.find_subcommand_mut(kind.as_str()) {
            *own = std::mem::take(own).after_help(note);
        }
    }
    program
}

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
    let connection = program.find_subcommand("whoami").into_iter().flat_map(Command::get_arguments);
    let shared = connection.filter(|option| is_connection(option)).chain(program.get_arguments());
    let mut shared = Command::new("shared").args(shared.cloned()).disable_help_flag(true).help_template("{options}");
    template += &format!("\n{style}Shared options:{style:#}\n{}", shared.render_help().ansi());
    template += &format!("\n{style}Options:{style:#}\n{{options}}{{after-help}}");
    let notes = format!(
        "Every kind of document has the same verbs, as in `flotilla signer list`:\n{}.\n\n\
         `flotilla help COMMAND` explains a command.",
        VERBS.join(", ")
    );
    program.help_template(StyledStr::from(template)).after_help(notes)
}

/// Replaces the shared options in the help of each command by a note. [`grouped`] lists them.
pub(super) fn without_shared_options(mut command: Command) -> Command {
    if command.get_arguments().any(is_connection) {
        let before = command.get_after_help().map(|text| format!("{text}\n\n")).unwrap_or_default();
        let note = "`flotilla --help` explains --url, --user, --secret-file, --node-ca and --wide.";
        command = command.after_help(before + note);
    }
    command
        .mut_args(|option| if is_connection(&option) || option.is_global_set() { option.hide(true) } else { option })
        .mut_subcommands(without_shared_options)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_help_of_every_kind_names_every_verb() {
        let program = crate::cli::Cli::command();
        let mut with_help = with_verbs(program.clone());
        for kind in DocumentKind::KNOWN.map(DocumentKind::as_str) {
            for line in [["flotilla", kind, "--help"], ["flotilla", "help", kind]] {
                let words = crate::cli::habits::translated(&program, line.map(Into::into).to_vec()).unwrap();
                let help = with_help.try_get_matches_from_mut(words).unwrap_err();
                assert_eq!(help.exit_code(), 0, "{help}");
                assert!(VERBS.iter().all(|verb| help.to_string().contains(*verb)), "{help}");
            }
        }
    }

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
