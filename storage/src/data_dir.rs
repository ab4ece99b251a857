//! The format of a data directory as a whole. A file in it names the format and the last release that used it.

use std::path::Path;

use crate::durable_file;
use crate::error::StorageError;
use crate::format::RELEASE;

/// The format of the data directory as a whole, since release 0.2.0. `releases.toml` lists the formats of all releases.
pub const DATA_FORMAT: u32 = 2;

const FORMAT_FILE: &str = "format";

/// Checks that this release can use a data directory, and records this release in it. An empty directory is
/// initialized, a missing one is created.
pub fn check(dir: &Path) -> Result<(), StorageError> {
    durable_file::create_dir_durably(dir)?;
    if inspect(dir)? {
        return Ok(());
    }
    durable_file::write_atomically(&dir.join(FORMAT_FILE), own_format().as_bytes())
}

/// Checks that this release can use a data directory, without changing it. Returns whether this release is already
/// recorded in it.
///
/// # Errors
/// Returns `Incompatible` if another release wrote the directory in another format, and `Foreign` if it contains
/// unrelated files. Returns `Corrupt` if the file `format` is damaged, or is missing although there is data.
pub fn inspect(dir: &Path) -> Result<bool, StorageError> {
    let path = dir.join(FORMAT_FILE);
    let Some(bytes) = durable_file::read(&path)? else {
        if ["raft", "blobs"].iter().any(|name| dir.join(name).exists()) {
            let what = format!("{} contains data, but no file `{FORMAT_FILE}`", dir.display());
            return Err(StorageError::corrupt(what));
        }
        check_empty(dir)?;
        return Ok(false);
    };
    let (found, release) = parse_format(&bytes)
        .ok_or_else(|| StorageError::corrupt(format!("{} is not a format file", path.display())))?;
    if found != DATA_FORMAT {
        let copy_advice = if found < DATA_FORMAT {
            ". To keep the images, run both releases on different ports, and copy them: \
             `flotilla import http://OLD-NODE:5000 --url https://NEW-NODE:5000`"
        } else {
            ""
        };
        let what = format!(
            "Flotilla {release} wrote the data directory {} in format {found}, but Flotilla {RELEASE} uses format \
             {DATA_FORMAT}: run Flotilla {release} on this node{copy_advice}",
            dir.display()
        );
        return Err(StorageError::Incompatible { what });
    }
    Ok(bytes == own_format().as_bytes())
}

/// Writes the file `format` again if it is damaged or missing. Call this only if the directory has no log and no state.
pub fn repair(dir: &Path) -> Result<(), StorageError> {
    let path = dir.join(FORMAT_FILE);
    match durable_file::read(&path)? {
        Some(bytes) if parse_format(&bytes).is_some() => Ok(()),
        _ => durable_file::write_atomically(&path, own_format().as_bytes()),
    }
}

/// The content of the file `format` as this release writes it.
fn own_format() -> String {
    format!("flotilla {DATA_FORMAT}\nrelease {RELEASE}\n")
}

/// Parses the file `format`. Returns the format and the last release that used the directory. Ignores anything that
/// later releases add after the second line.
fn parse_format(bytes: &[u8]) -> Option<(u32, &str)> {
    let mut lines = std::str::from_utf8(bytes).ok()?.lines();
    let format = lines.next()?.strip_prefix("flotilla ")?.parse().ok()?;
    let release = lines.next().and_then(|line| line.strip_prefix("release "));
    // The first release did not write its version.
    Some((format, release.unwrap_or("0.1.0")))
}

/// Fails with `Foreign` unless the directory is empty. Files left by an earlier start do not count, nor does the
/// `lost+found` of a new file system.
fn check_empty(dir: &Path) -> Result<(), StorageError> {
    let entries = std::fs::read_dir(dir).map_err(|error| StorageError::io(dir, error))?;
    for entry in entries {
        let name = entry.map_err(|error| StorageError::io(dir, error))?.file_name();
        let name = name.to_string_lossy();
        let is_expected = name == "lock" || name == "lost+found" || name.starts_with('.');
        if !is_expected {
            return Err(StorageError::Foreign { folder: dir.to_path_buf(), name: name.into_owned() });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_directory_of_another_format_is_refused_and_says_which_release_wrote_it() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        check(&data).unwrap();
        check(&data).unwrap();
        let refusal = |text: &str| {
            std::fs::write(data.join(FORMAT_FILE), text).unwrap();
            match check(&data) {
                Err(StorageError::Incompatible { what }) => what,
                other => panic!("{other:?}"),
            }
        };
        let newer = refusal("flotilla 9\nrelease 7.0.1\nmore\n");
        assert!(
            newer.contains("Flotilla 7.0.1 wrote") && newer.contains("in format 9") && newer.contains("uses format 2")
        );
        assert!(newer.ends_with("run Flotilla 7.0.1 on this node"), "{newer}");
        let older = refusal("flotilla 1\n");
        assert!(older.contains("run Flotilla 0.1.0") && older.contains("`flotilla import http://OLD-NODE"), "{older}");
        std::fs::write(data.join(FORMAT_FILE), "flotilla 2\nrelease 0.2.99\n").unwrap();
        check(&data).unwrap();
        assert!(
            std::fs::read_to_string(data.join(FORMAT_FILE)).unwrap().contains(RELEASE),
            "the last release is noted"
        );
        std::fs::write(data.join(FORMAT_FILE), "what").unwrap();
        assert!(matches!(check(&data), Err(StorageError::Corrupt { .. })));
    }

    #[test]
    fn data_without_a_format_file_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("raft")).unwrap();
        assert!(matches!(check(dir.path()), Err(StorageError::Corrupt { .. })));
    }
}
