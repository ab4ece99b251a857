//! Saves the index, so that a node need not read all reports again after a restart.
//!
//! The file is never synced. It has a checksum, and one that is damaged or from another release is ignored.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bincode::Options as _;
use parking_lot::{Mutex, RwLock};

use super::contents::IndexContents;

/// The name of the file in the data directory.
const NAME: &str = "image-index";

/// Another release may read reports differently. The number changes with the layout of the contents.
const FORMAT: &str = concat!("Flotilla ", env!("CARGO_PKG_VERSION"), ", image index 2");

/// The contents of the index, and their file. Cheap to clone.
#[derive(Clone)]
pub(crate) struct IndexFile(Arc<FileInner>);

struct FileInner {
    path: PathBuf,
    contents: OnceLock<RwLock<IndexContents>>,
    /// Held while the file is written.
    saving: Mutex<()>,
}

impl IndexFile {
    /// Begins to read the file in the background.
    pub(crate) fn open(data_dir: &Path) -> Self {
        let file =
            Self(Arc::new(FileInner { path: data_dir.join(NAME), contents: OnceLock::new(), saving: Mutex::new(()) }));
        let reading = file.clone();
        tokio::task::spawn_blocking(move || _ = reading.contents());
        file
    }

    /// Waits until the file has been read.
    pub(super) fn contents(&self) -> &RwLock<IndexContents> {
        self.0.contents.get_or_init(|| {
            let mut contents = read(&self.0.path).unwrap_or_else(|error| {
                if error.kind() != ErrorKind::NotFound {
                    tracing::info!(%error, "cannot use the saved index of images; building a new one");
                }
                IndexContents::default()
            });
            // The node may have more memory for the index than before.
            contents.readmit();
            RwLock::new(contents)
        })
    }

    /// Replaces the file if the new one fits into `spare_bytes`. If the disk has nothing to spare, deletes it. Does blocking
    /// I/O. Without the file, the next start only takes longer, so a failure is only logged.
    pub(super) fn save(&self, spare_bytes: u64) {
        let _saving = self.0.saving.lock();
        if let Err(error) = replace(&self.0.path, &self.contents().read(), spare_bytes) {
            tracing::warn!(%error, "cannot save the index of images");
        }
    }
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

fn replace(path: &Path, contents: &IndexContents, spare_bytes: u64) -> io::Result<()> {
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
