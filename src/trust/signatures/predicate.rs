//! When a statement was made, according to its predicate.

use serde::Deserialize;
use serde_json::value::RawValue;

/// The fields on the way to a time, at any depth. Everything else is skipped without being kept.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Fields<'a> {
    #[serde(borrow)]
    metadata: Option<&'a RawValue>,
    run_details: Option<&'a RawValue>,
    creation_info: Option<&'a RawValue>,
    #[serde(rename = "Timestamp")]
    custom_timestamp: Option<&'a RawValue>,
    timestamp: Option<&'a RawValue>,
    time_verified: Option<&'a RawValue>,
    scan_finished_on: Option<&'a RawValue>,
    build_finished_on: Option<&'a RawValue>,
    finished_on: Option<&'a RawValue>,
    created: Option<&'a RawValue>,
}

fn fields(object: Option<&RawValue>) -> Fields<'_> {
    let object = object.filter(|object| object.get().starts_with('{'));
    object.and_then(|object| serde_json::from_str(object.get()).ok()).unwrap_or_default()
}

/// The time in one of the usual predicates.
pub(super) fn time_of(predicate: &RawValue) -> Option<jiff::Timestamp> {
    let top = fields(Some(predicate));
    let metadata = fields(top.metadata);
    let places = [
        // cosign's scan and custom types
        metadata.scan_finished_on,
        top.custom_timestamp,
        // SLSA 1 and 0.2, and a verification summary
        fields(fields(top.run_details).metadata).finished_on,
        metadata.build_finished_on,
        top.time_verified,
        // SPDX, CycloneDX and OpenVEX
        fields(top.creation_info).created,
        metadata.timestamp,
        top.timestamp,
    ];
    places.into_iter().find_map(|time| serde_json::from_str::<String>(time?.get()).ok()?.parse().ok())
}
