//! How fast the disk syncs now. A thread syncs a file of its own, so that a disk that hangs or has recovered is noticed
//! without a client.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::pulse::Pulse;

/// The name of the file, for the moment between its creation and its removal.
const FILE: &str = "raft.probe";

/// A directory of the blob store.
const BLOBS: &str = "blobs/sha256";

/// The pause between two probes.
pub(super) const PROBED_EVERY: Duration = Duration::from_secs(2);

/// How many of the last syncs count for the median.
const SAMPLES: usize = 5;

/// The last syncs of the log and of the probe.
pub(super) struct DiskProbe {
    dir: PathBuf,
    pub(super) pulse: Pulse,
    /// Newest first.
    samples: Mutex<[Duration; SAMPLES]>,
}

impl DiskProbe {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), pulse: Pulse::default(), samples: Mutex::default() }
    }

    /// Records how long a sync has taken.
    pub(super) fn observe(&self, duration: Duration) {
        let mut samples = self.samples.lock();
        samples.rotate_right(1);
        samples[0] = duration;
    }

    /// The median of the last syncs.
    pub(super) fn median(&self) -> Duration {
        let mut samples = *self.samples.lock();
        samples.sort_unstable();
        samples[SAMPLES / 2]
    }

    /// Probes the disk once, and returns how long that took. `file` stays open between the calls.
    pub(super) fn run(&self, file: &mut Option<File>) -> Duration {
        let began = Instant::now();
        self.pulse.begin();
        // No data depends on this file, and a node with a full disk must go on serving pulls.
        *file = self.sync(file.take()).inspect_err(|error| tracing::debug!(%error, "cannot probe the disk")).ok();
        // The blobs may hang while the log works. Only the time that this takes matters.
        let _ = File::open(self.dir.join(BLOBS));
        self.pulse.end();
        began.elapsed()
    }

    /// Overwrites one byte, and syncs it. Creates the file if there is none yet.
    fn sync(&self, file: Option<File>) -> io::Result<File> {
        let file = match file {
            Some(file) => file,
            None => {
                let file = File::create(self.dir.join(FILE))?;
                fs::remove_file(self.dir.join(FILE))?;
                file
            }
        };
        file.write_all_at(&[0], 0)?;
        file.sync_data()?;
        Ok(file)
    }
}
