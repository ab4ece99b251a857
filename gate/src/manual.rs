//! Shows the newest record in the manual.

use std::fmt::Write as _;
use std::fs;

use anyhow::{Context as _, Result};

use crate::checkout::{Checkout, MANUAL_PAGE, RECORDS};
use crate::record::{Outcome, Record};
use crate::releases;

const BEGIN: &str = "<!-- generated: gate -->\n";
const END: &str = "<!-- end -->";

/// Rewrites the generated part of the page.
pub fn update(checkout: &Checkout) -> Result<()> {
    checkout.write(MANUAL_PAGE, &expected_page(checkout)?)
}

/// The page with what the newest record says.
pub fn expected_page(checkout: &Checkout) -> Result<String> {
    let page = fs::read_to_string(checkout.root().join(MANUAL_PAGE)).context(MANUAL_PAGE)?;
    let markers = || format!("{MANUAL_PAGE} needs the lines {} and {END}", BEGIN.trim());
    let (before, rest) = page.split_once(BEGIN).with_context(markers)?;
    let (_, after) = rest.split_once(END).with_context(markers)?;
    let mut parts = Vec::new();
    for record in shown_records(checkout)? {
        parts.push(describe(&record)?);
    }
    let text =
        if parts.is_empty() { "The gate has not run for any release yet.\n".to_owned() } else { parts.join("\n") };
    Ok(format!("{before}{BEGIN}{text}{END}{after}"))
}

/// The newest record, and that of the newest release if it is another one: that is the version that users run.
fn shown_records(checkout: &Checkout) -> Result<Vec<Record>> {
    let current = order(&checkout.version()?);
    let mut versions = Vec::new();
    for file in fs::read_dir(checkout.root().join(RECORDS)).into_iter().flatten() {
        if let Some(version) = file?.file_name().to_string_lossy().strip_suffix(".toml")
            && order(version) <= current
        {
            versions.push(version.to_owned());
        }
    }
    versions.sort_by_key(|version| order(version));
    let mut shown = Vec::new();
    for version in versions.iter().rev() {
        let is_released = releases::is_released(checkout, version)?;
        if shown.is_empty() || is_released {
            shown.extend(Record::read(checkout, version)?);
        }
        if is_released {
            break;
        }
    }
    Ok(shown)
}

/// Sorts versions by their numbers, and `1.0.0-rc1` before `1.0.0`.
fn order(version: &str) -> impl Ord + use<> {
    let (release, candidate) = version.split_once('-').unwrap_or((version, ""));
    let numbers: Vec<u64> = release.split('.').filter_map(|number| number.parse().ok()).collect();
    (numbers, candidate.is_empty(), candidate.to_owned())
}

fn describe(record: &Record) -> Result<String> {
    let version = &record.version;
    let verdict = if record.objections().is_empty() { "has passed the gate" } else { "has not passed the gate yet" };
    let mut text = format!("**{version} {verdict}** ([record](../{})).\n\n", Record::path(version));
    for (result, label) in [(Outcome::Passed, "Passed"), (Outcome::Failed, "Failed"), (Outcome::Open, "Still to run")] {
        let names = record.names_with(result);
        if !names.is_empty() {
            writeln!(text, "- **{label}:** {} of {} checks.", names.len(), record.steps.len())?;
        }
    }
    for (name, entry) in &record.steps {
        if entry.result == Outcome::Waived {
            writeln!(text, "- **Waived:** {name}. {}", entry.reason.as_deref().unwrap_or_default())?;
        }
        for waived in &entry.waived_seeds {
            writeln!(text, "- **Waived:** seed {} of {name}. {}", waived.seed, waived.reason)?;
        }
    }
    Ok(text)
}
