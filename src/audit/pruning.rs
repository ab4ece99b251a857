//! Keeps the files of a log within their size and age.
//!
//! The oldest file is deleted first. But if one client has filled it, the records of the others are kept in files of their
//! own, which may take half of the space. So a loop of one client only pushes out its own records.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead as _, BufReader, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::Deserialize;

use crate::config::AuditConfig;
use crate::shares::{Holder, Shortage, Tally};
use crate::timestamp::rfc3339;

/// The file that is being written.
pub(super) const CURRENT: &str = "audit.jsonl";

/// The number of files that share the maximum size.
pub(super) const FILES: u64 = 10;

/// How the names of files begin that have the records of other clients from deleted files.
const KEPT: &str = "kept-";

/// All files with the time of their last change, the oldest first.
pub(super) fn files(dir: &Path) -> io::Result<Vec<(SystemTime, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let modified = path.metadata().and_then(|metadata| metadata.modified());
        if let (Some("jsonl"), Ok(modified)) = (path.extension().and_then(OsStr::to_str), modified) {
            files.push((modified, path));
        }
    }
    files.sort();
    Ok(files)
}

/// Deletes what is too old or too much, and reports the clients whose records were deleted first. Blocks.
pub(super) fn prune(dir: &Path, config: &AuditConfig, shortage: &Shortage) -> io::Result<()> {
    for (modified, path) in files(dir)? {
        if modified.elapsed().is_ok_and(|age| age > config.max_age) && !begins_with(&path, CURRENT) {
            fs::remove_file(path)?;
        }
    }
    let (max_size, mut is_even) = (config.max_size.as_u64(), false);
    // A round deletes a file, and only one that is not kept can add another.
    for _ in 0..2 * files(dir)?.len() {
        let mut all = files(dir)?;
        if all.iter().map(|(_, path)| size(path)).sum::<u64>() <= max_size {
            break;
        }
        all.retain(|(_, path)| !begins_with(path, CURRENT));
        let (kept, whole): (Vec<_>, Vec<_>) = all.iter().partition(|(_, path)| begins_with(path, KEPT));
        let has_room = kept.iter().map(|(_, path)| size(path)).sum::<u64>() <= max_size / 2;
        if let Some((modified, path)) = whole.first().filter(|_| has_room && !is_even) {
            let target = kept_file(dir, kept.last().map(|(_, path)| path.as_path()), *modified, max_size / FILES);
            match keep_others(path, &target, *modified) {
                Ok(Some(holder)) => {
                    shortage.note(&holder);
                    fs::remove_file(path)?;
                    continue;
                }
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(%error, file = %path.display(), "cannot keep records of an old audit file")
                }
            }
            is_even = true;
        }
        let Some((_, oldest)) = all.first() else { break };
        fs::remove_file(oldest)?;
        is_even &= begins_with(oldest, KEPT);
    }
    Ok(())
}

fn size(path: &Path) -> u64 {
    path.metadata().map_or(0, |metadata| metadata.len())
}

fn begins_with(path: &Path, start: &str) -> bool {
    path.file_name().and_then(OsStr::to_str).is_some_and(|name| name.starts_with(start))
}

/// The file for kept records of this time. It covers at most a day, like the others, because it expires as a whole.
fn kept_file(dir: &Path, newest: Option<&Path>, time: SystemTime, size_max: u64) -> PathBuf {
    let time = rfc3339(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64).replace(':', "-");
    let day = format!("{KEPT}{}", time.split('T').next().unwrap_or_default());
    let newest = newest.filter(|path| begins_with(path, &day) && size(path) < size_max);
    newest.map_or_else(|| dir.join(format!("{KEPT}{time}.jsonl")), Path::to_owned)
}

/// If a client wrote more than a quarter of a file, appends the records of the smaller ones to `target`. Returns the
/// largest client in that case.
fn keep_others(path: &Path, target: &Path, modified: SystemTime) -> io::Result<Option<Holder>> {
    let lines = || File::open(path).map(|file| BufReader::new(file).split(b'\n'));
    let mut written = Tally::default();
    for line in lines()? {
        let line = line?;
        holder(&line).iter().for_each(|holder| written.add(holder, line.len()));
    }
    let has_filled = |holder: &Holder| written.of(holder) > written.total() / 4;
    let Some(largest) = written.largest().filter(|holder| has_filled(holder)) else { return Ok(None) };
    let mut kept = BufWriter::new(OpenOptions::new().create(true).append(true).open(target)?);
    for line in lines()? {
        let line = line?;
        if !line.is_empty() && !holder(&line).is_some_and(|holder| has_filled(&holder)) {
            kept.write_all(&line)?;
            kept.write_all(b"\n")?;
        }
    }
    let kept = kept.into_inner()?;
    // Searches and the limit of age rely on the time of a file.
    kept.set_modified(modified)?;
    kept.sync_all()?;
    if kept.metadata()?.len() == 0 {
        fs::remove_file(target)?;
    }
    Ok(Some(largest.clone()))
}

/// The client of a record; `None` for one that reports a gap, or an incomplete line.
fn holder(line: &[u8]) -> Option<Holder> {
    #[derive(Deserialize)]
    struct Sender<'a> {
        #[serde(borrow)]
        who: Cow<'a, str>,
        address: &'a str,
        authenticated_by: Option<&'a str>,
    }
    let record: Sender<'_> = serde_json::from_slice(line).ok()?;
    sender(&record.who, record.authenticated_by.is_some(), record.address)
}

/// The client of a record with these fields.
pub(super) fn sender(who: &str, has_login: bool, address: &str) -> Option<Holder> {
    if has_login { Some(Holder::Account(who.into())) } else { address.parse().ok().map(Holder::Address) }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytesize::ByteSize;

    use super::*;
    use crate::shares::Pool;

    const MAX_SIZE: u64 = 20_000;

    /// Writes 50 files of 20 records, whose accounts `who` chooses by these two numbers. Returns what is left, and the
    /// subjects of the problems.
    fn left(who: impl Fn(u64, u64) -> String) -> (String, Vec<String>) {
        let (folder, shortage) = (tempfile::tempdir().expect("a folder"), Shortage::of(Pool::AuditLog));
        let config = AuditConfig { stdout: false, max_size: ByteSize::b(MAX_SIZE), max_age: Duration::from_secs(3600) };
        let began = SystemTime::now() - Duration::from_secs(60);
        for number in 0..50 {
            let mut file = File::create(folder.path().join(format!("audit-{number}.jsonl"))).expect("created");
            for line in 0..20 {
                let who = who(number, line);
                let record =
                    format!(r#"{{"who":"{who}","address":"::1","authenticated_by":"password","file":{number}}}"#);
                writeln!(file, "{record}").expect("written");
            }
            file.set_modified(began + Duration::from_secs(number)).expect("dated");
            prune(folder.path(), &config, &shortage).expect("pruned");
        }
        let files = files(folder.path()).expect("listed");
        let text: String = files.iter().map(|(_, path)| fs::read_to_string(path).expect("read")).collect();
        assert!((MAX_SIZE * 3 / 4..=MAX_SIZE).contains(&(text.len() as u64)), "{} bytes", text.len());
        (text, shortage.problems().into_iter().map(|problem| problem.subject).collect())
    }

    #[test]
    fn a_loop_only_pushes_out_its_own_records() {
        let (text, problems) = left(|_, line| if line == 7 { "user:alice" } else { "robot:ci" }.into());
        assert_eq!(text.matches("user:alice").count(), 50);
        assert_eq!(problems, ["robot:ci (audit log)"]);
    }

    #[test]
    fn the_busiest_client_keeps_about_half_of_the_space() {
        let (text, _) = left(|_, line| if line < 10 { format!("user:u{line}") } else { "robot:ci".into() });
        let whole_files = text.matches("robot:ci").count() / 10;
        assert!(whole_files >= 5 && !text.contains("\"file\":0}"), "{whole_files} files");
    }

    #[test]
    fn an_evenly_filled_log_loses_its_oldest_records_without_a_problem() {
        let (text, problems) = left(|_, line| format!("user:u{line}"));
        assert!(problems.is_empty() && text.contains("\"file\":40}") && !text.contains("\"file\":30}"));
    }
}
