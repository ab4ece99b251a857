//! The tags can be rebuilt from the exported changes alone. No node fails in these histories, so no gap excuses a difference.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

use crate::audit_export;
use crate::fixture::SOON;
use crate::life::observed::Life;
use crate::wait::until_ok;

/// Compares the export of the audit log with the tags of the registry.
pub(in crate::life) async fn check(life: &mut Life) -> Result<()> {
    // The leader may be applying retention rules just now.
    until_ok(SOON, "the export has all tags", async || {
        let export = life.world.registry.command(&["audit", "--changes", "--csv", "--since", "2020-01-01"], "").await?;
        let has_gaps = export.out.contains("may be missing");
        ensure!(export.status == Some(if has_gaps { 3 } else { 0 }), "{export:?}");
        life.look().await?;
        let mut held = BTreeMap::new();
        for ((repository, tag), tagged) in life.model.held.tags.iter().filter(|((of, _), _)| !of.is_cached()) {
            held.insert(format!("{repository}:{}", tag.text()), tagged.manifest.digest().to_owned());
        }
        let rebuilt = audit_export::tags(&export.out, "hub/")?;
        ensure!(rebuilt == held, "it has {rebuilt:?} instead of {held:?}: {}", export.err);
        Ok(())
    })
    .await
}
