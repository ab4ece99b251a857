//! `flotilla watch`: prints every change to tags and manifests as it happens.

use anyhow::Context as _;
use futures::StreamExt as _;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;

use crate::client::api::{self, Failure, Node};
use crate::events::watch::event::Event;
use crate::terminal::output::{complain, output_closed, say_json};

/// The maximum size of an event, in bytes.
const EVENT_MAX: usize = 1 << 20;

/// Print every change to tags and manifests, one JSON object per line.
///
/// If the connection breaks, the command reconnects and continues after the last event. It ends when its output is
/// closed.
///
/// Example: `flotilla watch --repository 'team/**'`
#[derive(Debug, clap::Args)]
pub(super) struct Watch {
    /// Print the changes after this revision or event id; default: only new changes
    #[arg(long = "after", value_name = "REVISION")]
    since: Option<String>,

    /// Only include repositories that match this glob, such as team/**
    #[arg(long, value_name = "GLOB")]
    repository: Option<String>,

    /// Print JSON, as without this option
    #[arg(id = "json", long = "json")]
    _json: bool,

    #[command(flatten)]
    node: Node,
}

impl Watch {
    pub(super) fn run(mut self) -> anyhow::Result<()> {
        api::run(async {
            tokio::select! {
                error = self.follow_on() => Err(error),
                () = output_closed() => Ok(()),
            }
        })
    }

    /// Prints events, and reconnects until a node refuses the request.
    async fn follow_on(&mut self) -> anyhow::Error {
        let mut last = (String::new(), None);
        loop {
            match self.follow().await {
                Ok(()) => {}
                // The same request would be refused again.
                Err(Failure::Final(error)) => return error,
                Err(Failure::Temporary(error)) => {
                    // Not again if nothing has happened since.
                    let reason = (format!("{error:#}"), self.since.clone());
                    if reason != last {
                        complain(format_args!("{}; trying again", reason.0));
                        last = reason;
                    }
                }
            }
            tokio::time::sleep(api::PAUSE).await;
        }
    }

    /// Prints events and remembers the last id, until the connection ends.
    async fn follow(&mut self) -> Result<(), Failure> {
        let mut query = Vec::new();
        for (name, value) in [("since", &self.since), ("repository", &self.repository)] {
            query
                .extend(value.as_ref().map(|value| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC))));
        }
        let path = format!("/api/v1/watch?{}", query.join("&"));
        let answer = self.node.open(Method::GET, &path, |request| request).await.map_err(Failure::Temporary)?;
        let answer = api::succeeded(answer).await?;
        if self.since.is_none() {
            let revision = answer.headers().get("flotilla-revision").and_then(|value| value.to_str().ok());
            self.since = revision.map(str::to_owned);
        }
        let mut chunks = answer.bytes_stream();
        let mut text = Vec::new();
        let lost = |error: &str| Failure::Temporary(anyhow::anyhow!("{error}"));
        while let Some(chunk) = chunks.next().await {
            text.extend_from_slice(&chunk.map_err(|_| lost("the connection to the node was lost"))?);
            while let Some(end) = text.windows(2).position(|pair| pair == b"\n\n") {
                let event: Vec<u8> = text.drain(..end + 2).collect();
                self.print(&String::from_utf8_lossy(&event)).map_err(Failure::Final)?;
            }
            if text.len() > EVENT_MAX {
                return Err(lost("an event is too long"));
            }
        }
        Ok(())
    }

    fn print(&mut self, text: &str) -> anyhow::Result<()> {
        let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let (Some(id), Some(event), Some(data)) = (field("id:"), field("event:"), field("data:")) else {
            return Ok(());
        };
        let data = serde_json::from_str(data)
            .context("cannot parse an event: is the node running a different version of Flotilla?")?;
        say_json(&Event { id: id.to_owned(), event: event.to_owned(), data })?;
        self.since = Some(id.to_owned());
        Ok(())
    }
}
