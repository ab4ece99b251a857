//! The field `scanning` of the settings.

use std::time::Duration;

use serde::Deserialize;

use super::account::is_name;
#[cfg(test)]
use super::stand_ins;
use super::{InvalidDocument, check_time};
use crate::values::duration;

/// The architectures of worker nodes, as images name them.
const ARCHITECTURES: [&str; 9] = ["386", "amd64", "arm", "arm64", "loong64", "mips64le", "ppc64le", "riscv64", "s390x"];

/// The field `scanning` of the settings.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ScanSettings {
    /// The scanner signs nothing with an older database, and a scan with one is shown as outdated.
    #[serde(deserialize_with = "duration::deserialize")]
    #[cfg_attr(test, schema(value_type = stand_ins::DurationText, default = "7d"))]
    pub(crate) max_database_age: Duration,
    /// The platforms of all your worker nodes, such as `linux/amd64`. If a cached image has them all, its other platforms
    /// are neither fetched for a scan nor checked. Without this, all are.
    pub(crate) cached_platforms: Vec<String>,
    /// Deletes the scans of an image that no repository has, once the last of them is this old. With `0s`, they stay.
    #[serde(deserialize_with = "duration::deserialize")]
    #[cfg_attr(test, schema(value_type = stand_ins::DurationText, default = "0s"))]
    pub(crate) forget_after: Duration,
}

impl Default for ScanSettings {
    fn default() -> Self {
        let week = Duration::from_secs(7 * 24 * 60 * 60);
        Self { max_database_age: week, cached_platforms: Vec::new(), forget_after: Duration::ZERO }
    }
}

impl ScanSettings {
    pub(super) fn check(&self, is_new: bool) -> Result<(), InvalidDocument> {
        check_time("scanning.max_database_age", self.max_database_age)?;
        for (number, platform) in self.cached_platforms.iter().enumerate() {
            let parts = Vec::from_iter(platform.split('/'));
            let has_shape = (2..=3).contains(&parts.len()) && parts.iter().copied().all(is_name);
            if has_shape && (!is_new || (matches!(parts[0], "linux" | "windows") && ARCHITECTURES.contains(&parts[1])))
            {
                continue;
            }
            let advice = match parts.last().copied() {
                Some("aarch64") => "write linux/arm64",
                Some("x86_64" | "x86-64" | "x64") => "write linux/amd64",
                _ => "expected a platform such as linux/amd64",
            };
            return Err(InvalidDocument(format!("scanning.cached_platforms[{number}]: {advice}")));
        }
        Ok(())
    }

    /// Whether a database of this time is too old.
    pub(crate) fn is_outdated(&self, database_ms: u64, now_ms: u64) -> bool {
        Duration::from_millis(now_ms.saturating_sub(database_ms)) > self.max_database_age
    }
}
