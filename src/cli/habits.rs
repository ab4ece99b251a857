//! What people type because other tools work that way. It runs the command that was meant, or names it.

use std::ffi::OsString;

/// What to do about a habit. `$1`, `$2` and `$3` stand for the words that were typed.
enum Remedy {
    Run(&'static str),
    /// For commands that would do more or less than was meant.
    Advise(&'static str),
}

use Remedy::{Advise, Run};

/// The first words of a command line: `|` separates alternatives, and `*` is any word but an option. Each row sees what the
/// rows before have made of the line.
const HABITS: &[(&str, Remedy)] = &[
    ("version", Run("--version")),
    ("images|tags|ls *", Run("tag list $2")),
    ("images|repositories|repos|catalog|ls", Run("repository list")),
    ("tags", Run("tag list")),
    ("get images|repositories|repos", Run("repository list")),
    ("get tags", Run("tag list")),
    ("get nodes", Run("node list")),
    ("nodes", Run("node list")),
    ("users", Run("user list")),
    ("robots", Run("robot list")),
    ("context|registries", Run("registry")),
    ("repo", Run("repository")),
    ("image|tag inspect", Run("inspect")),
    ("image ls|list", Run("repository list")),
    ("user|robot|tag|repository|node|registry|reporter ls", Run("$1 list")),
    ("user|robot create", Run("$1 add")),
    ("user|robot|tag|repository rm|remove", Run("$1 delete")),
    ("registry delete|rm|remove", Run("logout")),
    ("registry add", Run("login")),
    ("user|robot delete *", Run("delete $1/$3")),
    ("user|robot delete", Advise("use `flotilla delete $1/NAME`")),
    ("get|delete users", Run("$1 user")),
    ("get|delete robots", Run("$1 robot")),
    ("get|delete policies", Run("$1 policy")),
    ("get|delete signers", Run("$1 signer")),
    ("get|delete blocks", Run("$1 block")),
    ("get|delete clusters", Run("$1 cluster")),
    ("get|delete issuers", Run("$1 issuer")),
    ("get|delete|history|rollback user|robot|policy|signer|block|issuer|cluster|follow *", Run("$1 $2/$3")),
    ("delete|history|rollback tag", Run("tag $1")),
    ("follow list|ls", Run("follow status")),
    (
        "follow promote|takeover|failover",
        Advise("use `flotilla follow take-over`, or `hand-over` for a planned switch"),
    ),
    ("delete repository|repo", Run("repository delete")),
    ("delete node", Advise("use `flotilla node decommission NAME`, or `flotilla node remove NAME` if it is lost")),
    ("rmi|image", Advise("`flotilla tag` lists and deletes images")),
    (
        "copy|cp",
        Advise("`flotilla promote` copies images inside the registry; use skopeo or crane to copy them elsewhere"),
    ),
    ("push|pull", Advise("use docker, podman, skopeo or crane to $1 images; `flotilla login` logs them in, too")),
    ("backup|backups list|ls", Run("export list")),
    ("backup|backups", Advise("`flotilla export --everything ARCHIVE` writes a backup; `export list` lists them")),
    (
        "restore",
        Advise("`flotilla import --everything ARCHIVE` restores a backup, and `repository restore NAME` a repository"),
    ),
];

/// The command line that was meant, with the name of the program.
///
/// # Errors
/// What to type instead.
pub(super) fn translated(mut line: Vec<OsString>) -> Result<Vec<OsString>, String> {
    let start = if line.get(1).is_some_and(|word| word == "help") { 2 } else { 1 };
    for (habit, remedy) in HABITS {
        let Some(typed) = matching(habit, line.get(start..).unwrap_or_default()) else { continue };
        let filled = |text: &str| {
            typed.iter().zip(["$1", "$2", "$3"]).fold(text.to_owned(), |text, (word, place)| text.replace(place, word))
        };
        match remedy {
            Run(meant) => {
                let meant = Vec::from_iter(meant.split(' ').map(|word| OsString::from(filled(word))));
                line.splice(start..start + typed.len(), meant);
            }
            Advise(advice) => return Err(format!("there is no command `{}`: {}", typed.join(" "), filled(advice))),
        }
    }
    Ok(line)
}

/// The first words, if they are this habit.
fn matching(habit: &str, words: &[OsString]) -> Option<Vec<String>> {
    let mut words = words.iter();
    let typed = habit.split(' ').map(|wanted| {
        let word = words.next()?.to_str()?;
        let fits = if wanted == "*" { !word.starts_with('-') } else { wanted.split('|').any(|one| one == word) };
        fits.then(|| word.to_owned())
    });
    typed.collect()
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind;
    use clap::{Command, CommandFactory as _};

    use super::*;
    use crate::cli::Cli;

    fn meant(line: &str) -> Result<String, String> {
        let words = translated(format!("flotilla {line}").split(' ').map(Into::into).collect())?;
        Ok(Vec::from_iter(words.iter().skip(1).map(|word| word.to_string_lossy())).join(" "))
    }

    #[test]
    fn habits_run_the_command_that_was_meant_or_name_it() {
        for (typed, wanted) in [
            ("user delete bob --yes", "delete user/bob --yes"),
            ("robot rm ci", "delete robot/ci"),
            ("delete users bob", "delete user/bob"),
            ("get users --json", "get user --json"),
            ("images --json", "repository list --json"),
            ("image ls", "repository list"),
            ("images team/app", "tag list team/app"),
            ("delete tag team/app:v1", "tag delete team/app:v1"),
            ("help images", "help repository list"),
            ("version", "--version"),
            ("get user/bob", "get user/bob"),
            ("export backup", "export backup"),
        ] {
            assert_eq!(meant(typed).as_deref(), Ok(wanted));
        }
        for (typed, wanted) in
            [("backup /mnt", "export --every"), ("restore", "import"), ("user rm --yes a", "user/NAME")]
        {
            assert!(meant(typed).unwrap_err().contains(wanted), "{typed}");
        }
    }

    #[test]
    fn no_habit_hides_a_command() {
        fn check(line: &str, command: &Command) {
            for inner in command.get_subcommands() {
                let line = format!("{line}{} ", inner.get_name());
                assert_eq!(meant(&format!("{line}x")), Ok(format!("{line}x")));
                check(&line, inner);
            }
        }
        check("", &Cli::command());
    }

    #[test]
    fn every_habit_leads_to_a_command() {
        for (habit, _) in HABITS {
            let first = habit.split(' ').map(|word| word.split('|').next().unwrap().replace('*', "x"));
            let Ok(line) = meant(&Vec::from_iter(first).join(" ")) else { continue };
            let error = Cli::command().try_get_matches_from(format!("flotilla {line} --help").split(' ')).unwrap_err();
            assert!(matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion), "{habit}: {error}");
        }
    }
}
