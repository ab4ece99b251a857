//! The HTTP API that resets the registry's time after a date in the future.

use std::time::Duration;

use actix_web::{HttpRequest, post, web};
use flotilla_raft::clock::AHEAD_MAX_MS;
use serde::{Deserialize, Serialize};

use crate::access::audit::{AuditOperation, AuditVerb};
use crate::http::error::{Code, HttpError};
use crate::http::operations::OperationNotes;
use crate::http::request::query;
use crate::node::Node;
use crate::values::timestamp::{self, rfc3339};

/// The beginning of 2026, in milliseconds since the Unix epoch. A clock that shows an earlier date has lost its battery.
const EARLIEST_MS: u64 = 1_767_225_600_000;

/// A reset of the registry's time.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct TimeReset {
    /// The registry's time before the reset.
    pub(crate) from: String,
    /// The time on the clocks of the nodes.
    pub(crate) to: String,
    /// Whether the registry's time was in the future.
    pub(crate) was_ahead: bool,
    /// Whether the time was reset; false for a dry run.
    pub(crate) applied: bool,
}

/// Sets the registry's time back to the clocks of the nodes. Everything that is dated later gets the present date.
#[cfg_attr(test, utoipa::path(
    params(
        ("now" = String, Query, description = "The time on the client's clock, in RFC 3339 format. The nodes must agree"),
        ("dry_run" = Option<bool>, Query, description = "Only check and describe the reset"),
    ),
    responses(
        (status = 200, body = TimeReset),
        (status = 400, description = "`now` is missing, or is not a time"),
        (status = 409, description = "The clocks of the nodes look wrong"),
    ),
))]
#[post("/api/v1/cluster/reset-time")]
pub(super) async fn reset_time(node: web::Data<Node>, request: HttpRequest) -> Result<web::Json<TimeReset>, HttpError> {
    let Some(client_time) = query(&request, "now").and_then(|now| timestamp::parse(&now)) else {
        return Err(HttpError::bad_request(
            Code::Unsupported,
            "`now` must be the present time, as in 2027-01-31T12:00:00Z",
        ));
    };
    let is_dry_run = query(&request, "dry_run").is_some_and(|value| value != "false");
    let notes = OperationNotes::of(&request);
    notes.set([AuditOperation::unnamed(AuditVerb::ResetTime)]);
    notes.set_dry_run(is_dry_run);

    let consensus = &node.consensus;
    consensus.read_barrier().await?;
    let timeline = consensus.timeline()?;
    check_clocks(timeline.now_ms, client_time)?;

    let from = rfc3339(timeline.state_ms);
    let to = rfc3339(timeline.now_ms);
    if !is_dry_run {
        let revision = consensus.reset_clock().await?;
        consensus.wait_applied_everywhere(revision).await;
        tracing::info!(from, to, "reset the registry's time");
    }
    Ok(web::Json(TimeReset { from, to, was_ahead: timeline.is_ahead(), applied: !is_dry_run }))
}

/// A reset to a date in the past would make everything look old once the clocks are right again.
fn check_clocks(nodes_ms: u64, client_time: Duration) -> Result<(), HttpError> {
    let nodes = rfc3339(nodes_ms);
    if nodes_ms < EARLIEST_MS {
        return Err(HttpError::conflict(format!(
            "the clocks of the nodes show {nodes}, which is in the past: correct them. The registry's time needs no reset for that"
        )));
    }
    let client_ms = client_time.as_millis() as u64;
    if nodes_ms.abs_diff(client_ms) > AHEAD_MAX_MS {
        return Err(HttpError::conflict(format!(
            "the clocks of the nodes show {nodes}, but yours shows {}: correct the wrong one first",
            rfc3339(client_ms)
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reset_needs_a_plausible_date_on_which_the_client_agrees() {
        let is_accepted = |nodes_ms, client_ms| check_clocks(nodes_ms, Duration::from_millis(client_ms)).is_ok();
        assert!(is_accepted(EARLIEST_MS, EARLIEST_MS + 5000));
        assert!(!is_accepted(EARLIEST_MS, EARLIEST_MS + 2 * AHEAD_MAX_MS));
        assert!(!is_accepted(EARLIEST_MS + 2 * AHEAD_MAX_MS, EARLIEST_MS));
        assert!(!is_accepted(5000, 5000));
    }
}
