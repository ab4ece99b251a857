//! Unpacks a layer for the few questions that Trivy's report leaves open.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read};
use std::path::{Path, PathBuf};

use flate2::bufread::MultiGzDecoder;
use flotilla_storage::Digest;

/// The files by which distributions name themselves or list their packages.
const DISTRIBUTION_FILES: [&str; 4] = ["etc/os-release", "usr/lib/os-release", "var/lib/pacman/local", "nix/store"];

/// How much of a layer is unpacked, in bytes.
const UNPACKED_MAX: u64 = 32 << 30;

/// The largest layer that is compared with another one, in bytes.
const COMPARED_MAX: u64 = 16 << 20;

/// A layer on the disk. Its methods block.
pub(super) struct LayerFile {
    pub(super) digest: Digest,
    pub(super) path: PathBuf,
}

impl LayerFile {
    /// Whether it has the files of any distribution.
    pub(super) fn has_distribution(&self) -> io::Result<bool> {
        for entry in tar::Archive::new(self.unpacked()?).entries()?.raw(true) {
            let name = String::from_utf8_lossy(&entry?.path_bytes()).into_owned();
            if DISTRIBUTION_FILES.iter().any(|mark| Path::new(name.trim_start_matches(['.', '/'])).starts_with(mark)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether both are known to be the same once they are unpacked.
    pub(super) fn has_content_of(&self, other: &Self) -> bool {
        let content = |layer: &Self| {
            let mut content = Vec::new();
            layer.unpacked().ok()?.take(COMPARED_MAX).read_to_end(&mut content).ok()?;
            ((content.len() as u64) < COMPARED_MAX).then_some(content)
        };
        self.digest == other.digest || content(self).is_some_and(|own| Some(own) == content(other))
    }

    /// Like Trivy and the runtimes, this goes by the first bytes, and not by the media type.
    fn unpacked(&self) -> io::Result<impl Read> {
        let mut file = BufReader::new(File::open(&self.path)?);
        let content: Box<dyn Read> = match file.fill_buf()? {
            [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(file)),
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Box::new(zstd::Decoder::with_buffer(file)?),
            _ => Box::new(file),
        };
        Ok(content.take(UNPACKED_MAX))
    }
}
