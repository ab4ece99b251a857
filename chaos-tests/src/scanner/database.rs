//! Writes databases of made-up vulnerabilities, which the real Trivy accepts.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::SystemTime;

use serde_json::{Value, json};

const PAGE_BYTES: usize = 4096;
const HEADER_BYTES: usize = 16;

/// An SQLite file with the empty tables `artifacts` and `indices`.
const JAVA_INDEX: &[u8] = include_bytes!("java-index.db");

/// The kinds of pages in bbolt's format.
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREE_LIST: u16 = 0x10;

/// The id, the severity in capitals, the package, and the version with the fix or nothing.
pub type Advisory<'a> = [&'a str; 4];

/// Replaces the database in Trivy's directory with one for Alpine 3.99, and the Java index.
pub fn write(cache_dir: &Path, advisories: &[Advisory<'_>], built: SystemTime) -> anyhow::Result<()> {
    let mut database = Database::default();
    database.buckets.entry("alpine 3.99".to_owned()).or_default();
    for [id, severity, package, fixed] in advisories {
        database.put(&["alpine 3.99", package], id, json!({"FixedVersion": fixed}));
        database.put(&["vulnerability"], id, json!({"Severity": severity}));
    }
    write_java_index(cache_dir, built)?;
    database.write(cache_dir, built)
}

/// Replaces the Java index in Trivy's directory with an empty one.
pub fn write_java_index(cache_dir: &Path, built: SystemTime) -> anyhow::Result<()> {
    install(&cache_dir.join("java-db/trivy-java.db"), JAVA_INDEX, 1, built)
}

fn install(file: &Path, content: &[u8], version: u32, built: SystemTime) -> anyhow::Result<()> {
    let time = humantime::format_rfc3339_millis(built).to_string();
    let metadata =
        json!({"Version": version, "UpdatedAt": time, "DownloadedAt": time, "NextUpdate": "2999-01-01T00:00:00Z"});
    let next = file.with_file_name("next");
    fs::create_dir_all(next.parent().unwrap_or(file))?;
    for (file, content) in [(file, content), (&file.with_file_name("metadata.json"), metadata.to_string().as_bytes())] {
        fs::write(&next, content)?;
        fs::rename(&next, file)?;
    }
    Ok(())
}

/// A bucket of bbolt. It has either buckets or values.
#[derive(Default)]
pub struct Database {
    buckets: BTreeMap<String, Self>,
    values: BTreeMap<String, Value>,
}

impl Database {
    /// Adds a value to the bucket at a path.
    pub fn put(&mut self, path: &[&str], key: &str, value: Value) {
        let bucket = path.iter().fold(self, |bucket, name| bucket.buckets.entry((*name).to_owned()).or_default());
        bucket.values.insert(key.to_owned(), value);
    }

    /// Replaces the database in Trivy's directory.
    pub fn write(&self, cache_dir: &Path, built: SystemTime) -> anyhow::Result<()> {
        let mut file = vec![0; 2 * PAGE_BYTES];
        let free_list = append_page(&mut file, FREE_LIST, 0, &[]);
        let root = self.append_to(&mut file);
        // The magic number, the version, the size of pages and the flags.
        let mut meta = [0xED0C_DAED, 2, PAGE_BYTES as u32, 0].map(u32::to_le_bytes).concat();
        // The root with its sequence number, the free list, the number of pages and the transaction.
        meta.extend([root, 0, free_list, (file.len() / PAGE_BYTES) as u64, 1].map(u64::to_le_bytes).concat());
        meta.extend(fnv_1a(&meta).to_le_bytes());
        let mut start = Vec::new();
        for _ in 0..2 {
            append_page(&mut start, META, 0, &meta);
        }
        file[..start.len()].copy_from_slice(&start);
        install(&cache_dir.join("db/trivy.db"), &file, 2, built)
    }

    /// Returns the number of its page.
    fn append_to(&self, file: &mut Vec<u8>) -> u64 {
        const ELEMENT_BYTES: usize = 16;
        let mut entries = Vec::from_iter(self.values.iter().map(|(key, value)| (key, value.to_string().into_bytes())));
        for (name, bucket) in &self.buckets {
            entries.push((name, [bucket.append_to(file), 0].map(u64::to_le_bytes).concat()));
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
        append_page(file, LEAF, entries.len() as u16, &body)
    }
}

/// Returns the number of the page. A large one overflows into the next ones.
fn append_page(file: &mut Vec<u8>, kind: u16, elements: u16, body: &[u8]) -> u64 {
    let number = file.len() / PAGE_BYTES;
    let count = (HEADER_BYTES + body.len()).div_ceil(PAGE_BYTES);
    file.extend((number as u64).to_le_bytes());
    file.extend([kind, elements].map(u16::to_le_bytes).concat());
    file.extend((count as u32 - 1).to_le_bytes());
    file.extend(body);
    file.resize((number + count) * PAGE_BYTES, 0);
    number as u64
}

fn fnv_1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01B3))
}
