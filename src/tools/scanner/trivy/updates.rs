//! Keeps Trivy's databases up to date, so that no scan has to download anything.

use std::time::Duration;

use super::database::{DatabaseKind, OlderDatabase, TrivyDatabase};
use super::{ServeTrivy, WorkFolder};
use crate::process::blocking::blocking;
use crate::terminal::output::{complain, progress};

/// How often a database is looked at, how long its download may take, and the pause after one.
const LOOK_EVERY: Duration = Duration::from_secs(60);
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(3 * 60 * 60);
const DOWNLOAD_PAUSE: Duration = Duration::from_secs(60 * 60);

/// Whether the administrator provides a database.
pub(super) fn is_provided(kind: DatabaseKind) -> bool {
    let is_set = |name: &str| std::env::var(name).is_ok_and(|value| matches!(&*value.to_lowercase(), "true" | "1"));
    is_set("TRIVY_SKIP_DB_UPDATE") || (kind == DatabaseKind::Java && is_set("TRIVY_SKIP_JAVA_DB_UPDATE"))
}

impl ServeTrivy {
    /// Downloads a database whenever it is due.
    pub(super) async fn keep(&self, kind: DatabaseKind) {
        if is_provided(kind) {
            return;
        }
        loop {
            let mut pause = LOOK_EVERY;
            if TrivyDatabase::read(&self.cache_dir, kind).is_ok_and(|database| !database.is_due()) {
                self.download_errors.borrow_mut().remove(&kind);
            } else if let Err(error) = self.download(kind).await {
                let text = format!("cannot download Trivy's {kind}: {error:#}");
                complain(&text);
                self.download_errors.borrow_mut().insert(kind, text);
                if error.is::<OlderDatabase>() {
                    pause = DOWNLOAD_PAUSE;
                }
            } else {
                progress(format_args!("Downloaded Trivy's {kind}."));
                self.download_errors.borrow_mut().remove(&kind);
                pause = DOWNLOAD_PAUSE;
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Downloads a database beside the one in use, so that scans continue.
    async fn download(&self, kind: DatabaseKind) -> anyhow::Result<()> {
        let folder = WorkFolder::create(&self.work_dir())?;
        let options = ["--quiet", kind.download_option()];
        tokio::time::timeout(DOWNLOAD_TIMEOUT, self.run_trivy(&folder.0, &options)).await???;
        let downloaded = folder.0.clone();
        let cache_dir = self.cache_dir.clone();
        blocking(move || TrivyDatabase::install(&downloaded, &cache_dir, kind)).await?
    }
}
