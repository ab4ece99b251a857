//! Times imports, restores, backups and the export of the audit log, each at a usual size and at ten times that. Every
//! registry is one node with logins, and is 20 ms away from the command.

mod backups;
mod copies;
mod link;
mod shapes;
mod site;
mod timing;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum};
use comfy_table::{Table, presets};

use timing::Timing;

/// How many times as large the second size of a job is.
const GROWTH: usize = 10;

/// How many times as fast as its size the cost of a job may grow.
const STEEPNESS_MAX: f64 = 2.0;

/// Shorter times are mostly chance, so they count as this.
const TIME_MIN: Duration = Duration::from_millis(100);

const MIB: f64 = (1 << 20) as f64;

/// Options of `jobs`.
#[derive(Debug, Args)]
pub(crate) struct JobsArgs {
    /// The jobs, comma-separated. Default: all
    #[arg(long, value_delimiter = ',')]
    job: Vec<Job>,
    /// The sizes, comma-separated, in the unit of each job. Default: its usual size and ten times that
    #[arg(long, value_delimiter = ',', requires = "job")]
    size: Vec<usize>,
    /// Leave out crane, regsync, skopeo and OpenSSL
    #[arg(long)]
    alone: bool,
    /// Exit with 1 if the time or the CPU time of a job grows more than twice as fast as its size
    #[arg(long)]
    check: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Job {
    /// Import 100 images that share their bases from another registry
    Migration,
    /// Restore the same images from a backup
    Restore,
    /// Import one image with 10 layers
    Layers,
    /// Import one image with 8 platforms
    Platforms,
    /// Verify an archive of 128 MiB
    Verify,
    /// Back up 10,000 tags with --keep, after one new image
    Nightly,
    /// Export 10,000 records of the audit log as CSV
    Audit,
}

/// What a tool has needed for a job.
struct Row {
    tool: &'static str,
    timing: Timing,
    note: String,
}

impl Job {
    fn usual_size(self) -> usize {
        match self {
            Self::Migration | Self::Restore => 100,
            Self::Layers => 10,
            Self::Platforms => 8,
            Self::Verify => 128,
            Self::Nightly | Self::Audit => 10_000,
        }
    }

    /// Flotilla's row comes first.
    async fn run(self, size: usize, with_others: bool) -> Result<Vec<Row>> {
        match self {
            Self::Migration => copies::migrate(&shapes::builds(size), with_others).await,
            Self::Layers => copies::migrate(&shapes::layers(size), with_others).await,
            Self::Platforms => copies::migrate(&shapes::platforms(size), with_others).await,
            Self::Restore => copies::restore(&shapes::builds(size)).await,
            Self::Verify => backups::verify(size, with_others).await,
            Self::Nightly => backups::nightly(size).await,
            Self::Audit => backups::audit(size).await,
        }
    }
}

/// Runs the jobs, and prints a table.
pub(crate) async fn run(args: JobsArgs) -> Result<ExitCode> {
    let jobs = if args.job.is_empty() { Job::value_variants() } else { &args.job };
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(["job", "size", "tool", "seconds", "CPU s", "turns", "requests", "peak MiB", "note"]);
    let mut growths = Vec::new();
    let mut is_too_steep = false;
    for job in jobs {
        let name = format!("{job:?}").to_lowercase();
        let sizes =
            if args.size.is_empty() { vec![job.usual_size(), GROWTH * job.usual_size()] } else { args.size.clone() };
        let mut ours = Vec::new();
        for size in sizes {
            eprintln!("{name}: {size}");
            let rows = job.run(size, !args.alone).await?;
            table.add_rows(rows.iter().map(|row| cells(&name, size, row)));
            ours.extend(rows.first().map(|row| (size, row.timing)));
        }
        if let [(small_size, small), .., (large_size, large)] = ours.as_slice() {
            let size = *large_size as f64 / *small_size as f64;
            let time = growth(small.time, large.time);
            let cpu = growth(small.cpu, large.cpu);
            let is_steep = time.max(cpu) > STEEPNESS_MAX * size;
            let verdict = if is_steep { ": too much" } else { "" };
            growths.push(format!("{name}: size ×{size:.0}, time ×{time:.1}, CPU time ×{cpu:.1}{verdict}"));
            is_too_steep |= is_steep;
        }
    }
    println!("{table}\n\n{}", growths.join("\n"));
    Ok(if args.check && is_too_steep { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn growth(small: Duration, large: Duration) -> f64 {
    large.max(TIME_MIN).div_duration_f64(small.max(TIME_MIN))
}

fn cells(job: &str, size: usize, Row { tool, timing, note }: &Row) -> Vec<String> {
    let more = if timing.was_stopped { ">" } else { "" };
    vec![
        job.to_owned(),
        size.to_string(),
        (*tool).to_owned(),
        format!("{more}{:.2}", timing.time.as_secs_f64()),
        format!("{more}{:.2}", timing.cpu.as_secs_f64()),
        format!("{more}{}", timing.traffic.turns),
        format!("{more}{}", timing.traffic.requests),
        format!("{:.0}", timing.peak_bytes as f64 / MIB),
        note.clone(),
    ]
}
