//! `node-setup --watch`: repeats the setup until SIGTERM, and undoes it if Flotilla was uninstalled.

use std::future::pending;
use std::time::Duration;

use reqwest::Url;
use tokio::runtime::Handle;
use tokio::signal::unix::Signal;
use tokio::time::sleep;

use super::effect::Effect;
use super::installer::Installer;
use super::{NodeSetup, status};
use crate::kubernetes::mirrors::{MirrorObjects, MirrorWatch, Seen};
use crate::terminal::output::{say, say_lines};

/// How often to look for changes on the machine.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// How much later than this pod the Services may be deleted. helm deletes them first, but other tools do not.
const DELETED_WITHIN: Duration = Duration::from_secs(10);

impl NodeSetup {
    /// Runs on the main thread, which may block. The watches and signals are served by the workers of the `runtime`.
    pub(super) fn follow(
        &self,
        runtime: &Handle,
        mut terminate: Signal,
        installer: &mut Installer<'_>,
    ) -> anyhow::Result<()> {
        // The file outlives a container that restarts.
        self.record(Some("node-setup is starting"))?;
        let hosts = self.mirrors.iter().filter_map(Url::host_str);
        let watch =
            self.kubernetes_release.as_ref().map(|release| runtime.block_on(MirrorWatch::start(release, hosts)));
        let mut watch = watch.transpose()?;
        let mut effect = Effect::of_watch();
        let mut told = String::new();
        loop {
            let provider = if self.credentials_for.is_empty() {
                installer.remove()
            } else {
                installer.install(&self.credentials_for)
            };
            let objects = watch.as_mut().map(MirrorWatch::objects).unwrap_or_default();
            let containerd =
                self.set_up(runtime, &objects, &mut effect, installer).map_err(|error| format!("{error:#}"));
            self.record(containerd.as_ref().err().map(String::as_str))?;
            let lines = [
                containerd.unwrap_or_else(|problem| format!("{}{problem}", status::NOT_READY)),
                provider.unwrap_or_else(|error| format!("{error:#}; retrying")),
                unanswered(&objects).unwrap_or_default(),
            ];
            let now = lines.into_iter().filter(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
            if now != told {
                say_lines(&now);
                told = now;
            }
            if runtime.block_on(is_stopped(&mut terminate, watch.as_mut())) {
                break;
            }
        }
        // An update and a shutdown stop this process, too. The machine needs the files in the meantime and at its next boot.
        if watch.is_some_and(|mut watch| runtime.block_on(watch.is_uninstalled(DELETED_WITHIN))) {
            return self.undo(installer, |_| true);
        }
        say("stopping; the files stay on this worker node");
        Ok(())
    }

    fn record(&self, problem: Option<&str>) -> anyhow::Result<()> {
        self.status_file.as_ref().map_or(Ok(()), |file| status::write(file, problem))
    }
}

/// Waits for SIGTERM, or until the next pass is due.
async fn is_stopped(terminate: &mut Signal, watch: Option<&mut MirrorWatch>) -> bool {
    let changed = async {
        match watch {
            Some(watch) => watch.changed().await,
            None => pending().await,
        }
    };
    tokio::select! {
        biased;
        _ = terminate.recv() => true,
        () = changed => false,
        () = sleep(LOOK_EVERY) => false,
    }
}

fn unanswered(objects: &MirrorObjects) -> Option<String> {
    objects.services.iter().find_map(|(name, seen)| match seen {
        Seen::Unknown(reason) => Some(format!(
            "cannot watch the Service {name}, so `helm uninstall` will leave the files on this worker node: {reason}"
        )),
        _ => None,
    })
}
