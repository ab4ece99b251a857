//! `flotilla serve`: runs one node until SIGTERM.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;

use crate::process::config::Flags;
use crate::process::log;
use crate::server::lifecycle;
use crate::terminal::input;

/// How long a node that has stopped waits for its threads. One that looks up a name may hang for a minute if DNS is down.
const THREADS_END_WITHIN: Duration = Duration::from_secs(2);

/// Run a node until SIGTERM or Ctrl-C.
///
/// Exit status: 0 after SIGTERM or Ctrl-C, 1 on failure, 2 if the configuration is invalid.
///
/// Example: `flotilla serve --config /etc/flotilla/flotilla.toml`
#[derive(Debug, clap::Args)]
pub(super) struct Serve {
    #[command(flatten)]
    settings: Flags,
}

impl Serve {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let config = match input::load(&self.settings) {
            Ok(loaded) => loaded.config,
            Err(exit) => return Ok(exit),
        };
        log::start(&config)?;
        // With only one thread, a slow task would delay the heartbeats.
        let threads = std::thread::available_parallelism().map_or(2, |cores| cores.get().max(2));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(threads)
            .enable_all()
            .build()
            .context("cannot start the runtime")?;
        let ended = runtime.block_on(lifecycle::run(config));
        runtime.shutdown_timeout(THREADS_END_WITHIN);
        if let Err(error) = ended {
            // Written to the log, so that the reason is also there in JSON format.
            tracing::error!("node stopped: {error:#}");
            return Ok(ExitCode::FAILURE);
        }
        Ok(ExitCode::SUCCESS)
    }
}
