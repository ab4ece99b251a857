//! What every parser must guarantee for any input: it does not panic, and whatever it accepts has the promised form.
//! Fuzz targets (`fuzz/`) and the property tests below provide the input.

use std::path::{Component, Path};

use flotilla_raft::wire::{self, Kind};
use flotilla_raft::{Answer, Proposal, RepositoryName, Tag};
use flotilla_storage::{Digest, format};
use uuid::Uuid;

pub use crate::admission::properties::{image_reference, review};
use crate::documents::{join, parse_all};
use crate::peers::secret;
use crate::registry::oci;
pub use crate::registry::oci::properties::{condition, content_range, manifest, range};
use crate::registry::uploads::upload_id;
use crate::server::peer_api;
use crate::trust::helm::{HelmFiles, README_MAX, Readme};
use crate::trust::scans;
use crate::values::patterns::{self, Names};

/// A request's path: the name of a repository never leads to another folder, and a reference in the path is written as
/// it was read.
pub fn path(text: &str) {
    if let Some(name) = oci::properties::path(text) {
        repository(name.as_str());
    }
}

/// A repository's name.
pub fn repository(text: &str) {
    let Ok(name) = text.parse::<RepositoryName>() else { return };
    assert_eq!(name.as_str(), text);
    assert!(text.len() <= 255 && !text.is_empty());
    let stays = Path::new(text).components().all(|component| matches!(component, Component::Normal(_)));
    assert!(stays && !text.contains('\0'), "{text:?} leads elsewhere");
}

/// A tag.
pub fn tag(text: &str) {
    let Ok(tag) = text.parse::<Tag>() else { return };
    assert_eq!(tag.as_str(), text);
    assert!(text.len() <= 128 && !text.contains(['/', ':', '\0']));
}

/// A digest.
pub fn digest(text: &str) {
    let Ok(digest) = text.parse::<Digest>() else { return };
    assert_eq!(digest.to_string(), text);
    assert_eq!(Digest::from_key(&digest.to_key()), Some(digest));
}

/// The id in an upload's URL.
pub fn upload_id(text: &str) {
    let Ok(id) = text.parse::<Uuid>() else { return };
    assert!(upload_id::owner(&id).is_none_or(|owner| owner < 1 << 48));
}

/// The range that a peer requests of a blob of this size in bytes.
pub fn peer_range(text: &str, size: u64) {
    if let Some(range) = peer_api::parse_range(text, size) {
        assert!(range.start < range.end && range.end <= size);
    }
}

/// Documents of all kinds: what is printed is parsed as the same documents.
pub fn documents(text: &str) {
    if let Ok(documents) = parse_all(text) {
        let printed = join(documents.iter().map(|document| document.text.clone()));
        assert_eq!(parse_all(&printed).as_ref(), Ok(&documents), "{text:?} is printed as {printed:?}");
    }
}

/// A scan, an SBOM or the record of a build: it is read within its budget, and its counts are those of its rows, which are sorted
/// and have no control characters.
pub fn report(bytes: &[u8]) {
    let scans::Report { summary, tables, cost } = scans::read(bytes);
    let allowed = scans::Cost::allowed_for(bytes.len());
    assert!(cost.steps <= allowed.steps && cost.bytes <= allowed.bytes, "{cost:?}");
    let rows = tables.findings().count() + tables.packages().count();
    assert!(tables.bytes() <= cost.bytes + rows, "the tables have more than was charged, and the ends of their lines");
    assert!(!summary.is_too_costly || (summary.findings.is_none() && summary.packages.is_none()));
    let counted: u64 = summary.findings.unwrap_or_default().each().map(|(_, count)| count).sum();
    assert_eq!(counted, tables.findings().count() as u64);
    assert_eq!(summary.packages.unwrap_or_default(), tables.packages().count() as u64);
    assert!(tables.findings().is_sorted_by_key(|finding| finding.severity));
    for finding in tables.findings() {
        assert!(!format!("{}{}{}", finding.id, finding.package, finding.fixed).contains(char::is_control));
    }
    let _ = scans::predicate(bytes);
}

/// How much memory the files of a chart may take.
const CHART_KEPT_MAX: usize = 3 << 20;

/// The archive of a Helm chart, or its README: little is kept.
pub fn chart(bytes: &[u8]) {
    assert!(HelmFiles::read(bytes).bytes() <= CHART_KEPT_MAX);
    readme(&String::from_utf8_lossy(bytes));
}

/// The longest README that repeats these bytes, as it would to be small in an archive: little is kept.
pub fn repeated_readme(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    readme(&text.repeat(README_MAX / text.len().max(1)));
}

fn readme(text: &str) {
    let files = HelmFiles { readme: Some(Readme::parse(text)), ..HelmFiles::default() };
    assert!(files.bytes() <= CHART_KEPT_MAX);
}

/// A pattern: one that is itself the name of a repository is accepted, and matches that name.
pub fn pattern(text: &str) {
    for names in [Names::Tags, Names::Images, Names::Namespaces] {
        let _ = patterns::compile(names, text, true);
    }
    let compiled = patterns::compile(Names::Repositories, text, true);
    if text.parse::<RepositoryName>().is_ok() {
        assert!(compiled.is_ok_and(|glob| glob.is_match(text)), "{text:?}");
    }
}

/// The secret file of a cluster.
pub fn secret_file(text: &str) {
    let _ = secret::Secret::parse(text);
}

/// Stored and sent bytes, on their own and as the payload of a valid envelope: whatever can be read is written as the
/// same bytes.
pub fn envelope(bytes: &[u8]) {
    let _ = wire::decode::<Vec<Proposal>>(Kind::Request, bytes);
    let request = format::seal(Kind::Request as u8, wire::VERSION, bytes);
    if let Ok(proposals) = wire::decode::<Vec<Proposal>>(Kind::Request, &request) {
        assert_eq!(wire::encode(Kind::Request, &proposals).ok(), Some(request));
    }
    let row = format::seal(Kind::Row as u8, wire::VERSION, bytes);
    if let Ok(answer) = wire::decode::<(Uuid, Answer)>(Kind::Row, &row) {
        assert_eq!(wire::encode(Kind::Row, &answer).ok(), Some(row));
    }
    let mut rest = bytes;
    while let Ok((first, after)) = format::split_first(rest) {
        assert!(!first.is_empty() && first.len() + after.len() == rest.len());
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    /// Text made of words from the parser's language, and of anything else.
    fn near(words: &'static [&'static str]) -> impl Strategy<Value = String> {
        let piece = prop_oneof![
            4 => prop::sample::select(words).prop_map(str::to_owned),
            2 => "[0-9]{1,21}",
            1 => any::<char>().prop_map(String::from),
        ];
        prop::collection::vec(piece, 0..12).prop_map(|pieces| pieces.concat())
    }

    /// The seeds of the fuzzer, one for each format, with some of their bytes replaced.
    fn damaged_report() -> impl Strategy<Value = Vec<u8>> {
        let seeds = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/fuzz/seeds/reports")).unwrap();
        let seeds = Vec::from_iter(seeds.map(|seed| std::fs::read(seed.unwrap().path()).unwrap()));
        let edit = (
            any::<prop::sample::Index>(),
            0..4_usize,
            near(&["\\n", "\\t", "\\u0000", "\"", "null", "[", "{", "<", "&", "é", "@", "://"]),
        );
        (prop::sample::select(seeds), prop::collection::vec(edit, 0..4)).prop_map(|(mut bytes, edits)| {
            for (place, removed, text) in edits {
                let start = place.index(bytes.len());
                bytes.splice(start..bytes.len().min(start + removed), text.bytes());
            }
            bytes
        })
    }

    #[test]
    fn the_seeds_of_the_fuzzer_for_charts_pass() {
        for seed in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/fuzz/seeds/charts")).unwrap() {
            let bytes = std::fs::read(seed.unwrap().path()).unwrap();
            super::chart(&bytes);
            super::repeated_readme(&bytes);
        }
    }

    proptest! {
        #[test]
        fn report(bytes in damaged_report()) {
            super::report(&bytes);
        }

        #[test]
        fn path(text in near(&["/v2/", "/", "a", "tags/list", "manifests/", "blobs/", "uploads/", "referrers/", "..", "%2f", "%00", "%c0%af", "_catalog", "sha256:"])) {
            super::path(&text);
        }

        #[test]
        fn names(text in near(&["a", "B", "/", ".", "..", "_", "__", "-", "\0", "%", ":"])) {
            super::repository(&text);
            super::tag(&text);
        }

        #[test]
        fn image_reference(text in near(&["nginx", "docker.io", "index.", "/", ":", "@", "sha256:", "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef", "[::1]", "[", "]", "localhost", "auto", "443", "A"])) {
            super::image_reference(&text);
        }

        #[test]
        fn documents(text in near(&["kind: policy\n", "kind: settings\n", "registry_names: [a.b]\n", "name: a\n", "mode: warn\n", "default: deny\n", "rules:\n", "- images: ['**:latest']\n", "  verb: deny\n", "  verb: {require: {max_age: 1d}}\n", "---\n", "[", "{", "*", "&a ", "*a", "!t "])) {
            super::documents(&text);
        }

        #[test]
        fn pattern(text in near(&["a", "/", "*", "**", "{", "}", ",", "[", "]", "!", "-", ".", "?", "\\"])) {
            super::pattern(&text);
        }

        #[test]
        fn digest(text in near(&["sha256:", "sha512:", "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef", "A"])) {
            super::digest(&text);
        }

        #[test]
        fn ranges(text in near(&["bytes", "=", "-", ",", " ", "/", "*", "0", "18446744073709551615"]), size in any::<u64>()) {
            super::range(&text, size);
            super::content_range(&text);
            super::peer_range(&text, size);
        }

        #[test]
        fn conditions(text in near(&["*", "\"", "W/", "sha256:", ","])) {
            super::condition(&text);
        }

        #[test]
        fn manifest(text in near(&["{", "}", "[", "]", "\"", ":", ",", "schemaVersion", "mediaType", "config", "layers", "manifests", "subject", "digest", "size", "annotations", "null", "application/vnd.oci.image.manifest.v1+json"]), index in any::<bool>()) {
            let kind = if index { "application/vnd.oci.image.index.v1+json" } else { "application/vnd.oci.image.manifest.v1+json" };
            super::manifest(Some(kind), text.as_bytes());
            super::manifest(None, text.as_bytes());
        }

        #[test]
        fn the_rest(text in any::<String>(), bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            super::upload_id(&text);
            super::secret_file(&text);
            super::envelope(&bytes);
        }
    }
}
