//! Tells somebody who has just applied a `follow` document why it does not copy what they may expect.

use std::time::Duration;

use flotilla_raft::second_site::FollowRole;
use flotilla_raft::{DocumentName, WholeState as _};
use tokio::time::{Instant, sleep, timeout};

use super::error::FollowError;
use super::role_check::FOLLOWS_ITSELF;
use super::status::FollowStatus;
use super::switch::POLL_EVERY;
use super::{Declared, FIRST_ANSWER_WITHIN, SecondSites};

/// How long a change waits for the check of its primary. A primary that does not answer becomes a problem later.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

impl SecondSites {
    /// Waits until a document that was just applied has taken effect. Returns a warning, unless one of the two sites
    /// then follows the other.
    pub(crate) async fn await_effect(&self, name: &DocumentName) -> Option<String> {
        let deadline = Instant::now() + 2 * FIRST_ANSWER_WITHIN;
        let mut warning = "it has not taken effect yet: see `flotilla follow status`".to_owned();
        while Instant::now() < deadline {
            let declared = self.find(name).await.ok().flatten()?;
            if let Some(record) = declared.in_effect() {
                let status = self.status(record).ok()?;
                if record.role == FollowRole::Following {
                    return match timeout(CHECK_TIMEOUT, self.check_primary(&declared)).await.ok()? {
                        Ok(warning) => warning,
                        Err(error) => Some(format!("nothing is copied for now: {}", error.shown())),
                    };
                }
                if record.role == FollowRole::Leading && status.switch.is_none() {
                    return self.leader_warning(name).await;
                }
                warning = role_warning(&record.role, &status)?;
                if record.role != FollowRole::Joining(None) || status.error.is_some() {
                    break;
                }
            }
            sleep(POLL_EVERY).await;
        }
        Some(warning)
    }

    /// Asks the primary of a document that follows. Returns a warning if an entry of `repositories` matches nothing there.
    async fn check_primary(&self, declared: &Declared) -> Result<Option<String>, FollowError> {
        let link = self.link(declared.follow.content.clone()).await?;
        if link.site(None).await?.cluster == link.own {
            return Ok(Some(format!("nothing is copied: {FOLLOWS_ITSELF}")));
        }
        let mut empty = Vec::new();
        for pattern in &link.follow.scope.0 {
            if pattern != "**" && !link.has_images(pattern).await? {
                empty.push(pattern.as_str());
            }
        }
        if empty.is_empty() {
            return Ok(None);
        }
        Ok(Some(format!(
            "the other site has no images in {} so far. Check `repositories`: a name means one repository, PATH/** means all \
             below a path, and caches are not copied",
            empty.join(", ")
        )))
    }

    /// The warning for a site that has led from the start, unless the other site follows it.
    async fn leader_warning(&self, name: &DocumentName) -> Option<String> {
        let own = self.consensus.registry().cluster_id().ok().flatten();
        let reason = match self.ask_primary(name).await {
            Ok(other) if Some(other.cluster) == own => FOLLOWS_ITSELF.to_owned(),
            Ok(other) if other.follows_you => return None,
            Ok(_) => format!(
                "the other site does not follow this one. If this one is to follow, see `flotilla follow resume {} --dry-run`",
                name.name()
            ),
            Err(error) => error.message(),
        };
        Some(format!("nothing is copied, and this site takes pushes: {reason}"))
    }
}

/// The warning for a role that may surprise.
fn role_warning(role: &FollowRole, status: &FollowStatus) -> Option<String> {
    let name = &status.name;
    let reason = status.error.as_deref().unwrap_or("the comparison has not ended yet");
    match role {
        FollowRole::Leading => Some(format!(
            "nothing is copied, and this site takes pushes: it has taken over or accepted a hand-over. Only \
             `flotilla follow hand-over {name}` and `resume` change that"
        )),
        FollowRole::Joining(_) => Some(format!(
            "nothing is copied yet, and this site still takes pushes: {reason}. See `flotilla follow status`"
        )),
        FollowRole::Stopped(_) | FollowRole::Superseded { .. } => {
            Some(format!("it has stopped: {reason}. See `flotilla follow resume {name} --dry-run`"))
        }
        FollowRole::Following | FollowRole::HandingOver | FollowRole::Released => None,
    }
}
