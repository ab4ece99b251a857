//! The log of a node. Each line that is written for a request has its id, and panics are logged like errors.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt;
use std::io::{self, IsTerminal as _, Write};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Context as _;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};

use crate::process::config::{Config, LogFormat};
use crate::process::request_id;
use crate::values::escape;

/// Hides log lines that need no action: openraft logs every heartbeat that a stopped node misses and every call that
/// arrives while this one stops, and actix its threads and every client that tries TLS first. kube logs every request
/// that fails, which its caller reports with the cause. A filter that names these targets shows them anyway.
/// `info,flotilla::requests=info` logs every request.
const QUIET: &str = "openraft=error,openraft::raft::raft_inner=off,kube_client::client::builder=off,\
                     actix_server=warn,actix_http::h1::dispatcher=off,flotilla::requests=off";

static PANICS: AtomicU64 = AtomicU64::new(0);

/// Starts the log on standard error.
///
/// # Errors
/// The filter is invalid, or the log was already started.
pub(crate) fn start(config: &Config) -> anyhow::Result<()> {
    let filter = EnvFilter::try_new(format!("{QUIET},{}", config.log_level)).context("log_level")?;
    let format = config.log_format;
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(move || LogWriter(format, io::stderr()))
        .with_ansi(io::stderr().is_terminal());
    let started = match format {
        LogFormat::Text => log.fmt_fields(EscapedFields).try_init(),
        LogFormat::Json => log.json().try_init(),
    };
    started.map_err(|error| anyhow::anyhow!("cannot start the log: {error}"))?;
    std::panic::set_hook(Box::new(|panic| {
        PANICS.fetch_add(1, Ordering::Relaxed);
        let location = panic.location().map(tracing::field::display);
        let backtrace = Some(Backtrace::capture()).filter(|trace| trace.status() == BacktraceStatus::Captured);
        let backtrace = backtrace.map(tracing::field::display);
        tracing::error!(reason = panic.payload_as_str(), location, backtrace, "panicked; please report this bug");
    }));
    Ok(())
}

/// How often this process has panicked.
pub(crate) fn panics() -> u64 {
    PANICS.load(Ordering::Relaxed)
}

/// Escapes the message and the fields of a line of text. The rest of the line may have colours, which must stay.
struct EscapedFields;

impl<'a> FormatFields<'a> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut out: Writer<'a>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        out.write_str(&escape::line(&text))
    }
}

/// Adds the id of the current request to a line, which arrives in one piece. A span could do that too, but it would cost
/// every request some time, and not only the few that log something. Also escapes what JSON leaves as it is.
struct LogWriter<W>(LogFormat, W);

impl<W: Write> Write for LogWriter<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // Ids have no characters that need an escape.
        let with_id = request_id::current().and_then(|id| match self.0 {
            LogFormat::Text => Some([line.strip_suffix(b"\n")?, format!(" request_id={id}\n").as_bytes()].concat()),
            LogFormat::Json => {
                Some([line.strip_suffix(b"}\n")?, format!(",\"request_id\":\"{id}\"}}\n").as_bytes()].concat())
            }
        });
        let whole = with_id.as_deref().unwrap_or(line);
        match self.0 {
            LogFormat::Text => self.1.write_all(whole)?,
            LogFormat::Json => self.1.write_all(escape::lines(&String::from_utf8_lossy(whole)).as_bytes())?,
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.1.flush()
    }
}

#[cfg(test)]
mod tests {
    use actix_web::http::header::HeaderValue;

    use super::*;
    use crate::process::blocking::blocking;

    fn written(format: LogFormat, line: &str) -> String {
        let mut log = LogWriter(format, Vec::new());
        log.write_all(line.as_bytes()).unwrap();
        String::from_utf8(log.1).unwrap()
    }

    #[test]
    fn foreign_text_is_escaped_in_both_formats() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "a\r\nb\u{202e}";
        let log = tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).fmt_fields(EscapedFields).finish();
        tracing::subscriber::with_default(log, || tracing::warn!(reason = %text, "said {text}"));
        let logged = std::fs::read_to_string(file.path()).unwrap();
        assert!(logged.ends_with("said a\\r\\nb\\u202e reason=a\\r\\nb\\u202e\n"), "{logged}");
        assert_eq!(written(LogFormat::Json, "{\"a\":\"\u{9b}\u{202e}\"}\n"), "{\"a\":\"\\u009b\\u202e\"}\n");
    }

    #[tokio::test]
    async fn lines_have_the_id_of_their_request_also_in_other_threads_and_tasks() {
        assert_eq!(written(LogFormat::Text, "full\n"), "full\n");
        let (text, json) = request_id::with(HeaderValue::from_static("r-1"), async {
            let text = blocking(|| written(LogFormat::Text, "full\n")).await.unwrap();
            let json = tokio::spawn(request_id::keep(async { written(LogFormat::Json, "{\"level\":\"WARN\"}\n") }));
            (text, json.await.unwrap())
        })
        .await;
        assert_eq!(text, "full request_id=r-1\n");
        assert_eq!(json, "{\"level\":\"WARN\",\"request_id\":\"r-1\"}\n");
    }
}
