//! `flotilla user import`: the users in an htpasswd file, as distribution and zot read it.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::ensure;
use flotilla_raft::DocumentKind;
use serde_json::json;

use super::{if_not_admin, name, send_accounts};
use crate::api::documents::{DocumentChanges, DocumentResult, DocumentVersions};
use crate::cli::options::Query;
use crate::cli::preview::tell_notes;
use crate::cli::teams::TeamOwner;
use crate::client::documents::tell_warnings;
use crate::documents::account::{User, is_bcrypt, is_name, user_name};
use crate::documents::join;
use crate::terminal::input;
use crate::terminal::output::complain;
use crate::values::{path, text};

/// Create users from an htpasswd file of distribution or zot. They keep their passwords.
///
/// The hashes must be bcrypt, as `htpasswd -B` writes them. Users that exist already are left as they are. A user whose
/// password has been revoked here is skipped.
///
/// Example: `flotilla user import htpasswd --group developers`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Import {
    /// The file, or - for standard input
    #[arg(value_parser = path::option())]
    file: PathBuf,

    /// A group of all these users, for access rules. May be repeated
    #[arg(long = "group", value_name = "GROUP", value_parser = name)]
    groups: Vec<String>,

    /// Also apply passwords and tokens that have been revoked. Without this, they are left out with a warning
    #[arg(long)]
    revive_secrets: bool,

    /// Only check the file, and show which users are new
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    query: Query,
}

impl Import {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let Self { file, groups, revive_secrets, dry_run, query } = self;
        let text = if file.as_os_str() == "-" { input::read_stdin()? } else { text::read(&file)? };
        let (users, flaws) = parse(&text, &groups);
        flaws.iter().for_each(complain);
        ensure!(flaws.is_empty(), "no user was created: correct or remove these lines, and run this again");
        ensure!(!users.is_empty(), "{} contains no users", file.display());
        if let Some(owner) = TeamOwner::with_short_list(&query.node).await? {
            owner.check_kind(DocumentKind::User)?;
        }
        let (known, _) = query.node.get::<DocumentVersions>("/api/v1/documents").await.map_err(if_not_admin)?;
        let known =
            known.versions.iter().map(|version| &version.document).filter(|name| name.kind() == DocumentKind::User);
        let known: BTreeSet<&str> = known.map(|document| document.name()).collect();
        let (kept, mut created): (Vec<User>, Vec<User>) =
            users.into_iter().partition(|user| known.contains(&*user.name));
        let mut skipped = Vec::new();
        if !created.is_empty() && !dry_run {
            let texts = created.iter().map(serde_saphyr::to_string).collect::<Result<Vec<_>, _>>()?;
            let response = send_accounts(&query.node, join(texts), None, revive_secrets).await?;
            for change in response.json::<DocumentChanges>().await?.changes {
                tell_warnings(&change);
                tell_notes(&change);
                if change.result == DocumentResult::Skipped {
                    skipped.push(change.document.name().to_owned());
                }
            }
            created.retain(|user| !skipped.contains(&user.name));
        }
        let [created, kept] = [created, kept].map(|users| Vec::from_iter(users.into_iter().map(|user| user.name)));
        query.show(&json!({ "created": created, "kept": kept, "skipped": skipped, "dry_run": dry_run }), |_| {
            let [create, keep] = if dry_run { ["would create", "would keep"] } else { ["created", "kept"] };
            let created = created.iter().map(|name| format!("{create} user {name}"));
            let kept = kept.iter().map(|name| format!("{keep} the existing user {name}"));
            let skipped = skipped.iter().map(|name| format!("skipped user {name}"));
            Vec::from_iter(created.chain(kept).chain(skipped)).join("\n")
        })
    }
}

/// The users in a file, and what is wrong with its other lines. These are never quoted, because they may have a password.
fn parse(text: &str, groups: &[String]) -> (Vec<User>, Vec<String>) {
    let mut users = Vec::<User>::new();
    let mut flaws = Vec::new();
    let lines = (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    for (number, line) in lines {
        match user(line, groups) {
            Ok(user) if users.iter().any(|other| other.name == user.name) => {
                flaws.push(format!(
                    "line {number}: {} is listed twice; capitals do not count, and _@+ count as -",
                    user.name
                ));
            }
            Ok(user) => users.push(user),
            Err(flaw) => flaws.push(format!("line {number}: {flaw}")),
        }
    }
    (users, flaws)
}

fn user(line: &str, groups: &[String]) -> anyhow::Result<User> {
    // nginx allows a comment as the third field.
    let mut fields = line.split(':').map(str::trim);
    let name = user_name(fields.next().unwrap_or_default());
    let hash = fields.next().unwrap_or_default();
    ensure!(!hash.is_empty(), "expected NAME:HASH");
    ensure!(is_name(&name), "the name {name:.60} must consist of letters and digits, with any of -._@+ between them");
    ensure!(is_bcrypt(hash), "the hash of {name} is not bcrypt; `flotilla user add {name}` gives them a new password");
    Ok(User::parse(&serde_saphyr::to_string(&User::new(name, groups.to_vec(), hash.to_owned()))?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "$2y$05$LhayLxezLhK1LhWvKxCyLOj0j1u.Kj0jZ0pEmm134uzrQlFvQJLF6";

    #[test]
    fn comments_blank_lines_and_capitals_are_accepted() {
        let (users, flaws) =
            parse(&format!("# ours\r\nAlice:{HASH}\r\n\r\n bob_b@a.example:{HASH}:on call \n"), &["dev".into()]);
        let user = |name: &str| User::new(name.into(), vec!["dev".into()], HASH.into());
        assert_eq!((users, flaws), (vec![user("alice"), user("bob-b-a.example")], Vec::new()));
    }

    #[test]
    fn each_flaw_is_reported_with_its_line_and_without_the_password() {
        let text = format!("a:hunter22\nb c:{HASH}\nhunter22\nd:{HASH}\nD:{HASH}\ne:{}\n", &HASH[..30]);
        let (_, flaws) = parse(&text, &[]);
        let expected =
            ["1: the hash of a is not", "2: the name b c", "3: expected NAME", "5: d is listed", "6: password"];
        assert_eq!(flaws.len(), expected.len(), "{flaws:?}");
        for (flaw, expected) in flaws.iter().zip(expected) {
            assert!(flaw.starts_with(&format!("line {expected}")) && !flaw.contains("hunter"), "{flaw}");
        }
    }
}
