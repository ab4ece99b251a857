//! The documents `user/NAME` and `robot/NAME`: who can log in. They contain hashes, never passwords or tokens.

use std::time::Duration;

use argon2::{Params, PasswordHash};
use flotilla_raft::secrets::{AccountSecret, Fingerprint};
use flotilla_raft::{DocumentKind, DocumentName};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

#[cfg(test)]
use super::stand_ins;
use super::{InvalidDocument, yaml};
use crate::values::duration;
use crate::values::syntax::{or_empty, present};

/// The maximum number of groups of an account.
const GROUPS_MAX: usize = 100;

/// The maximum number of tokens of a robot: an old and a new one, for rotation.
pub(crate) const TOKENS_MAX: usize = 2;

/// The highest cost of a bcrypt hash. Verifying one takes about a second, during which other logins wait.
const BCRYPT_COST_MAX: u32 = 14;

/// The highest cost of an argon2id hash: its memory in KiB, times its passes. That is twice the most that RFC 9106 recommends.
const ARGON2_COST_MAX: u64 = 4 << 20;

/// A person who logs in with a password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct User {
    kind: String,
    /// The name to log in with. Access rules refer to it as `user:NAME`.
    #[cfg_attr(test, schema(value_type = stand_ins::Name))]
    pub(crate) name: String,
    /// The groups that the user belongs to. Members of `admins` may do everything.
    #[serde(default, deserialize_with = "or_empty")]
    #[cfg_attr(test, schema(value_type = Vec<stand_ins::Name>))]
    pub(crate) groups: Vec<String>,
    /// The argon2id hash of the password, in PHC format. `flotilla user password` sets it. Imported users have a
    /// bcrypt hash.
    #[cfg_attr(test, schema(pattern = r"^\$(argon2id|2[aby])\$"))]
    pub(crate) password: String,
}

/// A program that logs in with a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Robot {
    kind: String,
    /// The name of the robot. Access rules refer to it as `robot:NAME`.
    #[cfg_attr(test, schema(value_type = stand_ins::Name))]
    pub(crate) name: String,
    /// The delegation whose owners look after the robot. Such a robot has no groups, never gets more than `manage`, and
    /// cannot log in while there is no such delegation.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Option<stand_ins::Name>))]
    pub(crate) team: Option<String>,
    /// The groups that the robot belongs to. Members of `admins` may do everything.
    #[serde(default, deserialize_with = "or_empty")]
    #[cfg_attr(test, schema(value_type = Vec<stand_ins::Name>))]
    pub(crate) groups: Vec<String>,
    /// Up to two tokens, the newest last. `flotilla robot token` creates one.
    pub(crate) tokens: Vec<RobotToken>,
}

/// A token of a robot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct RobotToken {
    /// The SHA-256 hash of the token, in hexadecimal.
    #[cfg_attr(test, schema(pattern = "^[0-9a-fA-F]{64}$"))]
    pub(crate) sha256: String,
    /// When it expires, in RFC 3339 format. Without this, it never does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) expires: Option<String>,
}

impl User {
    pub(crate) fn new(name: String, groups: Vec<String>, password: String) -> Self {
        Self { kind: "user".to_owned(), name, groups, password }
    }

    /// Parses the document.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidDocument> {
        let user: Self = yaml(text)?;
        check(&user.name, &user.groups)?;
        if user.has_bcrypt_hash() {
            return match user.password.parse::<bcrypt::HashParts>().map(|hash| hash.get_cost()) {
                Ok(4..=BCRYPT_COST_MAX) => Ok(user),
                _ => Err(InvalidDocument(format!(
                    "password: expected a whole bcrypt hash with a cost of 4 to {BCRYPT_COST_MAX}"
                ))),
            };
        }
        match PasswordHash::new(&user.password) {
            Ok(hash) if hash.algorithm == argon2::ARGON2ID_IDENT => Ok(user),
            _ => Err(InvalidDocument(
                "password: expected an argon2id hash; `flotilla user password NAME` sets a password".to_owned(),
            )),
        }
    }

    /// Says so if logins refuse to check the password.
    pub(crate) fn flaw(&self) -> Option<String> {
        let hash = PasswordHash::new(&self.password).ok()?;
        is_too_costly(&hash).then(|| {
            format!(
                "password: nobody can log in with this hash, because m times t is above {ARGON2_COST_MAX}; \
                 `flotilla user password NAME` sets a password"
            )
        })
    }

    /// The fingerprints of the password.
    pub(crate) fn secret(&self) -> AccountSecret {
        account_secret(&self.name, self.password.as_bytes())
    }

    /// Whether the password comes from an htpasswd file.
    pub(crate) fn has_bcrypt_hash(&self) -> bool {
        is_bcrypt(&self.password)
    }

    /// The text of a user's document with another hash. Its comments are kept if possible.
    pub(crate) fn with_password(text: &str, hash: String) -> anyhow::Result<String> {
        let user = Self::parse(text)?;
        let replaced = text.replace(&user.password, &hash);
        let wanted = Self { password: hash, ..user };
        if Self::parse(&replaced).is_ok_and(|user| user == wanted) {
            return Ok(replaced);
        }
        Ok(serde_saphyr::to_string(&wanted)?)
    }
}

/// The user that a name at a login stands for. Phones begin it with a capital, and people who were imported keep names such as
/// `john_doe` or an e-mail address.
pub(crate) fn user_name(login: &str) -> String {
    login.trim().to_ascii_lowercase().replace(['_', '@', '+'], "-")
}

/// Whether checking a password against this hash could exhaust a node's memory, or hold up all other logins.
pub(crate) fn is_too_costly(hash: &PasswordHash<'_>) -> bool {
    Params::try_from(hash).is_ok_and(|costs| u64::from(costs.m_cost()) * u64::from(costs.t_cost()) > ARGON2_COST_MAX)
}

/// Whether the hash of a password is one of bcrypt.
pub(crate) fn is_bcrypt(hash: &str) -> bool {
    ["$2a$", "$2b$", "$2y$"].iter().any(|prefix| hash.starts_with(prefix))
}

impl Robot {
    pub(crate) fn new(name: String, team: Option<String>, groups: Vec<String>, tokens: Vec<RobotToken>) -> Self {
        Self { kind: "robot".to_owned(), name, team, groups, tokens }
    }

    /// Parses the document.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidDocument> {
        let robot: Self = yaml(text)?;
        check(&robot.name, &robot.groups)?;
        if robot.team.as_deref().is_some_and(|team| !is_name(team)) {
            return Err(InvalidDocument("team: expected the name of a delegation".to_owned()));
        }
        if robot.team.is_some() && !robot.groups.is_empty() {
            return Err(InvalidDocument(format!(
                "groups: the robot of a team has none; name robot:{} in the team's access document instead",
                robot.name
            )));
        }
        if robot.tokens.len() > TOKENS_MAX {
            return Err(InvalidDocument(format!("tokens: a robot has at most {TOKENS_MAX}")));
        }
        for (number, token) in robot.tokens.iter().enumerate() {
            if token.hash().is_none() {
                return Err(InvalidDocument(format!("tokens[{number}].sha256: expected 64 hexadecimal digits")));
            }
            if token.expires.is_some() && token.expires_at().is_none() {
                return Err(InvalidDocument(format!(
                    "tokens[{number}].expires: expected a time such as 2027-01-31T00:00:00Z"
                )));
            }
        }
        Ok(robot)
    }

    /// Adds a token as the newest one. That revokes the oldest if there are too many.
    pub(crate) fn add_token(&mut self, token: RobotToken) {
        self.tokens.push(token);
        let excess = self.tokens.len().saturating_sub(TOKENS_MAX);
        self.tokens.drain(..excess);
    }

    /// The fingerprints of the tokens.
    pub(crate) fn secrets(&self) -> Vec<AccountSecret> {
        self.tokens.iter().filter_map(RobotToken::hash).map(|hash| account_secret(&self.name, &hash)).collect()
    }
}

impl RobotToken {
    /// Whether a version of a robot's document has this token.
    pub(crate) fn is_in(&self, text: &str) -> bool {
        Robot::parse(text).is_ok_and(|robot| robot.tokens.contains(self))
    }

    /// For how long the token was made, if it was first stored at `stored_at`, since the Unix epoch. `None` if it never
    /// expires, or had expired by then.
    pub(crate) fn lifetime(&self, stored_at: Duration) -> Option<Duration> {
        let left = self.expires_at()?.checked_sub(stored_at)?;
        // It was stored a little after it was made. Without the rounding, each rotation would shorten the lifetime.
        let unit_s = [24 * 60 * 60, 60 * 60, 60].into_iter().find(|unit_s| left.as_secs() >= *unit_s).unwrap_or(1);
        let units = (left.as_secs() + unit_s / 2 + 1) / unit_s;
        let rounded = Duration::from_secs(units * unit_s);
        Some(if rounded.abs_diff(left) <= left / 20 || unit_s == 1 { rounded } else { left })
    }

    pub(crate) fn hash(&self) -> Option<[u8; 32]> {
        let mut hash = [0; 32];
        hex::decode_to_slice(&self.sha256, &mut hash).ok().map(|()| hash)
    }

    /// When it expires, since the Unix epoch; `None` if never.
    pub(crate) fn expires_at(&self) -> Option<Duration> {
        duration::since_epoch(self.expires.as_deref()?).ok()
    }
}

fn check(name: &str, groups: &[String]) -> Result<(), InvalidDocument> {
    check_name(name).map_err(|reason| InvalidDocument(format!("name: {reason}")))?;
    if groups.len() > GROUPS_MAX {
        return Err(InvalidDocument(format!("groups: at most {GROUPS_MAX} are allowed")));
    }
    for (number, group) in groups.iter().enumerate() {
        check_name(group).map_err(|reason| InvalidDocument(format!("groups[{number}]: {reason}")))?;
    }
    Ok(())
}

/// Whether a document is an account. These contain hashes of passwords.
pub(crate) fn is_account(name: &DocumentName) -> bool {
    matches!(name.kind(), DocumentKind::User | DocumentKind::Robot)
}

/// The team in the text of a robot; `None` if it is global or unreadable.
pub(crate) fn team_in(text: &str) -> Option<String> {
    Robot::parse(text).ok()?.team
}

/// The password or the tokens in a document; `None` if it is no valid account.
pub(crate) fn secrets_in(name: &DocumentName, text: &str) -> Option<Vec<AccountSecret>> {
    match name.kind() {
        DocumentKind::User => Some(vec![User::parse(text).ok()?.secret()]),
        DocumentKind::Robot => Some(Robot::parse(text).ok()?.secrets()),
        _ => None,
    }
}

/// The fingerprints of the hash of an account's password or token. Backups have them, so their form is permanent.
pub(crate) fn account_secret(name: &str, hash: &[u8]) -> AccountSecret {
    let fingerprint = |name: &str| {
        let digest = Sha256::new().chain_update(name).chain_update([0]).chain_update(hash).finalize();
        Fingerprint(std::array::from_fn(|at| digest[at]))
    };
    AccountSecret { plain: fingerprint(""), named: fingerprint(name) }
}

/// Whether a user, robot or group can have this name: the same names as documents have.
pub(crate) fn is_name(name: &str) -> bool {
    !name.contains('/') && DocumentName::new(DocumentKind::User, name).is_ok()
}

/// Says which rule the name of an account, a group or a document breaks.
pub(crate) fn check_name(name: &str) -> Result<(), &'static str> {
    let is_allowed = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || "-.".contains(letter);
    if is_name(name) {
        Ok(())
    } else if name.is_empty() || !name.chars().all(is_allowed) {
        Err("expected lower-case letters, digits, '-' and '.'")
    } else if name.split('.').any(|part| part.is_empty() || part.trim_matches('-') != part) {
        Err("expected a letter or a digit at both ends, and on both sides of each '.'")
    } else {
        Err("expected at most 253 characters")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::documents::{parse_all, parse_stored};

    const HASH: &str = "$argon2id$v=19$m=19456,t=2,p=1$c29tZXNhbHRzb21l$fLwZbvh2cp8bzSnTI8rTvdnS5Xe3FOTDwtXrfMoMzMk";

    fn refusal<T: std::fmt::Debug>(parsed: Result<T, InvalidDocument>) -> String {
        parsed.expect_err("refused").to_string()
    }

    #[test]
    fn a_user_has_a_hash_and_never_a_password() {
        let text = format!("kind: user\nname: alice\ngroups: [payments]\npassword: {HASH}\n");
        let user = User::parse(&text).expect("valid");
        assert_eq!(user, User::new("alice".into(), vec!["payments".into()], HASH.into()));
        assert!(refusal(User::parse(&text.replace(HASH, "secret"))).contains("argon2id hash"));
        assert!(refusal(User::parse(&text.replace("alice", "corp/alice"))).starts_with("name:"));
        assert!(refusal(User::parse(&text.replace("payments", "Pay"))).starts_with("groups[0]:"));
    }

    #[test]
    fn a_stored_user_with_a_costly_hash_can_get_a_new_password() {
        let usual = format!("kind: user\nname: alice\npassword: {HASH}\n");
        assert!(parse_all(&usual).is_ok());
        for costs in ["m=4294967295,t=1", "m=19456,t=4294967295", "t=1000", "t=2,t=1000"] {
            let costly = usual.replace("m=19456,t=2", costs);
            assert!(parse_all(&costly).is_err_and(|invalid| invalid.0.contains("m times t")));
            assert!(parse_stored(&costly).is_ok());
            assert_eq!(User::with_password(&costly, HASH.into()).unwrap(), usual);
        }
    }

    #[test]
    fn a_bcrypt_hash_must_be_whole_and_affordable() {
        let user = |cost: &str, rest: &str| User::parse(&format!("kind: user\nname: a\npassword: $2y${cost}${rest}"));
        let rest = "LhayLxezLhK1LhWvKxCyLOj0j1u.Kj0jZ0pEmm134uzrQlFvQJLF6";
        assert!(user("05", rest).is_ok_and(|user| user.has_bcrypt_hash()));
        assert!(refusal(user("17", rest)).contains("cost of 4 to 14") && user("05", &rest[1..]).is_err());
    }

    #[test]
    fn a_new_password_changes_nothing_else() {
        let text = format!("# on call\nkind: user\nname: a\ngroups: [b]\npassword: '{HASH}'\n");
        let new = HASH.replace("Mk", "Mg");
        assert_eq!(User::with_password(&text, new.clone()).unwrap(), text.replace(HASH, &new));
        // Between braces, the commas of the new hash need quotes.
        let flow = "{kind: user, name: a, password: $2y$05$LhayLxezLhK1LhWvKxCyLOj0j1u.Kj0jZ0pEmm134uzrQlFvQJLF6}";
        let changed = User::parse(&User::with_password(flow, new.clone()).unwrap()).unwrap();
        assert_eq!(changed, User::new("a".into(), Vec::new(), new));
    }

    #[test]
    fn fingerprints_keep_their_form() {
        let AccountSecret { plain, named } = account_secret("ci", b"hash");
        assert_eq!([plain.to_string(), named.to_string()], ["6ca6ecb8786092f2", "453685749d79190e"]);
    }

    #[test]
    fn a_robot_has_up_to_two_tokens() {
        let token = |expires: &str| format!("- {{sha256: {}{expires}}}\n", "0a".repeat(32));
        let text = |tokens: &str| format!("kind: robot\nname: ci\ntokens:\n{tokens}");
        let robot =
            Robot::parse(&text(&(token("") + token(", expires: 2027-01-31T00:00:00Z").as_str()))).expect("valid");
        assert_eq!(robot.tokens[0].expires_at(), None);
        assert_eq!(robot.tokens[1].expires_at(), Some(Duration::from_secs(1_801_353_600)));
        assert!(refusal(Robot::parse(&text(&token("").repeat(3)))).contains("at most 2"));
        assert!(refusal(Robot::parse(&text(&token(", expires: soon")))).contains("tokens[0].expires"));
        assert!(refusal(Robot::parse(&text("- {sha256: aa}"))).contains("64 hexadecimal digits"));
    }
}
