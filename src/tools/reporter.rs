//! The reporter: tells a registry what another Kubernetes cluster runs.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use flotilla_raft::{ClusterFacts, ReportedImage};
use reqwest::{Method, RequestBuilder, StatusCode};

use crate::client::api::{self, Node};
use crate::kubernetes::{ClusterListing, Kubernetes};
use crate::process::backoff::Backoff;
use crate::process::signals;
use crate::registry::other_clusters::protocol::{ClusterReport, ReportReceipt, ReportTicket, ReportTurn, UsedImage};
use crate::terminal::output::{complain, progress};

/// The longest pause after a failure. Retention waits for half a minute.
const PAUSE_MAX: Duration = Duration::from_secs(16);

/// The settings of the reporter. The help of `flotilla reporter run` explains them.
pub(crate) struct Reporter {
    pub(crate) cluster: String,
    pub(crate) kubeconfig: Option<PathBuf>,
    pub(crate) once: bool,
    pub(crate) node: Node,
}

impl Reporter {
    /// Reports once, or until the process is told to stop.
    pub(crate) async fn run(&self) -> anyhow::Result<()> {
        let kubernetes = Kubernetes::connect(self.kubeconfig.as_deref(), None).await?;
        let kubernetes = kubernetes.context("this is not a pod with a ServiceAccount: use --kubeconfig FILE")?;
        if self.once {
            return self.report_if_due(&kubernetes, None).await.map(drop);
        }
        signals::stop_request()?.run_until_cancelled(self.keep_reporting(&kubernetes)).await;
        Ok(())
    }

    async fn keep_reporting(&self, kubernetes: &Kubernetes) {
        let mut last = None;
        let mut backoff = Backoff::new(api::PAUSE, PAUSE_MAX);
        loop {
            match self.report_if_due(kubernetes, last).await {
                Ok(ticket) => {
                    last = ticket;
                    backoff.reset();
                }
                Err(error) => {
                    let pause = backoff.advance();
                    complain(format_args!("{:#}; trying again in {pause:?}", error));
                    tokio::time::sleep(pause).await;
                    last = None;
                }
            }
        }
    }

    /// Waits for a while until the registry wants a report, and sends it. Returns the ticket of the last one.
    async fn report_if_due(
        &self,
        kubernetes: &Kubernetes,
        last: Option<ReportTicket>,
    ) -> anyhow::Result<Option<ReportTicket>> {
        let path = format!("/api/v1/clusters/{}/report", self.cluster);
        let ReportTurn { revision, time_ms, is_due } = self.turn(&path, last).await?;
        if !is_due {
            return Ok(last);
        }
        let server = kubernetes.server();
        let ClusterListing { facts, entries, forbidden } =
            kubernetes.report().await.with_context(|| format!("cannot list the Kubernetes cluster at {server}"))?;
        if !forbidden.is_empty() {
            complain(format_args!(
                "this account may not list {forbidden}, so retention may delete the earlier images of StatefulSets and \
                 DaemonSets. Upgrade the reporter's chart or manifest, or grant it `list` on them in the API group apps"
            ));
        }
        let ClusterFacts { identity, platforms, unchecked_namespaces } = facts;
        let images = entries.into_iter().map(|ReportedImage { image, namespace, digest }| UsedImage {
            image,
            namespace,
            digest,
        });
        let report =
            ClusterReport { revision, time_ms, identity, platforms, unchecked_namespaces, images: images.collect() };
        let fill = |request: RequestBuilder| request.json(&report).timeout(api::RETRY_TIMEOUT);
        let sent = self.node.send(Method::PUT, &path, fill).await;
        let response = sent.with_context(|| format!("cannot report the Kubernetes cluster at {server}"))?;
        let ReportReceipt { added, removed, warning } = response.json().await?;
        if last.is_none()
            && let Some(warning) = warning
        {
            complain(format_args!("warning: {warning}"));
        }
        if last.is_none() || added + removed > 0 {
            progress(format_args!(
                "Reported the images of {}: {added} added, {removed} removed, {} entries in total.",
                self.cluster,
                report.images.len()
            ));
        }
        Ok(Some(ReportTicket { revision, time_ms }))
    }

    /// Asks the registry whether it wants a report.
    async fn turn(&self, path: &str, last: Option<ReportTicket>) -> anyhow::Result<ReportTurn> {
        let fill = |request: RequestBuilder| request.query(&last.unwrap_or_default()).timeout(api::RETRY_TIMEOUT);
        let response = self.node.open(Method::GET, path, fill).await?;
        let status = response.status();
        let site = response.url().origin().ascii_serialization();
        let response = match api::accepted(response).await {
            Err(error) if status == StatusCode::UNAUTHORIZED => bail!(
                "{error:#}. With two sites, a reporter's --url must name the one that leads. In a pod, the login is ROBOT:TOKEN \
                 in its Secret, which is only read at the start"
            ),
            accepted => accepted?,
        };
        let turn = response.json().await;
        turn.with_context(|| format!("{site} has sent an unexpected response: check --url, and any proxy on the way"))
    }
}
