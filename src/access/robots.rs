//! Logins of robots, and when their tokens expire.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sha2::{Digest as _, Sha256};

use super::accounts::Accounts;
use super::{Access, Client, Login, LoginError, token};
use crate::documents::account::{RobotToken, user_name};
use crate::values::timestamp::{duration, expiry, rfc3339};

/// How long before its expiry the log mentions a robot's token.
const ANNOUNCED: Duration = Duration::from_secs(14 * DAY.as_secs());
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

impl Access {
    /// Checks the token of a robot.
    pub(super) fn log_in_robot(&self, token: &str, accounts: &Arc<Accounts>) -> Result<Arc<Client>, LoginError> {
        let hash = hash(token);
        let now = Duration::from_millis(self.0.consensus.now_ms());
        if let Some(team) = accounts.former_teams.get(&hash) {
            return Err(LoginError::NoTeam(team.clone()));
        }
        let (robot, expires) = accounts.tokens.get(&hash).ok_or(LoginError::WrongPassword)?;
        match *expires {
            Some(at) if at <= now => {
                let name = robot.actor().robot().unwrap_or_default().to_owned();
                let remedy = format!("Give the client a new one: `flotilla robot token {name}`");
                self.0.refusals.note(&robot.name, format!("the token of {} {}", robot.name, expiry(at)), remedy);
                return Err(LoginError::Expired { robot: name, at });
            }
            Some(at) if at - now < ANNOUNCED => self.announce_expiry(robot.name.clone(), at - now),
            _ => {}
        }
        let expires_ms = expires.map(|expires| expires.as_millis() as u64);
        let client = Client::new(robot.clone(), Login::RobotToken, accounts.clone());
        Ok(Arc::new(Client { expires_ms, credential: Some(hash.to_vec()), ..client }))
    }

    /// The account that a login is for, if there is one: the user with this name, or the owner of this token, even an
    /// expired one. Other names may be mistyped passwords. Uses the accounts of the last request.
    pub(crate) fn claimed_account(&self, name: &str, password: &str) -> Option<String> {
        let accounts = self.0.accounts.lock().clone();
        let robot = token::is_robot_token(password).then(|| accounts.tokens.get(&hash(password))).flatten();
        robot
            .map(|(robot, _)| robot.name.to_string())
            .or_else(|| self.personal_token_user(password, &accounts))
            .or_else(|| Some(user_name(name)).filter(|name| accounts.passwords.contains_key(name)))
    }

    /// When the last token of each robot expires, since the Unix epoch; the largest duration if it never does.
    pub(crate) fn robot_expiries(&self) -> BTreeMap<Arc<str>, Duration> {
        let accounts = self.0.accounts.lock().clone();
        let mut last = BTreeMap::new();
        for (robot, expires) in accounts.tokens.values() {
            let known = last.entry(robot.name.clone()).or_default();
            *known = expires.unwrap_or(Duration::MAX).max(*known);
        }
        last
    }

    /// When the next robot's token expires, in seconds since the Unix epoch; 0 if none does.
    pub(crate) fn next_expiry(&self) -> u64 {
        let accounts = self.0.accounts.lock().clone();
        let now = Duration::from_millis(self.0.consensus.now_ms());
        let expiries = accounts.tokens.values().filter_map(|(_, expires)| *expires).filter(|expires| *expires > now);
        expiries.min().unwrap_or_default().as_secs()
    }

    /// Logs that a token in use expires soon, once a day for each robot.
    fn announce_expiry(&self, robot: Arc<str>, left: Duration) {
        let mut announced = self.0.announced.lock();
        if announced.get(&robot).is_none_or(|at| at.elapsed() > DAY) {
            tracing::warn!(
                robot = &*robot,
                left = duration(Duration::from_secs(left.as_secs())),
                "the token of a robot expires soon: give it a new one"
            );
            announced.insert(robot, Instant::now());
        }
    }
}

/// For how long the token of a robot is valid.
#[derive(Clone, Copy)]
pub(crate) enum TokenLifetime {
    Forever,
    For(Duration),
}

impl TokenLifetime {
    pub(crate) const MAX: Duration = Duration::from_secs(3650 * DAY.as_secs());

    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        match crate::values::duration::parse(text) {
            Ok(lifetime) if !lifetime.is_zero() && lifetime <= Self::MAX => Ok(Self::For(lifetime)),
            _ if text == "never" => Ok(Self::Forever),
            _ => Err("expected a duration such as 90d, at most ten years, or never"),
        }
    }

    /// A new token, and what the robot's document says about it.
    pub(crate) fn new_token(self, now: Duration) -> (String, RobotToken) {
        let (token, sha256) = token::new_robot_token();
        let expires = match self {
            Self::For(lifetime) => Some(rfc3339((now + lifetime).as_millis() as u64)),
            Self::Forever => None,
        };
        (token, RobotToken { sha256, expires })
    }
}

fn hash(token: &str) -> [u8; 32] {
    Sha256::digest(token).into()
}
