//! Reads the README and the default values from the archive of a Helm chart.
//!
//! Anybody who may push can write the archive, so unpacking it has the budget of a report of the same size. Nothing is
//! written to disk, and no link is followed.

mod html;
mod readme;
#[cfg(test)]
mod tests;

use std::io::{self, Read};

use flate2::read::GzDecoder;
use tar::{Archive, Entry};

use crate::trust::scans::Cost;
use crate::values::text::BOM;
pub(crate) use readme::{Readme, ReadmeElement, ReadmePart};

/// The media type of the layer with a chart's files.
pub(crate) const ARCHIVE_TYPE: &str = "application/vnd.cncf.helm.chart.content.v1.tar+gzip";

/// How many entries of an archive are looked at.
const ENTRIES_MAX: usize = 10_000;

/// How much of a README is read, in bytes. The Markdown parser cannot be interrupted, so this limits its work.
pub(crate) const README_MAX: usize = 256 << 10;

/// How much of the values is read, in bytes.
const VALUES_MAX: usize = 256 << 10;

/// How much of an extended header is read, in bytes.
const EXTENSION_MAX: u64 = 4 << 10;

/// The files of a chart that people read.
#[derive(Debug, Default)]
pub(crate) struct HelmFiles {
    pub(crate) readme: Option<Readme>,
    pub(crate) values: Option<FileText>,
    /// Whether the archive is damaged or has used up its budget, so that it may have a file that was not found.
    pub(crate) is_incomplete: bool,
}

/// The text of a file, or its beginning.
#[derive(Debug)]
pub(crate) struct FileText {
    pub(crate) text: String,
    /// Whether the file is longer.
    pub(crate) is_cut: bool,
}

impl HelmFiles {
    /// Reads a compressed archive. Call this on a blocking thread.
    pub(crate) fn read(archive: &[u8]) -> Self {
        let mut files = Self::default();
        let allowed_bytes = Cost::allowed_for(archive.len()).steps as u64;
        let mut unpacked = GzDecoder::new(archive).take(allowed_bytes);
        let result = files.search(&mut unpacked);
        // If the budget ends between two entries, that looks like the end of the archive.
        files.is_incomplete = result.is_err() || unpacked.limit() == 0;
        files
    }

    /// The memory that the files take, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let readme_bytes = self.readme.as_ref().map_or(0, |readme| readme.bytes);
        readme_bytes + self.values.as_ref().map_or(0, |values| values.text.len())
    }

    fn search(&mut self, unpacked: impl Read) -> io::Result<()> {
        let mut archive = Archive::new(unpacked);
        // Whether the next file's real name is in an extended header. The files that we look for have short names.
        let mut is_renamed = false;
        // Unless the entries are raw, `tar` reads names of any length into memory.
        for (number, entry) in archive.entries()?.raw(true).enumerate() {
            if number == ENTRIES_MAX {
                return Err(io::Error::other("too many entries"));
            }
            let mut entry = entry?;
            let kind = entry.header().entry_type();
            if kind.is_gnu_longname() || kind.is_gnu_longlink() {
                is_renamed = true;
            } else if kind.is_pax_local_extensions() {
                is_renamed |= may_rename(&mut entry)?;
            } else {
                if kind.is_file() && !is_renamed {
                    self.add(&mut entry)?;
                }
                is_renamed = false;
            }
            if self.readme.is_some() && self.values.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Keeps a file if it is the chart's first README or its first values.
    fn add(&mut self, entry: &mut Entry<'_, impl Read>) -> io::Result<()> {
        let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        // A chart's own files are directly in its folder. Those of its subcharts are further down.
        let Some((folder, name)) = path.split_once('/') else { return Ok(()) };
        if matches!(folder, "" | "." | "..") {
            return Ok(());
        }
        if self.readme.is_none()
            && ["README.md", "README.txt", "README"].iter().any(|known| name.eq_ignore_ascii_case(known))
        {
            let file = read_text(entry, README_MAX)?;
            let mut readme = Readme::parse(&file.text);
            readme.is_cut |= file.is_cut;
            self.readme = Some(readme);
        } else if self.values.is_none() && name == "values.yaml" {
            self.values = Some(read_text(entry, VALUES_MAX)?);
        }
        Ok(())
    }
}

/// Whether an extended header may give the next entry another name.
fn may_rename(header: &mut Entry<'_, impl Read>) -> io::Result<bool> {
    if header.size() > EXTENSION_MAX {
        return Ok(true);
    }
    let mut records = Vec::new();
    header.read_to_end(&mut records)?;
    Ok(String::from_utf8_lossy(&records).contains(" path="))
}

/// Reads up to `limit` bytes of a file as text.
fn read_text(file: &mut Entry<'_, impl Read>, limit: usize) -> io::Result<FileText> {
    let size = file.size();
    let mut bytes = Vec::new();
    file.take(limit as u64).read_to_end(&mut bytes)?;
    let mut text = String::from_utf8_lossy(&bytes).trim_start_matches(BOM).replace("\r\n", "\n");
    // The replacement for an invalid byte is longer than that byte.
    let is_cut = size > bytes.len() as u64 || text.len() > limit;
    text.truncate(text.floor_char_boundary(limit));
    text.shrink_to_fit();
    Ok(FileText { text, is_cut })
}
