//! Archives of a few text files, for layers and charts.

use std::io::Write as _;

use anyhow::Context as _;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;

/// A tar archive of these paths and texts. The same files always give the same bytes.
pub(super) fn tar(files: &[(&str, &str)]) -> anyhow::Result<Bytes> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, text) in files {
        let mut header = tar::Header::new_ustar();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, path, text.as_bytes()).context("cannot build an archive")?;
    }
    Ok(archive.into_inner().context("cannot build an archive")?.into())
}

pub(super) fn gzip(bytes: &[u8]) -> anyhow::Result<Bytes> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(bytes).context("cannot compress an archive")?;
    Ok(encoder.finish().context("cannot compress an archive")?.into())
}
