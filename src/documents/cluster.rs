//! The documents `cluster/NAME`: other Kubernetes clusters that use this registry, and report what they run.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::Deserialize;
use serde::de::IgnoredAny;

#[cfg(test)]
use super::stand_ins;
use super::{InvalidDocument, yaml};
use crate::values::duration;

/// How often a cluster reports by default.
pub(crate) const REPORT_EVERY: Duration = Duration::from_secs(5 * 60);

/// Retention waits for up to three of these intervals.
const INTERVALS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(15 * 60);

/// Another Kubernetes cluster that uses this registry. Retention deletes nothing without its report.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct ExpectedCluster {
    #[serde(rename = "kind")]
    #[cfg_attr(test, schema(ignore))]
    _kind: IgnoredAny,
    /// The name under which it reports.
    #[cfg_attr(test, schema(value_type = stand_ins::Name))]
    pub(crate) name: String,
    /// How often it reports, from 1s to 15m. After three times as long without a report, it counts as silent.
    #[serde(default = "default_interval", deserialize_with = "duration::deserialize")]
    #[cfg_attr(test, schema(value_type = stand_ins::DurationText, default = "5m"))]
    pub(crate) report_every: Duration,
}

fn default_interval() -> Duration {
    REPORT_EVERY
}

impl ExpectedCluster {
    /// Parses the document.
    ///
    /// # Errors
    /// It is invalid. The message contains the field.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidDocument> {
        let cluster: Self = yaml(text)?;
        if !INTERVALS.contains(&cluster.report_every) {
            return Err(InvalidDocument("report_every: must be between 1s and 15m".to_owned()));
        }
        Ok(cluster)
    }
}
