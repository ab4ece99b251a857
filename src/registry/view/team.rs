//! A team as its owners and auditors see it. Everything here does blocking I/O.

use std::time::Duration;

use flotilla_raft::{DocumentKind, DocumentName, Registry, RepositoryName};
use flotilla_storage::StorageError;

use super::{View, if_readable};
use crate::documents::access::Permission;
use crate::documents::account::{Robot, RobotToken, account_secret};
use crate::documents::in_force::InForce;
use crate::documents::teams::{Team, Teams};

/// Of how many repositories the pulls are added up.
const COUNTED_MAX: usize = 10_000;

/// How many names of repositories are read at a time.
const NAMES_PAGE: usize = 250;

/// A team that the client owns, or may audit.
pub(crate) struct TeamView {
    registry: Registry,
    documents: InForce,
    team: Team,
    may_read_robots: bool,
}

/// A robot of a team, without its secrets.
pub(crate) struct TeamRobot {
    pub(crate) name: String,
    /// Those that were not revoked, the newest last.
    pub(crate) tokens: Vec<TeamToken>,
}

/// A token of a robot. Times are in milliseconds since the Unix epoch.
pub(crate) struct TeamToken {
    /// `None` if it never expires.
    pub(crate) expiry_ms: Option<u64>,
    pub(crate) created_ms: u64,
    /// Whether an earlier version of the robot, which is no longer kept, may have had it.
    pub(crate) may_be_older: bool,
}

/// How often the images of a team were pulled.
pub(crate) struct TeamPulls {
    pub(crate) count: u64,
    /// How many days the count covers.
    pub(crate) days: u64,
    /// Whether some repositories were left out, because there are too many.
    pub(crate) is_cut: bool,
}

impl View {
    /// The teams that the client owns, or all if it may audit.
    pub(crate) fn teams(&self) -> Result<Teams, StorageError> {
        Ok(match self.access_rules()? {
            Some(rules) => rules.teams().clone(),
            None => self.client.teams(),
        })
    }

    /// One of [`Self::teams`]; `None` for any other name, whether there is such a team or not.
    pub(crate) fn team(&self, name: &str) -> Result<Option<TeamView>, StorageError> {
        let Some(team) = self.teams()?.get(name).cloned() else { return Ok(None) };
        let may_read_robots = self.client.confined_to(Permission::Admin).is_none_or(|owned| owned.get(name).is_some());
        Ok(Some(TeamView { registry: self.registry.clone(), documents: self.documents.clone(), team, may_read_robots }))
    }

    /// How many tokens of a robot have neither expired nor been revoked.
    pub(crate) fn working_tokens(&self, robot: &Robot, now_ms: u64) -> Result<usize, StorageError> {
        let disabled = self.registry.disabled_secrets()?;
        let mut count = 0;
        for token in &robot.tokens {
            let Some(hash) = token.hash() else { continue };
            let has_expired = token.expires_at().is_some_and(|end| end.as_millis() <= u128::from(now_ms));
            if !has_expired && !disabled.contains(&account_secret(&robot.name, &hash).named) {
                count += 1;
            }
        }
        Ok(count)
    }

    /// For how long a token of a robot was made; `None` if it never expires, or if that is not known. Does blocking I/O.
    pub(crate) fn token_lifetime(
        &self,
        robot: &DocumentName,
        token: &RobotToken,
    ) -> Result<Option<Duration>, StorageError> {
        let first = first_version(&self.registry, robot, |text| token.is_in(text))?;
        Ok(first.and_then(|(_, stored_ms)| token.lifetime(Duration::from_millis(stored_ms))))
    }
}

/// The revision and the time of the kept version since which a robot has had a token; `None` if it does not have it.
fn first_version(
    registry: &Registry,
    robot: &DocumentName,
    has_token: impl Fn(&str) -> bool,
) -> Result<Option<(u64, u64)>, StorageError> {
    let mut first = None;
    while let Some((revision, version)) = registry.document_version(robot, first.map(|(revision, _)| revision))?
        && version.text.is_some_and(|text| has_token(&text))
    {
        first = Some((revision, version.time_ms));
    }
    Ok(first)
}

impl TeamView {
    /// Its name, paths and owners.
    pub(crate) fn team(&self) -> &Team {
        &self.team
    }

    /// The name and the text of its access or retention document; `None` if it has none.
    pub(crate) fn document(&self, kind: DocumentKind) -> Result<Option<(DocumentName, String)>, StorageError> {
        self.stored(kind, &self.team.name)
    }

    /// The name and the text of the document of one of its robots.
    pub(crate) fn robot_document(&self, robot: &TeamRobot) -> Result<Option<(DocumentName, String)>, StorageError> {
        self.stored(DocumentKind::Robot, &robot.name)
    }

    fn stored(&self, kind: DocumentKind, name: &str) -> Result<Option<(DocumentName, String)>, StorageError> {
        let Ok(name) = DocumentName::new(kind, name) else { return Ok(None) };
        let text = self.registry.document_version(&name, None)?.and_then(|(_, version)| version.text);
        Ok(text.map(|text| (name, text)))
    }

    /// Its robots; `None` unless the client is one of its owners or an administrator.
    pub(crate) fn robots(&self) -> Result<Option<Vec<TeamRobot>>, StorageError> {
        if !self.may_read_robots {
            return Ok(None);
        }
        let disabled = self.registry.disabled_secrets()?;
        let mut robots = Vec::new();
        for robot in self.documents.robots(&self.registry)? {
            let robot = robot.content;
            if robot.team.as_ref() != Some(&self.team.name) {
                continue;
            }
            let mut tokens = Vec::new();
            for token in &robot.tokens {
                if token.hash().is_some_and(|hash| !disabled.contains(&account_secret(&robot.name, &hash).named)) {
                    tokens.push(self.token(&robot, token)?);
                }
            }
            robots.push(TeamRobot { name: robot.name.clone(), tokens });
        }
        Ok(Some(robots))
    }

    fn token(&self, robot: &Robot, token: &RobotToken) -> Result<TeamToken, StorageError> {
        let first = match DocumentName::new(DocumentKind::Robot, &robot.name) {
            // Parsing each version of each robot would slow the page down.
            Ok(name) => first_version(&self.registry, &name, |text| text.contains(&token.sha256))?,
            Err(_) => None,
        };
        let (revision, created_ms) = first.unwrap_or_default();
        let expiry_ms = token.expires_at().map(|time| time.as_millis() as u64);
        Ok(TeamToken { expiry_ms, created_ms, may_be_older: revision <= self.registry.history_floor()? })
    }

    /// The retention rules in force within its paths, as `RetentionRules::in_words` gives them; `None` if a document
    /// about retention is unreadable.
    pub(crate) fn retention(&self) -> Result<Option<Vec<(String, String)>>, StorageError> {
        let rules = if_readable(self.documents.retention(&self.registry))?;
        Ok(rules.map(|rules| rules.content.in_words(&self.team.paths)))
    }

    /// The pulls of its repositories.
    pub(crate) fn pulls(&self, now_ms: u64) -> Result<TeamPulls, StorageError> {
        let days = self.registry.counted_days(now_ms)?;
        let names = self.repositories()?;
        let mut count = 0;
        for name in names.iter().take(COUNTED_MAX) {
            count += self.registry.repository_pull_counts(name)?.total(now_ms);
        }
        Ok(TeamPulls { count, days, is_cut: names.len() > COUNTED_MAX })
    }

    /// Its paths and the repositories below them. This stops once it has more than [`COUNTED_MAX`].
    fn repositories(&self) -> Result<Vec<RepositoryName>, StorageError> {
        let mut names = Vec::new();
        for path in self.team.paths.outermost().iter() {
            if let Ok(name) = path.parse::<RepositoryName>() {
                names.push(name);
            }
            let below = format!("{path}/");
            let mut after = below.clone();
            while names.len() <= COUNTED_MAX {
                let mut page = self.registry.repositories(Some(after.as_str()), NAMES_PAGE)?;
                page.retain(|name| name.as_str().starts_with(&below));
                let Some(last) = page.last() else { break };
                after = last.to_string();
                names.append(&mut page);
            }
        }
        Ok(names)
    }
}
