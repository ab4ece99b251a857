//! Writes a database of made-up vulnerabilities in Alpine 3.23, which the real Trivy accepts.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::SystemTime;

use serde_json::{Value, json};

/// Large enough for each bucket to fit on one page.
const PAGE_BYTES: usize = 16 << 10;

/// The kinds of pages in bbolt's format.
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREE_LIST: u16 = 0x10;

/// The id, the severity in capitals, the package, and the version with the fix or nothing.
pub type Advisory<'a> = [&'a str; 4];

/// Replaces the database in Trivy's directory.
pub fn write(cache_dir: &Path, advisories: &[Advisory<'_>], built: SystemTime) -> anyhow::Result<()> {
    let mut root = BoltBucket::default();
    root.bucket("data-source").values.insert("alpine 3.23", json!({"ID": "alpine"}));
    root.bucket("alpine 3.23");
    for [id, severity, package, fixed] in advisories {
        root.bucket("alpine 3.23").bucket(package).values.insert(id, json!({"FixedVersion": fixed}));
        root.bucket("vulnerability").values.insert(id, json!({"Severity": severity}));
    }
    let time = humantime::format_rfc3339_millis(built).to_string();
    let metadata = json!({"Version": 2, "UpdatedAt": time, "DownloadedAt": time, "NextUpdate": "2999-01-01T00:00:00Z"});
    let folder = cache_dir.join("db");
    fs::create_dir_all(&folder)?;
    for (name, content) in [("trivy.db", root.file()), ("metadata.json", metadata.to_string().into_bytes())] {
        fs::write(folder.join("next"), content)?;
        fs::rename(folder.join("next"), folder.join(name))?;
    }
    Ok(())
}

/// It has either buckets or values.
#[derive(Default)]
struct BoltBucket<'a> {
    buckets: BTreeMap<&'a str, Self>,
    values: BTreeMap<&'a str, Value>,
}

struct BoltPage {
    kind: u16,
    elements: u16,
    body: Vec<u8>,
}

impl<'a> BoltBucket<'a> {
    fn bucket(&mut self, name: &'a str) -> &mut Self {
        self.buckets.entry(name).or_default()
    }

    fn file(&self) -> Vec<u8> {
        let mut pages = Vec::from([META, META, FREE_LIST].map(|kind| BoltPage { kind, elements: 0, body: Vec::new() }));
        let root = self.append_to(&mut pages);
        // The magic number, the version, the size of pages and the flags.
        let mut meta = [0xED0C_DAED, 2, PAGE_BYTES as u32, 0].map(u32::to_le_bytes).concat();
        // The root with its sequence number, the free list, the number of pages and the transaction.
        meta.extend([root, 0, 2, pages.len() as u64, 1].map(u64::to_le_bytes).concat());
        meta.extend(fnv_1a(&meta).to_le_bytes());

        let mut file = Vec::new();
        for (number, page) in pages.iter().enumerate() {
            file.extend((number as u64).to_le_bytes());
            file.extend([page.kind, page.elements, 0, 0].map(u16::to_le_bytes).concat());
            file.extend(if page.kind == META { &meta } else { &page.body });
            assert!(file.len() <= (number + 1) * PAGE_BYTES, "too many advisories");
            file.resize((number + 1) * PAGE_BYTES, 0);
        }
        file
    }

    /// Returns the number of its page.
    fn append_to(&self, pages: &mut Vec<BoltPage>) -> u64 {
        const ELEMENT_BYTES: usize = 16;
        let mut entries = Vec::from_iter(self.values.iter().map(|(key, value)| (key, value.to_string().into_bytes())));
        for (name, bucket) in &self.buckets {
            entries.push((name, [bucket.append_to(pages), 0].map(u64::to_le_bytes).concat()));
        }
        let is_bucket = usize::from(self.values.is_empty());
        let mut body = vec![0; entries.len() * ELEMENT_BYTES];
        for (number, (key, value)) in entries.iter().enumerate() {
            let start = number * ELEMENT_BYTES;
            let element =
                [is_bucket, body.len() - start, key.len(), value.len()].map(|field| (field as u32).to_le_bytes());
            body[start..start + ELEMENT_BYTES].copy_from_slice(&element.concat());
            body.extend(key.as_bytes());
            body.extend(value);
        }
        pages.push(BoltPage { kind: LEAF, elements: entries.len() as u16, body });
        pages.len() as u64 - 1
    }
}

fn fnv_1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01B3))
}
