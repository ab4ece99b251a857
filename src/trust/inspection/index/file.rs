//! Saves the index, so that a node need not read all reports again after a restart.
//!
//! The file is never synced. It has a checksum, and one that is damaged or from another release is ignored.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, ErrorKind};
use std::path::Path;

use bincode::Options as _;

use super::contents::IndexContents;

/// The name of the file in the data directory.
pub(super) const NAME: &str = "image-index";

/// Another release may read reports differently. The number changes with the layout of the contents.
const FORMAT: &str = concat!("Flotilla ", env!("CARGO_PKG_VERSION"), ", image index 1");

/// The contents of the file, or empty ones. Does blocking I/O.
pub(super) fn load(path: &Path) -> IndexContents {
    read(path).unwrap_or_else(|error| {
        if error.kind() != ErrorKind::NotFound {
            tracing::info!(%error, "cannot use the saved index of images; building a new one");
        }
        IndexContents::default()
    })
}

fn read(path: &Path) -> io::Result<IndexContents> {
    // The checksum comes last, and nothing is parsed before it has been verified.
    let bytes = io::copy(&mut zstd::Decoder::new(File::open(path)?)?, &mut io::sink())?;
    let mut reader = BufReader::new(zstd::Decoder::new(File::open(path)?)?);
    let options = bincode::options().with_limit(bytes);
    let format: String = options.deserialize_from(&mut reader).map_err(io::Error::other)?;
    if format != FORMAT {
        return Err(io::Error::other("another release has written it"));
    }
    options.deserialize_from(&mut reader).map_err(io::Error::other)
}

/// Replaces the file if the new one fits into `spare_bytes`. If the disk has nothing to spare, deletes it. Does blocking I/O.
pub(super) fn save(path: &Path, contents: &IndexContents, spare_bytes: u64) -> io::Result<()> {
    let temporary = path.with_extension("new");
    // The file is smaller than the contents in memory.
    let written = if (contents.bytes() as u64) < spare_bytes {
        write(&temporary, contents).and_then(|()| fs::rename(&temporary, path))
    } else if spare_bytes == 0 {
        fs::remove_file(path).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
    } else {
        Ok(())
    };
    // This only exists after an error or a crash.
    let _ = fs::remove_file(&temporary);
    written
}

fn write(path: &Path, contents: &IndexContents) -> io::Result<()> {
    let mut encoder = zstd::Encoder::new(File::create(path)?, 1)?;
    encoder.include_checksum(true)?;
    let mut writer = BufWriter::new(encoder);
    bincode::options().serialize_into(&mut writer, &(FORMAT, contents)).map_err(io::Error::other)?;
    writer.into_inner()?.finish().map(drop)
}
