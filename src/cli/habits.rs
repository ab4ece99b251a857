//! What people type because other tools work that way. It runs the command that was meant, or names it.

use std::ffi::OsString;

use clap::Command;

use super::{kinds, shared_options};

/// What to do about a habit. `$1` and `$2` stand for the words that were typed.
enum Remedy {
    Run(&'static str),
    /// For commands that would do more or less than was meant.
    Advise(&'static str),
}

use Remedy::{Advise, Run};

/// The first words of a command line: `|` separates alternatives, and `*` is any word but an option. Each row sees what the
/// rows before have made of the line. The verbs for the kinds of documents need no rows: see [`kinds`].
const HABITS: &[(&str, Remedy)] = &[
    ("version", Run("--version")),
    ("images|tags|ls *", Run("tag list $2")),
    ("images|repositories|repos|catalog|ls", Run("repository list")),
    ("tags", Run("tag list")),
    ("get|list images|repositories|repos", Run("repository list")),
    ("get|list tags", Run("tag list")),
    ("get|list nodes", Run("node list")),
    ("nodes", Run("node list")),
    ("context|registries", Run("registry")),
    ("repo", Run("repository")),
    ("image|tag inspect", Run("inspect")),
    ("image ls|list", Run("repository list")),
    ("tag|repository|node|registry|reporter ls", Run("$1 list")),
    ("user|robot create", Run("$1 add")),
    (
        "robot revoke",
        Advise("`flotilla robot token NAME --revoke` prints a new token, and revokes all earlier ones at once"),
    ),
    ("tag|repository rm|remove", Run("$1 delete")),
    ("registry delete|rm|remove", Run("logout")),
    ("registry add", Run("login")),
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
    ("auth status", Run("whoami")),
    ("auth login|logout", Run("$2")),
    (
        "auth|token|tokens",
        Advise(
            "`flotilla robot add NAME` creates a token for a program, and `robot token NAME` renews it. Your own token is \
             on the registry's page /ui/account; `flotilla login` stores it",
        ),
    ),
    (
        "find",
        Advise(
            "`flotilla search` finds images by what is in them, and `flotilla repository list '**/*word*'` finds repositories",
        ),
    ),
    ("scan", Advise("`flotilla scanner wait IMAGE` waits for the scan of an image, and prints the verdict")),
    (
        "init|join",
        Advise(
            "nodes form or join a cluster by themselves: give each the cluster secret and `peers`, and run `flotilla serve`",
        ),
    ),
    ("team|teams", Advise("a team is an entry of `delegations` in `flotilla edit access`; see docs/teams.md")),
    ("digest", Advise("`flotilla inspect IMAGE` prints the digest; with --json, it is the field `digest`")),
    (
        "manifest",
        Advise(
            "`flotilla inspect IMAGE` describes an image; `crane manifest` or `skopeo inspect --raw` prints its manifest",
        ),
    ),
    (
        "describe|show",
        Advise("`flotilla inspect IMAGE` describes an image, `get KIND/NAME` a document, and `status` the nodes"),
    ),
    ("create", Advise("`flotilla apply -f FILE` and `flotilla edit KIND/NAME` create documents")),
    ("diff", Advise("`flotilla apply -f FILE --diff` compares documents with the active ones")),
    ("events", Advise("`flotilla watch` prints changes as they happen, and `flotilla audit` searches past requests")),
    ("api", Advise("use curl with a token as the password; docs/api.md describes the routes")),
];

/// The command line that was meant, with the name of the program.
///
/// # Errors
/// What to type instead.
pub(super) fn translated(program: &Command, mut line: Vec<OsString>) -> Result<Vec<OsString>, String> {
    let mut words = line.split_off(line.len().min(1));
    shared_options::spell_format(&mut words)?;
    let early = shared_options::take_early(program, &mut words);
    let is_help = kinds::word(&words, 0) == "help";
    if is_help {
        line.push(words.remove(0));
    }

    kinds::begin_with_kind(&mut words);
    replace_habits(&mut words)?;
    if !is_help {
        shared_options::put_back(program, &mut words, early);
    }
    kinds::translate(program, &mut words, is_help)?;
    line.append(&mut words);
    Ok(line)
}

fn replace_habits(words: &mut Vec<OsString>) -> Result<(), String> {
    for (habit, remedy) in HABITS {
        let Some(typed) = matching(habit, words) else { continue };
        let filled = |text: &str| {
            typed.iter().zip(["$1", "$2"]).fold(text.to_owned(), |text, (word, place)| text.replace(place, word))
        };
        match remedy {
            Run(meant) => {
                let meant = Vec::from_iter(meant.split(' ').map(|word| OsString::from(filled(word))));
                words.splice(..typed.len(), meant);
            }
            Advise(advice) => return Err(format!("there is no command `{}`: {}", typed.join(" "), filled(advice))),
        }
    }
    Ok(())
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
    use std::sync::LazyLock;

    use clap::CommandFactory as _;
    use clap::error::ErrorKind;

    use super::*;
    use crate::cli::Cli;

    static PROGRAM: LazyLock<Command> = LazyLock::new(Cli::command);

    fn meant(line: &str) -> Result<String, String> {
        let words = translated(&PROGRAM, format!("flotilla {line}").split(' ').map(Into::into).collect())?;
        Ok(Vec::from_iter(words.iter().skip(1).map(|word| word.to_string_lossy())).join(" "))
    }

    #[test]
    fn habits_run_the_command_that_was_meant_or_name_it() {
        for (typed, wanted) in [
            ("user delete bob --yes", "delete user/bob --yes"),
            ("robot rm ci", "delete robot/ci"),
            ("delete users bob", "delete user/bob"),
            ("users --json", "user list --json"),
            ("auth status", "whoami"),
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
    fn the_commands_of_a_kind_keep_their_meaning() {
        for line in [
            "block app:v1 --reason list",
            "block list:v1 --reason test",
            "blocks app:v1 --reason test",
            "cluster status",
            "hook list",
            "policy list",
        ] {
            assert_eq!(meant(line).as_deref(), Ok(line));
        }
        for (typed, wanted) in [
            ("policy delete production --if-match 3", "delete policy/production --if-match 3"),
            ("policy get production --at 3", "get policy/production --at 3"),
            ("follows", "follow status"),
            ("list hooks", "hook list"),
            ("hook ls", "hook list"),
            ("hooks test chat", "hook test chat"),
            ("hook rm hook/chat", "delete hook/chat"),
            ("block list", "history --kind block"),
            ("history signers", "history --kind signers"),
            ("history settings", "history settings"),
            ("policy delete production --dry-run", "delete policy/production --dry-run"),
            ("policy get", "get policy"),
            ("signer delete --help", "delete --help"),
            ("help signer list", "help history"),
        ] {
            assert_eq!(meant(typed).as_deref(), Ok(wanted));
        }
        for (typed, wanted) in [
            ("access delete", "needs a name"),
            ("block delete app:v1", "flotilla unblock"),
            ("hook create chat", "flotilla edit hook/NAME"),
            ("signer", "list, get, edit"),
            ("robot revoke ci", "robot token NAME --revoke"),
        ] {
            assert!(meant(typed).unwrap_err().contains(wanted), "{typed}");
        }
    }

    #[test]
    fn shared_options_move_behind_the_command_and_no_others_move() {
        for (typed, wanted) in [
            ("--url=n1 --user bob tag --json list app", "tag list app --url=n1 --user bob --json"),
            ("--url n1 -o json signers", "history --kind signer --url n1 --json"),
            ("signer --url n1 list", "history --kind signer --url n1"),
            ("hooks --url n1 list", "hook list --url n1"),
            ("signer delete --url n1 ci", "delete signer/ci --url n1"),
            ("get --json signer ci", "get signer/ci --json"),
            ("--url n1 drill -- kubectl get pods -o wide", "drill --url n1 -- kubectl get pods -o wide"),
            ("--url n1 --node-ca ca.crt login", "login n1 --node-ca ca.crt"),
            ("--url n1 tag", "tag"),
            ("--url n1 help tag", "help tag"),
            ("--url", "--url"),
            ("status --output=json", "status --json"),
            ("-o wide signer list", "history --kind signer --wide"),
            ("get settings -o yaml", "get settings"),
            ("inspect --findings --url n1 app:v1", "inspect --findings --url n1 app:v1"),
        ] {
            assert_eq!(meant(typed).as_deref(), Ok(wanted));
        }
        for typed in ["status -o name", "status -o"] {
            assert!(meant(typed).unwrap_err().contains("--json"), "{typed}");
        }
    }

    #[test]
    fn no_habit_hides_a_command() {
        fn check(line: &str, command: &Command) {
            for inner in command.get_subcommands().filter(|inner| !inner.is_hide_set()) {
                let line = format!("{line}{} ", inner.get_name());
                assert_eq!(meant(&format!("{line}x")), Ok(format!("{line}x")));
                check(&line, inner);
            }
        }
        check("", &PROGRAM);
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
