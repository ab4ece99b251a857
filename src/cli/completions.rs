//! `flotilla completions`: lets a shell complete commands, options and kinds of documents, and writes the man pages.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::builder::PossibleValuesParser;
use clap::{Arg, Command};
use clap_complete::Shell;
use flotilla_raft::DocumentKind;

use super::{help, kinds};
use crate::terminal::output::{complain, counted, say_lines};
use crate::values::path;

/// Print a script with which a shell completes commands and options, or write the man pages.
///
/// Example: `source <(flotilla completions bash)`
#[derive(Debug, clap::Args)]
pub(super) struct Completions {
    /// The shell
    #[arg(required_unless_present = "man_pages")]
    shell: Option<Shell>,

    /// Instead of a script: write a man page for each command into this directory, such as /usr/local/share/man/man1
    #[arg(long, value_name = "DIR", conflicts_with = "shell", value_parser = path::option())]
    man_pages: Option<PathBuf>,
}

impl Completions {
    pub(super) fn run(self, program: Command) -> anyhow::Result<()> {
        if let Some(directory) = &self.man_pages {
            let count = write_man_pages(program, directory)?;
            complain(format_args!("wrote {} to {}", counted(count, "man page"), directory.display()));
        } else if let Some(shell) = self.shell {
            say_lines(script(program, shell)?.trim_end());
        }
        Ok(())
    }
}

/// Returns how many pages there are.
fn write_man_pages(program: Command, directory: &Path) -> anyhow::Result<usize> {
    let mut program = help::with_verbs(program).disable_help_subcommand(true);
    program.build();
    let written = std::fs::create_dir_all(directory).and_then(|()| write_pages_of(&program, directory));
    written.with_context(|| format!("cannot write into {}", directory.display()))
}

fn write_pages_of(command: &Command, directory: &Path) -> std::io::Result<usize> {
    // By default, the footer names the last word of the command.
    let footer = concat!("flotilla ", env!("CARGO_PKG_VERSION"));
    clap_mangen::Man::new(command.clone()).source(footer).generate_to(directory)?;
    let mut count = 1;
    for inner in command.get_subcommands().filter(|inner| !inner.is_hide_set()) {
        count += write_pages_of(inner, directory)?;
    }
    Ok(count)
}

/// The commands that a shell offers. The generator would include hidden ones, and knows nothing of the verbs of a kind.
fn offered(program: &Command) -> Command {
    let mut offered = Command::new("flotilla").version(env!("CARGO_PKG_VERSION")).propagate_version(true);
    offered = offered.args(program.get_arguments().cloned());
    for command in program.get_subcommands() {
        let name = command.get_name();
        if !command.is_hide_set() && !help::is_for_programs(name) && kinds::named(name).is_none() {
            offered = offered.subcommand(command.clone());
        }
    }
    for kind in DocumentKind::KNOWN {
        // `block` is usually followed by an image and options.
        let own = program.find_subcommand(kind.as_str()).filter(|own| !own.has_subcommands());
        offered = offered.subcommand(own.cloned().unwrap_or_else(|| kinds::group(program, kind)));
    }
    offered
}

fn script(program: Command, shell: Shell) -> anyhow::Result<String> {
    let kinds = DocumentKind::KNOWN.map(DocumentKind::as_str);
    // Only for the script: the real arguments also accept KIND/NAME.
    let offer_kinds = |argument: Arg| {
        if takes_kind(&argument) { argument.value_parser(PossibleValuesParser::new(kinds)) } else { argument }
    };
    let mut program = offered(&program).mut_subcommands(|command| command.mut_args(offer_kinds));

    // The generator would panic if standard output were closed.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut program, "flotilla", &mut script);
    let mut script = String::from_utf8(script)?;
    // For fish, the generator only completes options.
    if shell == Shell::Fish {
        for command in program.get_subcommands().filter(|command| command.get_positionals().any(takes_kind)) {
            let condition = format!("__fish_flotilla_using_subcommand {}", command.get_name());
            script += &format!("complete -c flotilla -n \"{condition}\" -f -a \"{}\"\n", kinds.join(" "));
        }
    }
    Ok(script)
}

fn takes_kind(argument: &Arg) -> bool {
    let names = argument.get_value_names().unwrap_or_default();
    names.iter().any(|name| name.starts_with("KIND"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn shells_complete_the_kinds_of_documents() {
        let kinds = DocumentKind::KNOWN.map(DocumentKind::as_str).join(" ");
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = script(Cli::command(), shell).unwrap();
            // After get, edit, history, rollback and delete.
            assert!(script.matches(&kinds).count() >= 5, "{shell}");
        }
    }

    #[test]
    fn shells_offer_the_verbs_of_a_kind_and_no_hidden_command() {
        let offered = offered(&Cli::command());
        let has =
            |line: &str| line.split(' ').try_fold(&offered, |command, word| command.find_subcommand(word)).is_some();
        for line in ["signer list", "settings edit", "hook rollback", "hook test", "policy get", "block", "tag list"] {
            assert!(has(line), "{line}");
        }
        for line in ["settings apply", "policy apply", "node-setup"] {
            assert!(!has(line), "{line}");
        }
    }

    #[test]
    fn each_visible_command_has_a_man_page() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path().join("man1");
        write_man_pages(Cli::command(), &directory).unwrap();
        let page = |name: &str| std::fs::read_to_string(directory.join(name));
        assert!(page("flotilla.1").unwrap().contains("flotilla\\-edit(1)"));
        assert!(page("flotilla-tag-list.1").unwrap().contains("FLOTILLA_URL"));
        assert!(page("flotilla-delete.1").unwrap().contains(concat!("\"flotilla ", env!("CARGO_PKG_VERSION"))));
        assert!(page("flotilla-settings.1").is_err());
    }
}
