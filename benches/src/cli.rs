//! Command line: every option, its unit and its default.

use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use registry_client::Way;

/// Measures OCI registries from outside, side by side, and the machine that they run on.
#[derive(Debug, Parser)]
#[command(version, about)]
pub(crate) struct Cli {
    /// What to measure.
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Measure two registries in turns (A B A B …) and print the ratios A/B.
    Compare(CompareArgs),
    /// Measure one registry.
    Run(RunArgs),
    /// Measure what the machine itself can do: hashing, disk, loopback, sendfile.
    Limits(LimitsArgs),
    /// Measure what lists, referrers, garbage collection and watchers cost as Flotilla grows.
    #[command(subcommand)]
    Scale(crate::scale::Growth),
    /// Time imports, restores, backups and the export of the audit log, beside other tools.
    Jobs(crate::jobs::JobsArgs),
    /// List the workloads.
    List,
}

/// Options of `compare`.
#[derive(Debug, Args)]
pub(crate) struct CompareArgs {
    /// Base URLs of registry A, comma-separated; requests rotate over them.
    #[arg(long, value_delimiter = ',', required = true)]
    pub(crate) a: Vec<reqwest::Url>,
    /// Base URLs of registry B, comma-separated; requests rotate over them.
    #[arg(long, value_delimiter = ',', required = true)]
    pub(crate) b: Vec<reqwest::Url>,
    /// Server processes of A, whose CPU time, memory and writes are counted.
    #[arg(long, value_delimiter = ',')]
    pub(crate) pid_a: Vec<i32>,
    /// Server processes of B.
    #[arg(long, value_delimiter = ',')]
    pub(crate) pid_b: Vec<i32>,
    /// Credentials for A, `user:password`.
    #[arg(long, env = "REGISTRY_BENCH_USER_A", hide_env_values = true)]
    pub(crate) user_a: Option<String>,
    /// Credentials for B, `user:password`.
    #[arg(long, env = "REGISTRY_BENCH_USER_B", hide_env_values = true)]
    pub(crate) user_b: Option<String>,
    /// How the work is done.
    #[command(flatten)]
    pub(crate) plan: PlanArgs,
}

/// Options of `run`.
#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// Base URLs of the registry, comma-separated; requests rotate over them.
    #[arg(long, value_delimiter = ',', required = true)]
    pub(crate) target: Vec<reqwest::Url>,
    /// Server processes, whose CPU time, memory and writes are counted.
    #[arg(long, value_delimiter = ',')]
    pub(crate) pid: Vec<i32>,
    /// Credentials, `user:password`.
    #[arg(long, env = "REGISTRY_BENCH_USER", hide_env_values = true)]
    pub(crate) user: Option<String>,
    /// How the work is done.
    #[command(flatten)]
    pub(crate) plan: PlanArgs,
}

/// Options shared by `run` and `compare`.
#[derive(Debug, Clone, Args)]
pub(crate) struct PlanArgs {
    /// Workloads to run, comma-separated; `all` runs each.
    #[arg(long, value_delimiter = ',', required = true)]
    pub(crate) workload: Vec<Name>,
    /// Timed rounds per case and registry.
    #[arg(long, default_value_t = 5)]
    pub(crate) rounds: u32,
    /// Untimed rounds before them.
    #[arg(long, default_value_t = 1)]
    pub(crate) warmup: u32,
    /// At most this many operations a round (default: set by each workload).
    #[arg(long)]
    pub(crate) count: Option<u64>,
    /// At most this many seconds a round.
    #[arg(long, default_value = "20", value_parser = seconds)]
    pub(crate) duration: Duration,
    /// Concurrent clients, comma-separated (default: set by each workload).
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub(crate) concurrency: Vec<u16>,
    /// Size of the large layer, MiB.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    pub(crate) large_mib: u64,
    /// Size of one PATCH of a chunked upload, MiB.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    pub(crate) chunk_mib: u64,
    /// Tags in the repository that the tags workload lists.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(200..=10_000_000))]
    pub(crate) tags: u64,
    /// How small blobs are uploaded.
    #[arg(long, value_enum, default_value_t = UploadStyle::PostPut)]
    pub(crate) upload: UploadStyle,
    /// What the next base URL is taken for.
    #[arg(long, value_enum, default_value_t = Rotate::Operation)]
    pub(crate) rotate: Rotate,
    /// Where pulled bytes are hashed.
    #[arg(long, value_enum, default_value_t = Verify::Outside)]
    pub(crate) verify: Verify,
    /// Threads of the client.
    #[arg(long, default_value_t = 2)]
    pub(crate) client_threads: usize,
    /// Accept any TLS certificate.
    #[arg(long)]
    pub(crate) insecure: bool,
    /// Exit 0 although requests failed (they are still counted). Wrong content always ends the run.
    #[arg(long)]
    pub(crate) tolerate_errors: bool,
    /// Write all samples as JSON to this file (`-`: standard output, instead of the table).
    #[arg(long)]
    pub(crate) json: Option<std::path::PathBuf>,
}

/// The workloads by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Name {
    /// Many small images: config, three layers of 4 KiB, manifest.
    PushSmall,
    /// One large layer, in one PUT and in PATCH chunks.
    PushLarge,
    /// Small images by tag, with all their blobs.
    PullSmall,
    /// One large layer, by one client and by many.
    PullLarge,
    /// Manifests by tag, by digest, and HEAD.
    ManifestGet,
    /// The tag list of a large repository: all pages, the first one, the last one.
    Tags,
    /// Nine pulls of small images to one push.
    Mixed,
    /// Tags moved to new manifests: the rate of metadata writes.
    TagMove,
    /// HEAD of blobs that do not exist.
    ColdBlob,
    /// All of the above.
    All,
}

/// How a small blob is uploaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum UploadStyle {
    /// POST, then one PUT with the content, as containerd does.
    PostPut,
    /// POST, one PATCH with the content, then an empty PUT, as docker and podman do.
    PostPatchPut,
}

impl UploadStyle {
    pub(crate) fn way(self) -> Way {
        match self {
            Self::PostPut => Way::Put,
            Self::PostPatchPut => Way::Patch,
        }
    }
}

/// What the next base URL is taken for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Rotate {
    /// One operation (the push or pull of one image) stays with one node.
    Operation,
    /// Every request goes to the next node, as behind a balancer without affinity.
    Request,
}

/// Where pulled bytes are hashed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Verify {
    /// Before each round one untimed pull of each object from each URL is hashed; the timed pulls check
    /// length and `Docker-Content-Digest`.
    Outside,
    /// Every pulled byte is hashed on the measured path as well.
    Inline,
}

/// Options of `limits`.
#[derive(Debug, Args)]
pub(crate) struct LimitsArgs {
    /// Folder on the disk to measure.
    #[arg(long)]
    pub(crate) dir: std::path::PathBuf,
    /// Bytes moved by each measurement, MiB.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u64).range(64..=65_536))]
    pub(crate) mib: u64,
    /// Times each measurement is repeated; the median is printed.
    #[arg(long, default_value_t = 3)]
    pub(crate) rounds: u32,
    /// Write the figures as JSON to this file.
    #[arg(long)]
    pub(crate) json: Option<std::path::PathBuf>,
}

fn seconds(text: &str) -> Result<Duration, String> {
    let value: f64 = text.parse().map_err(|_| "a number of seconds is needed".to_owned())?;
    Duration::try_from_secs_f64(value).map_err(|error| error.to_string())
}
