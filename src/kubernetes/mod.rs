//! The only code that talks to the API server of Kubernetes. It lists the [`workloads`], reviews tokens and roles, writes [`events`],
//! and looks after Flotilla's own installation: its StatefulSet, its webhooks, and its Services when a machine dies ([`failover`]).
//!
//! It **never** answers a request: the calls that Kubernetes makes to Flotilla enter in `admission/`.

mod advice;
mod cluster_report;
mod controller;
mod documents;
mod events;
mod excerpts;
mod failover;
mod installation;
pub(crate) mod machine;
pub(crate) mod mirrors;
mod objects;
mod outages;
mod pods;
mod recent;
mod refusals;
mod running_images;
mod scheduling;
mod stateful_set;
mod surplus;
pub(crate) mod survey;
mod webhooks;
mod workloads;
mod zones;

use std::convert::Infallible;
use std::fmt;
use std::num::NonZeroU32;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use flotilla_raft::{Actor, RepositoryName};
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use http::HeaderValue;
use http::header::USER_AGENT;
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use kube::api::PostParams;
use kube::client::ClientBuilder;
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::{Api, Client, Config};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tower::util::MapErrLayer;

use crate::documents::access::Permission;
use crate::values::{pem, url};
use advice::KubeconfigLoginError;
pub(crate) use cluster_report::ClusterListing;
pub(crate) use controller::Controller;
pub(crate) use documents::{Declaration, Declared};
pub(crate) use events::Notice;
pub(crate) use failover::{Failover, Obstacles};
pub(crate) use installation::Installation;
pub(crate) use recent::Age;
use recent::Recent;
use refusals::ListAnswers;
pub(crate) use running_images::MentionedImages;
pub(crate) use scheduling::Scheduling;
pub(crate) use stateful_set::DOCUMENTS_ANNOTATION;
pub(crate) use surplus::SurplusIds;
pub(crate) use webhooks::{KEYED_PIN_WEBHOOK, PIN_WEBHOOK};
pub(crate) use workloads::{ForbiddenLists, Workloads};

/// The API group of the resource `repositories` in roles.
const GROUP: &str = "flotilla";

/// An API group that no role names. Whoever has a permission there has it by a wildcard.
const MADE_UP_GROUP: &str = "wildcard-check.flotilla.invalid";

/// How long an answer about a permission is valid, and how long to wait after a failure.
const ANSWER_LIFETIME: Duration = Duration::from_secs(30);
const FAILURE_LIFETIME: Duration = Duration::from_secs(5);

/// How long a request waits for the API server, unless it is part of a list.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// The most questions about permissions that are asked at once. Each needs a connection of its own. With many more,
/// the TLS handshakes of a rollout alone keep a busy API server from answering within [`ANSWER_TIMEOUT`].
const ASKED_MAX: usize = 20;

/// The most questions that may wait until they are asked, and for how long. Each machine of a rollout may cause one.
const WAITING_MAX: usize = 10_000;
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The most questions per second that the requests of one account may cause.
const QUESTIONS: NonZeroU32 = NonZeroU32::new(20).expect("positive");

/// How often the log says that there is no answer.
const COMPLAIN_EVERY: Duration = Duration::from_secs(60);

/// The most answers that are remembered.
const REMEMBERED_MAX: usize = 10_000;

/// Stands for "no proxy" while a kubeconfig file is loaded. Nothing connects to it.
const DIRECT: &str = "http://direct.invalid/";

/// A connection to the API server. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Kubernetes {
    client: Client,
    /// For lists, which have their own time limits and repeats.
    lists: Arc<Client>,
    /// The URL of the API server, without a login.
    server: Arc<str>,
    /// The name of this installation, if it is one.
    release: Option<Arc<str>>,
    workloads: Arc<Recent<Workloads>>,
    list_answers: Arc<Mutex<ListAnswers>>,
    platforms: Arc<Recent<Vec<String>>>,
    answers: Arc<Cache<Question, (CachedAnswer, Instant)>>,
    /// How many questions each account may cause.
    rates: Arc<Cache<ServiceAccount, Arc<DefaultDirectRateLimiter>>>,
    waiting: Arc<Semaphore>,
    asked: Arc<Semaphore>,
    /// Where questions are asked. On a worker that is busy with clients, they would miss their time limit.
    runtime: Handle,
    /// When the log last said that there is no answer.
    complained: Arc<Mutex<Option<Instant>>>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Question {
    account: ServiceAccount,
    verb: String,
    repository: RepositoryName,
}

/// `None` if the API server did not answer.
type CachedAnswer = Option<bool>;

/// An account for pods.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ServiceAccount {
    pub(crate) namespace: String,
    name: String,
}

impl ServiceAccount {
    /// The account whose tokens have this subject.
    pub(crate) fn of_subject(subject: &str) -> Option<Self> {
        Self::parse(subject.strip_prefix("system:serviceaccount:")?, ':')
    }

    /// Parses `serviceaccount:NAMESPACE/NAME`, as access rules write it.
    pub(crate) fn of_name(name: &str) -> Option<Self> {
        let Actor::ServiceAccount(account) = Actor::parse(name) else { return None };
        Self::parse(account, '/')
    }

    fn parse(text: &str, separator: char) -> Option<Self> {
        let (namespace, name) = text.split_once(separator)?;
        let is_name = |name: &str| {
            let allowed =
                |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || "-.".contains(letter);
            (1..=253).contains(&name.len()) && name.chars().all(allowed)
        };
        (is_name(namespace) && is_name(name)).then(|| Self { namespace: namespace.into(), name: name.into() })
    }
}

impl fmt::Display for ServiceAccount {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        Actor::ServiceAccount(&format!("{}/{}", self.namespace, self.name)).fmt(out)
    }
}

/// A client for the API server. `None` outside of a pod without a file, and in pods that have no token.
async fn client(file: Option<&Path>) -> anyhow::Result<Option<Client>> {
    configuration(file).await?.map(client_for).transpose()
}

async fn configuration(file: Option<&Path>) -> anyhow::Result<Option<Config>> {
    let mut config = match file {
        Some(file) => read_kubeconfig(file).await.with_context(|| format!("kubeconfig: {}", file.display()))?,
        None => match Config::incluster() {
            Ok(config) => config,
            Err(_) => return Ok(None),
        },
    };
    // Otherwise, kube fails on a machine without certificate authorities, although it needs none.
    if config.cluster_url.scheme_str() == Some("http") {
        config.root_cert.get_or_insert_default();
    }
    config.connect_timeout = Some(ANSWER_TIMEOUT);
    config.read_timeout = Some(ANSWER_TIMEOUT);
    // Otherwise, the time for which a connection was idle counts towards the next response.
    config.reset_reader_on_write = true;
    config.headers.push((USER_AGENT, HeaderValue::from_static(concat!("flotilla/", env!("CARGO_PKG_VERSION")))));
    Ok(Some(config))
}

fn client_for(config: Config) -> anyhow::Result<Client> {
    let builder = ClientBuilder::try_from(config).map_err(|error| match error {
        kube::Error::Auth(error) => anyhow::Error::new(KubeconfigLoginError::of(&error)),
        error => pem::without_content(error).context("cannot connect to the API server of Kubernetes"),
    })?;
    // Any request may run the login plugin again, to renew the token.
    Ok(builder.with_layer(&MapErrLayer::new(advice::without_plugin_output)).build())
}

/// Reads a kubeconfig file. The connection is direct, as in a pod: `HTTPS_PROXY` is for other registries and issuers.
async fn read_kubeconfig(file: &Path) -> anyhow::Result<Config> {
    let mut kubeconfig = Kubeconfig::read_from(file).map_err(|error| match error {
        // It quotes the lines around the mistake, which may have a token.
        KubeconfigError::Parse(error) => {
            let line = error.location().map_or(0, |location| location.line());
            anyhow::anyhow!("line {line} does not have the form of a kubeconfig file")
        }
        error => error.into(),
    })?;
    // For a cluster without a proxy, kube parses the variable, and fails if it is not a URL.
    for cluster in kubeconfig.clusters.iter_mut().filter_map(|named| named.cluster.as_mut()) {
        if cluster.proxy_url.as_deref().is_none_or(str::is_empty) {
            cluster.proxy_url = Some(DIRECT.to_owned());
        }
    }
    let mut config = match Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await {
        Err(KubeconfigError::CurrentContextNotSet | KubeconfigError::LoadContext(_)) => anyhow::bail!(
            "`current-context` names none of its contexts: choose one with `kubectl config use-context NAME --kubeconfig FILE`"
        ),
        loaded => loaded?,
    };
    // kube would panic at the first request.
    ensure!(config.cluster_url.scheme().is_some(), "`server` must begin with https://");
    // The message leaves out the URL, which may contain a password.
    ensure!(
        config.proxy_url.take().is_none_or(|proxy| proxy == DIRECT),
        "proxy-url is not supported: remove it, and let this machine connect to the API server directly"
    );
    Ok(config)
}

impl Kubernetes {
    /// Connects as this file says, or as the ServiceAccount of this pod. `None` outside of a pod, and in pods that have
    /// no token. `release` is the name of this installation, if it is one.
    pub(crate) async fn connect(file: Option<&Path>, release: Option<&str>) -> anyhow::Result<Option<Self>> {
        let Some(config) = configuration(file).await? else { return Ok(None) };
        let mut for_lists = config.clone();
        for_lists.read_timeout = None;
        for_lists.default_retry = false;
        let server = url::without_logins(config.cluster_url.to_string().trim_end_matches('/'));
        Ok(Some(Self {
            server: server.into(),
            client: client_for(config)?,
            lists: Arc::new(client_for(for_lists)?),
            release: release.map(Arc::from),
            workloads: Arc::default(),
            list_answers: Arc::default(),
            platforms: Arc::default(),
            answers: Arc::new(Cache::new(REMEMBERED_MAX)),
            rates: Arc::new(Cache::new(REMEMBERED_MAX)),
            waiting: Arc::new(Semaphore::new(WAITING_MAX)),
            asked: Arc::new(Semaphore::new(ASKED_MAX)),
            runtime: Handle::current(),
            complained: Arc::default(),
        }))
    }

    /// The URL of the API server, for messages.
    pub(crate) fn server(&self) -> &str {
        &self.server
    }

    /// The public keys for the tokens of ServiceAccounts, as a JSON Web Key Set.
    pub(crate) async fn token_keys(&self) -> anyhow::Result<String> {
        Ok(self.client.request_text(http::Request::get("/openid/v1/jwks").body(Vec::new())?).await?)
    }

    /// Whether roles allow an account to do this: the verb `pull`, `push` or `manage` on the resource `repositories`.
    /// The first part of the repository's name is the namespace.
    ///
    /// `None` if the API server did not answer, or if the account causes too many questions.
    pub(crate) async fn allows(
        &self,
        account: &ServiceAccount,
        needed: Permission,
        repository: &RepositoryName,
    ) -> Option<bool> {
        let question = Question { account: account.clone(), verb: needed.to_string(), repository: repository.clone() };
        let lifetime = |answer: CachedAnswer| if answer.is_some() { ANSWER_LIFETIME } else { FAILURE_LIFETIME };
        self.answers.remove_if(&question, |(answer, at)| at.elapsed() >= lifetime(*answer));
        // Requests with the same question wait for the first one, and do not count towards the limits.
        let answer = self.answers.get_or_insert_async(&question, async {
            let new_rate = || Ok::<_, Infallible>(Arc::new(RateLimiter::direct(Quota::per_second(QUESTIONS))));
            let Ok(rate) = self.rates.get_or_insert_with(account, new_rate);
            rate.check().map_err(drop)?;
            let place = self.waiting.clone().try_acquire_owned().map_err(drop)?;
            let this = self.clone();
            let question = question.clone();
            let answer = self.runtime.spawn(async move {
                let _place = place;
                this.answer(&question).await
            });
            Ok::<_, ()>((answer.await.map_err(drop)?, Instant::now()))
        });
        answer.await.ok()?.0
    }

    /// Asks as soon as few enough other questions are being asked.
    async fn answer(&self, question: &Question) -> CachedAnswer {
        let asked = async {
            let _turn =
                timeout(WAIT_TIMEOUT, self.asked.acquire()).await.context("too many questions are waiting")??;
            timeout(ANSWER_TIMEOUT, self.ask(question)).await?
        };
        match asked.await {
            Ok(answer) => Some(answer),
            Err(error) => {
                let mut complained = self.complained.lock();
                if complained.is_none_or(|at| at.elapsed() > COMPLAIN_EVERY) {
                    *complained = Some(Instant::now());
                    tracing::warn!(error = format!("{error:#}"), "cannot ask Kubernetes for permissions");
                }
                None
            }
        }
    }

    /// A wildcard for the API group grants nothing, because it was not meant for Flotilla. Kubernetes does not say which roles
    /// have allowed something, so an account with such a wildcard only keeps what its groups have without one.
    async fn ask(&self, question: &Question) -> anyhow::Result<bool> {
        let ServiceAccount { namespace, name } = &question.account;
        let groups = [
            format!("system:serviceaccounts:{namespace}"),
            "system:serviceaccounts".to_owned(),
            "system:authenticated".to_owned(),
        ];
        let user = Some(format!("system:serviceaccount:{namespace}:{name}"));
        let mut subjects = vec![SubjectAccessReviewSpec { user, groups: Some(groups.to_vec()), ..Default::default() }];
        for first in 0..groups.len() {
            subjects.push(SubjectAccessReviewSpec { groups: Some(groups[first..].to_vec()), ..Default::default() });
        }
        for subject in subjects {
            if !self.review(question, &subject, GROUP).await? {
                return Ok(false);
            }
            if !self.review(question, &subject, MADE_UP_GROUP).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether roles allow a subject to do what a question asks, if the resource is in this API group.
    async fn review(
        &self,
        question: &Question,
        subject: &SubjectAccessReviewSpec,
        group: &str,
    ) -> anyhow::Result<bool> {
        let Question { verb, repository, .. } = question;
        let (first, rest) = repository.as_str().split_once('/').unwrap_or((repository.as_str(), ""));
        let attributes = ResourceAttributes {
            group: Some(group.to_owned()),
            resource: Some("repositories".to_owned()),
            namespace: Some(first.to_owned()),
            name: Some(rest.to_owned()),
            verb: Some(verb.clone()),
            ..ResourceAttributes::default()
        };
        let spec = SubjectAccessReviewSpec { resource_attributes: Some(attributes), ..subject.clone() };
        let review = SubjectAccessReview { spec, ..SubjectAccessReview::default() };
        let answer = Api::all(self.client.clone()).create(&PostParams::default(), &review).await?;
        Ok(answer.status.is_some_and(|status| status.allowed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_output_of_a_plugin_that_cannot_renew_its_token_is_in_no_error() {
        let folder = tempfile::tempdir().unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let script = folder.path().join("plugin");
        let file = folder.path().join("kubeconfig");
        let kubeconfig = format!(
            "current-context: a
contexts: [{{name: a, context: {{cluster: a, user: a}}}}]
clusters: [{{name: a, cluster: {{server: 'http://{address}'}}}}]
users: [{{name: a, user: {{exec: {{command: sh, args: [{script:?}], interactiveMode: Never}}}}}}]"
        );
        std::fs::write(&file, kubeconfig).unwrap();
        let expired = r#"echo '{"status": {"token": "a", "expirationTimestamp": "2001-01-01T00:00:00Z"}}'"#;
        std::fs::write(&script, expired).unwrap();
        let _ = crate::peers::secret::crypto_provider().install_default();
        let kubernetes = Kubernetes::connect(Some(&file), None).await.unwrap().unwrap();

        for failing in ["echo hunter2; exit 3", "echo '{token: hunter2'"] {
            std::fs::write(&script, failing).unwrap();
            let error = kubernetes.token_keys().await.unwrap_err();
            let said = format!("{error:#} {error:?}");
            assert!(said.contains("cannot log in to Kubernetes") && !said.contains("hunter2"), "{said}");
        }
    }

    #[test]
    fn an_account_has_one_name_in_tokens_and_one_in_rules() {
        let account = ServiceAccount::of_subject("system:serviceaccount:prod:deployer").expect("an account");
        assert_eq!(account.to_string(), "serviceaccount:prod/deployer");
        assert_eq!(ServiceAccount::of_name(&account.to_string()), Some(account));
        for odd in ["system:serviceaccount:prod", "system:serviceaccount:a:b:c", "system:node:a", "alice"] {
            assert_eq!(ServiceAccount::of_subject(odd), None, "{odd}");
        }
        assert_eq!(ServiceAccount::of_name("serviceaccount:prod/"), None);
    }
}
