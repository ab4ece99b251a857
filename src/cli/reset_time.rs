//! `flotilla cluster reset-time`: the way back after the nodes have run with a date in the future.

use reqwest::Method;

use super::options::{Consent, Query};
use crate::api::time::TimeReset;
use crate::terminal::confirm;
use crate::terminal::output::{complain, time};
use crate::values::timestamp::{now, rfc3339};

/// Set the registry's time back, after the nodes have run with a date in the future.
///
/// Correct the clocks of the nodes first. Everything that is dated in the future then gets the present date, and retention and
/// garbage collection continue. Tags keep their order, and revoked tokens stay revoked.
///
/// Example: `flotilla cluster reset-time --dry-run`
#[derive(Debug, clap::Args)]
pub(super) struct ResetTime {
    /// Only show what would be done
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    consent: Consent,

    #[command(flatten)]
    query: Query,
}

impl ResetTime {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        if self.dry_run {
            return self.query.show(&self.send(true).await?, describe);
        }
        if !self.consent.yes {
            complain(format_args!("{}", describe(&self.send(true).await?)));
            confirm::require("Is the date of the nodes right?", "Nothing was changed").await?;
        }
        self.query.show(&self.send(false).await?, describe)
    }

    async fn send(&self, dry_run: bool) -> anyhow::Result<TimeReset> {
        let parameters = [("now", rfc3339(now().as_millis() as u64)), ("dry_run", dry_run.to_string())];
        let response =
            self.query.node.send(Method::POST, "/api/v1/cluster/reset-time", |request| request.query(&parameters));
        Ok(response.await?.json().await?)
    }
}

fn describe(reset: &TimeReset) -> String {
    let from = time(&reset.from);
    let to = time(&reset.to);
    match (reset.was_ahead, reset.applied) {
        (true, true) => format!("The registry's time was set back from {from} to {to}."),
        (true, false) => format!("This would set the registry's time back from {from} to {to}, the date of the nodes."),
        (false, true) => format!(
            "The registry's time was not in the future. If tags from another site were dated after {to}, they have been \
             corrected."
        ),
        (false, false) => format!(
            "The registry's time is not in the future. This would only correct tags from another site that are dated after {to}, \
             the date of the nodes."
        ),
    }
}
