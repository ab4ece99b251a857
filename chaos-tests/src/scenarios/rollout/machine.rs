//! A machine that pulls an image as containerd does, with its time limits. It repeats no request, so every refusal shows.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use reqwest::{Certificate, Method, Url};

use crate::client::{Client, http};
use crate::image::ANY_MANIFEST;
use crate::originals::Originals;

/// How long containerd waits for a TLS handshake, and for the beginning of a response.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);
const RESPONSE_LIMIT: Duration = Duration::from_secs(30);

/// How many layers containerd downloads at a time.
const DOWNLOADS: usize = 3;

/// How long a download may take while it makes progress.
const DOWNLOAD_LIMIT: Duration = Duration::from_secs(30 * 60);

/// A name and a password or token.
pub(super) type Credentials = (&'static str, String);

/// The image that a rollout pulls.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) repository: String,
    pub(super) digest: String,
    pub(super) originals: Originals,
}

/// A machine that has no connection yet.
pub(super) struct Machine {
    client: Client,
    credentials: Credentials,
}

impl Machine {
    /// A machine with this address on loopback, which pulls from the node at `url`.
    pub(super) fn new(
        address: IpAddr,
        url: &str,
        authority: &Certificate,
        credentials: Credentials,
    ) -> anyhow::Result<Self> {
        let http = http().local_address(address).tls_certs_only([authority.clone()]);
        let http = http.connect_timeout(HANDSHAKE_LIMIT).read_timeout(RESPONSE_LIMIT).build()?;
        Ok(Self { client: Client::over(http, vec![url.to_owned()]).with_timeout(DOWNLOAD_LIMIT), credentials })
    }

    /// Pulls an image and verifies its content. Returns how long the login took.
    pub(super) async fn pull(self, target: Target) -> anyhow::Result<Duration> {
        let Target { repository, digest, originals } = target;
        let tag = format!("/v2/{repository}/manifests/v1");
        let accept = [("accept", ANY_MANIFEST)];
        let refused = self.client.send(Method::HEAD, &tag, &accept, "".into()).await?.expect(&[401])?;
        let began = Instant::now();
        let client = self.log_in(refused.header("www-authenticate").context("401 without a challenge")?).await?;
        let login = began.elapsed();
        let resolved = client.send(Method::HEAD, &tag, &accept, "".into()).await?.expect(&[200])?;
        ensure!(resolved.header("docker-content-digest") == Some(&digest), "the tag has another digest");
        let manifest = client.pull_manifest(&repository, &digest, &digest).await?.json();
        let download = |blob: &serde_json::Value| {
            let client = client.clone();
            let repository = repository.clone();
            let originals = originals.clone();
            let digest = blob["digest"].as_str().unwrap_or_default().to_owned();
            async move { originals.pull_blob(&client, &repository, &digest).await }
        };
        download(&manifest["config"]).await?;
        let layers: Vec<_> = manifest["layers"].as_array().context("layers")?.iter().map(download).collect();
        stream::iter(layers).buffer_unordered(DOWNLOADS).try_collect::<Vec<_>>().await?;
        Ok(login)
    }

    /// Exchanges the credentials for an access token.
    async fn log_in(&self, challenge: &str) -> anyhow::Result<Client> {
        let parameter = |name: &str| {
            let value = challenge.split_once(&format!("{name}=\"")).and_then(|(_, rest)| rest.split('"').next());
            value.with_context(|| format!("no {name} in {challenge}"))
        };
        let fields = [
            ("grant_type", "password"),
            ("client_id", "containerd-client"),
            ("service", parameter("service")?),
            ("scope", parameter("scope")?),
            ("username", self.credentials.0),
            ("password", &self.credentials.1),
        ];
        // A form is encoded like a query.
        let realm = Url::parse_with_params(parameter("realm")?, fields)?;
        let form = realm.query().unwrap_or_default().to_owned();
        let headers = [("content-type", "application/x-www-form-urlencoded")];
        let issued = self.client.send(Method::POST, realm.path(), &headers, form.into()).await?.expect(&[200])?.json();
        Ok(self.client.authorized(&format!("Bearer {}", issued["access_token"].as_str().context("a token")?)))
    }
}
