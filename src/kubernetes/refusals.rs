//! Decides whether a list that was answered with 403 is forbidden.
//!
//! An API server that starts refuses every account until it has loaded its roles. Taking that for a missing permission would
//! let retention delete images in use. A node that has just started has no earlier answer to compare with, so it also asks the
//! API server.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec};
use kube::Api;
use kube::api::PostParams;
use tokio::time::timeout;

use super::objects::{ImageList, refusal};
use super::{ANSWER_TIMEOUT, Kubernetes};

/// How long refusals must last to be trusted without a confirmation, and how long a list that was allowed outweighs one. With
/// very many bindings, an API server needs minutes to load them.
const TRUSTED_AFTER: Duration = Duration::from_secs(10 * 60);

/// Two refusals that are further apart than this may belong to two starts of the API server.
const GAP_MAX: Duration = Duration::from_secs(3 * 60);

/// How the API server has answered the requests for each list.
#[derive(Default)]
pub(super) struct ListAnswers {
    /// When each resource could last be listed.
    allowed: HashMap<&'static str, Instant>,
    refused: HashMap<&'static str, RefusalSeries>,
}

/// Refusals of one list, with no other outcome in between.
struct RefusalSeries {
    first: Instant,
    last: Instant,
}

/// What earlier answers say about a refusal.
#[derive(Debug, PartialEq, Eq)]
enum Evidence {
    RefusedForLong,
    AllowedLately,
    None,
}

impl ListAnswers {
    fn allow(&mut self, resource: &'static str, now: Instant) {
        self.refused.remove(resource);
        self.allowed.insert(resource, now);
    }

    fn refuse(&mut self, resource: &'static str, now: Instant) {
        let series = self.refused.entry(resource).or_insert(RefusalSeries { first: now, last: now });
        if now - series.last > GAP_MAX {
            series.first = now;
        }
        series.last = now;
    }

    /// Notes that the API server has failed. One that keeps crashing refuses after each start, however long that goes on.
    pub(super) fn interrupt(&mut self) {
        self.refused.clear();
    }

    fn evidence(&self, resource: &str, now: Instant) -> Evidence {
        if self.refused.get(resource).is_some_and(|series| series.last - series.first >= TRUSTED_AFTER) {
            Evidence::RefusedForLong
        } else if self.allowed.get(resource).is_some_and(|allowed| now - *allowed < TRUSTED_AFTER) {
            Evidence::AllowedLately
        } else {
            Evidence::None
        }
    }
}

impl Kubernetes {
    /// Remembers how the request for a list has ended, and returns whether it was refused.
    pub(super) fn was_refused(&self, list: &ImageList, listed: anyhow::Result<()>) -> anyhow::Result<bool> {
        let mut answers = self.list_answers.lock();
        match listed {
            Ok(()) => {
                answers.allow(list.resource, Instant::now());
                Ok(false)
            }
            Err(error) if refusal(&error).is_some_and(|refusal| refusal.code == 403) => {
                answers.refuse(list.resource, Instant::now());
                Ok(true)
            }
            Err(error) => {
                answers.interrupt();
                Err(error)
            }
        }
    }

    /// Makes sure that this account lacks the permission for lists that were refused.
    ///
    /// # Errors
    /// The API server may only be starting, so it is not known what the lists have.
    pub(super) async fn check_refusals(&self, refused: &[&ImageList]) -> anyhow::Result<()> {
        for list in refused {
            let evidence = self.list_answers.lock().evidence(list.resource, Instant::now());
            let doubt = match evidence {
                Evidence::RefusedForLong => continue,
                Evidence::AllowedLately => "it has allowed that until a moment ago".to_owned(),
                Evidence::None => match self.confirm_refusal(list).await {
                    Ok(()) => continue,
                    Err(error) => error.to_string(),
                },
            };
            let resources: Vec<_> = refused.iter().map(|list| list.resource).collect();
            bail!(
                "the API server refuses to list {}, but may only be starting: {doubt}. Try again, or grant this account `list` \
                 on them in all namespaces",
                resources.join(", ")
            );
        }
        Ok(())
    }

    /// Asks two questions that the default roles allow every account, so an API server without its roles refuses them, too.
    async fn confirm_refusal(&self, list: &ImageList) -> anyhow::Result<()> {
        // It is only ready when it has all roles, not just the default ones.
        let ready = self.client.request_text(http::Request::get("/readyz").body(Vec::new())?);
        ensure!(matches!(timeout(ANSWER_TIMEOUT, ready).await, Ok(Ok(_))), "it does not say that it is ready");

        // Repeating the list would not do: behind a load balancer, that could reach another API server than the one that is ready.
        let attributes = ResourceAttributes {
            group: Some(list.group.to_owned()),
            resource: Some(list.resource.to_owned()),
            verb: Some("list".to_owned()),
            ..ResourceAttributes::default()
        };
        let spec = SelfSubjectAccessReviewSpec { resource_attributes: Some(attributes), non_resource_attributes: None };
        let review = SelfSubjectAccessReview { spec, ..SelfSubjectAccessReview::default() };
        let reviews = Api::all(self.client.clone());
        let answer = timeout(ANSWER_TIMEOUT, reviews.create(&PostParams::default(), &review)).await;
        let status = answer.ok().and_then(Result::ok).and_then(|answer| answer.status);
        let status = status.context("it does not say what this account may do")?;
        ensure!(!status.allowed, "it says that this account has the permission");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _, Write as _};
    use std::net::TcpListener;
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Refuses the list of pods at these minutes, and returns the evidence after the last.
    fn refuse_at(answers: &mut ListAnswers, start: Instant, minutes: impl IntoIterator<Item = u32>) -> Evidence {
        let mut now = start;
        for minute in minutes {
            now = start + minute * MINUTE;
            answers.refuse("pods", now);
        }
        answers.evidence("pods", now)
    }

    /// The statuses with which an API server answers, and whether its review allows the list.
    #[derive(Debug, Clone, Copy)]
    struct Statuses {
        lists: u16,
        readyz: u16,
        review: u16,
        allows: bool,
    }

    const NOT_PERMITTED: Statuses = Statuses { lists: 403, readyz: 200, review: 201, allows: false };

    /// Connects to an API server that answers with the current `statuses`.
    async fn connect(statuses: Arc<Mutex<Statuses>>) -> Kubernetes {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let contexts = "current-context: a\ncontexts: [{name: a, context: {cluster: a}}]";
        let clusters =
            format!("clusters: [{{name: a, cluster: {{server: 'http://{}'}}}}]", listener.local_addr().unwrap());
        std::fs::write(&file, format!("{contexts}\n{clusters}")).unwrap();
        std::thread::spawn(move || {
            for connection in listener.incoming() {
                let mut request = BufReader::new(connection.unwrap());
                let head: Vec<_> =
                    (&mut request).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
                let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
                request.read_exact(&mut vec![0; length.unwrap_or(0)]).unwrap();
                let Statuses { lists, readyz, review, allows } = *statuses.lock();
                let status = match head.first() {
                    Some(line) if line.starts_with("GET /readyz") => readyz,
                    Some(line) if line.starts_with("POST") => review,
                    _ => lists,
                };
                let body = serde_json::json!({"items": [], "metadata": {}, "spec": {}, "status": {"allowed": allows}});
                write!(request.get_mut(), "HTTP/1.1 {status} \r\nconnection: close\r\n\r\n{body}").unwrap();
            }
        });
        let _ = crate::peers::secret::crypto_provider().install_default();
        Kubernetes::connect(Some(file.path()), None).await.unwrap().unwrap()
    }

    #[tokio::test]
    async fn a_refusal_only_counts_if_the_api_server_confirms_it_and_has_not_just_allowed_the_list() {
        let statuses = Arc::new(Mutex::new(NOT_PERMITTED));
        let kubernetes = connect(statuses.clone()).await;
        let forbidden_with = async |new: Statuses| {
            *statuses.lock() = new;
            kubernetes.forbidden_lists().await
        };
        let without_roles = Statuses { readyz: 403, review: 403, ..NOT_PERMITTED };
        let with_some_roles = Statuses { readyz: 500, ..NOT_PERMITTED };
        let just_started = Statuses { allows: true, ..NOT_PERMITTED };
        let one_of_two_starts = Statuses { review: 403, ..NOT_PERMITTED };
        for starting in [without_roles, with_some_roles, just_started, one_of_two_starts] {
            let error = forbidden_with(starting).await.err().map(|error| error.to_string());
            assert!(error.is_some_and(|error| error.contains("may only be starting")), "{starting:?}");
        }
        assert!(forbidden_with(NOT_PERMITTED).await.unwrap().check_workloads().is_err());
        assert!(forbidden_with(Statuses { lists: 200, ..NOT_PERMITTED }).await.unwrap().is_empty());
        assert!(forbidden_with(NOT_PERMITTED).await.is_err());
    }

    #[test]
    fn a_list_that_was_allowed_only_counts_as_forbidden_after_ten_minutes() {
        let start = Instant::now();
        let mut answers = ListAnswers::default();
        answers.allow("pods", start);
        assert_eq!(refuse_at(&mut answers, start, 0..10), Evidence::AllowedLately);
        assert_eq!(answers.evidence("jobs", start), Evidence::None);
        assert_eq!(refuse_at(&mut answers, start, [10]), Evidence::RefusedForLong);
        answers.allow("pods", start + 11 * MINUTE);
        assert_eq!(refuse_at(&mut answers, start, [12]), Evidence::AllowedLately);
    }

    #[test]
    fn the_refusals_of_several_starts_do_not_add_up() {
        let start = Instant::now();
        let mut answers = ListAnswers::default();
        assert_eq!(refuse_at(&mut answers, start, [0, 60]), Evidence::None);
        assert_eq!(refuse_at(&mut answers, start, 61..69), Evidence::None);
        answers.interrupt();
        assert_eq!(refuse_at(&mut answers, start, 69..75), Evidence::None);
    }
}
