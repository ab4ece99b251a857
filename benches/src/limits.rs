//! What the machine itself can do, to hold the registries' figures against.

use std::{
    fs::{File, OpenOptions},
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};
use comfy_table::{CellAlignment, Table, presets::ASCII_MARKDOWN};
use serde::Serialize;
use sha2::{Digest, Sha256};

use crate::{cli::LimitsArgs, process::Meter, report::median};

const MIB: usize = 1 << 20;
const SMALL: usize = 4096;
const SYNC_TIME: Duration = Duration::from_secs(2);

/// One limit.
#[derive(Debug, Serialize)]
pub(crate) struct Limit {
    /// What was measured.
    pub(crate) name: &'static str,
    /// Unit of `median`.
    pub(crate) unit: &'static str,
    /// Median over the rounds.
    pub(crate) median: f64,
    /// CPU per unit (per MiB, or per operation), milliseconds.
    pub(crate) cpu_ms: f64,
}

/// What a staged file is made safe by.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sync {
    Nothing,
    File,
    FileAndFolder,
}

/// Where the bytes sent come from.
#[derive(Clone, Copy)]
enum SentFrom {
    Memory,
    Sendfile,
    Read(usize),
}

type Measurement = fn(&LimitsArgs) -> Result<f64>;

const MEASUREMENTS: [(&str, &str, Measurement); 14] = [
    ("SHA-256 of 1 MiB pieces (sha2 crate), one core", "MiB/s", |args| sha256(args, MIB)),
    ("SHA-256 of 4 KiB pieces (sha2 crate), one core", "MiB/s", |args| sha256(args, SMALL)),
    ("write 1 MiB pieces, then fsync", "MiB/s", |args| write(args, true)),
    ("write 1 MiB pieces, no fsync (page cache)", "MiB/s", |args| write(args, false)),
    ("append 4 KiB + fdatasync, 1 thread", "1/s", |args| appends(args, 1)),
    ("append 4 KiB + fdatasync, 3 threads, own files", "1/s", |args| appends(args, 3)),
    ("stage blob of 4 KiB: write, fsync, rename, 1 thread", "1/s", |args| stage(args, 1, Sync::File)),
    ("stage blob of 4 KiB: write, fsync, rename, fsync folder, 1 thread", "1/s", |args| {
        stage(args, 1, Sync::FileAndFolder)
    }),
    ("stage blob of 4 KiB: the same, 16 threads", "1/s", |args| stage(args, 16, Sync::FileAndFolder)),
    ("stage blob of 4 KiB without any fsync, 1 thread", "1/s", |args| stage(args, 1, Sync::Nothing)),
    ("loopback TCP, write from memory (1 MiB, hot)", "MiB/s", |args| loopback(args, SentFrom::Memory)),
    ("loopback TCP, sendfile from page cache", "MiB/s", |args| loopback(args, SentFrom::Sendfile)),
    ("loopback TCP, read 64 KiB from page cache + write", "MiB/s", |args| loopback(args, SentFrom::Read(64 << 10))),
    ("loopback TCP, read 1 MiB from page cache + write", "MiB/s", |args| loopback(args, SentFrom::Read(MIB))),
];

/// Measures all limits.
pub(crate) fn measure(args: &LimitsArgs) -> Result<Vec<Limit>> {
    std::fs::create_dir_all(&args.dir)?;
    let mut limits = Vec::new();
    for (name, unit, measurement) in MEASUREMENTS {
        eprintln!("{name}");
        let mut rates = Vec::new();
        let mut costs = Vec::new();
        for _ in 0..args.rounds.max(1) {
            let meter = Meter::start(&[std::process::id() as i32])?;
            let start = Instant::now();
            let rate = measurement(args)?;
            let work = rate * start.elapsed().as_secs_f64();
            costs.push(meter.stop()?.map_or(0.0, |cost| cost.cpu_seconds * 1000.0 / work));
            rates.push(rate);
        }
        limits.push(Limit { name, unit, median: median(&rates), cpu_ms: median(&costs) });
    }
    Ok(limits)
}

/// The limits as a table.
pub(crate) fn table(limits: &[Limit]) -> String {
    let mut table = Table::new();
    table.load_style(ASCII_MARKDOWN).set_header(["limit", "unit", "median", "CPU ms per MiB or op"]);
    for limit in limits {
        let median = format!("{:.0}", limit.median);
        let cpu = format!("{:.3}", limit.cpu_ms);
        table.add_row([limit.name, limit.unit, &median, &cpu]);
    }
    (2..4)
        .filter_map(|index| table.column_mut(index).map(|column| column.set_cell_alignment(CellAlignment::Right)))
        .for_each(drop);
    table.to_string()
}

fn rate(mib: u64, start: Instant) -> f64 {
    mib as f64 / start.elapsed().as_secs_f64()
}

fn sha256(args: &LimitsArgs, piece: usize) -> Result<f64> {
    let buffer = vec![7; piece];
    let start = Instant::now();
    for _ in 0..(args.mib as usize * MIB / piece) {
        std::hint::black_box(Sha256::digest(std::hint::black_box(&buffer)));
    }
    Ok(rate(args.mib, start))
}

fn write(args: &LimitsArgs, sync: bool) -> Result<f64> {
    let path = args.dir.join("write");
    let buffer = vec![7; MIB];
    let start = Instant::now();
    let mut file = File::create(&path)?;
    for _ in 0..args.mib {
        file.write_all(&buffer)?;
    }
    if sync {
        file.sync_all()?;
    }
    let rate = rate(args.mib, start);
    std::fs::remove_file(path)?;
    Ok(rate)
}

/// Repeats `action` on each thread for a while and answers the operations per second of all.
fn on_threads(threads: usize, action: impl Fn(usize, u64) -> Result<()> + std::marker::Sync) -> Result<f64> {
    let start = Instant::now();
    let counts: Result<Vec<u64>> = thread::scope(|scope| {
        let work = |thread| {
            let mut count = 0;
            while start.elapsed() < SYNC_TIME {
                action(thread, count)?;
                count += 1;
            }
            Ok(count)
        };
        let handles: Vec<_> = (0..threads).map(|thread| scope.spawn(move || work(thread))).collect();
        handles.into_iter().map(|handle| handle.join().map_err(|_| anyhow!("a thread panicked"))?).collect()
    });
    Ok(counts?.iter().sum::<u64>() as f64 / start.elapsed().as_secs_f64())
}

fn appends(args: &LimitsArgs, threads: usize) -> Result<f64> {
    let path = |thread: usize| args.dir.join(format!("append-{thread}"));
    let files: Vec<File> = (0..threads)
        .map(|thread| OpenOptions::new().create(true).append(true).open(path(thread)))
        .collect::<Result<_, _>>()?;
    let rate = on_threads(threads, |thread, _| {
        (&files[thread]).write_all(&[7; SMALL])?;
        Ok(files[thread].sync_data()?)
    })?;
    (0..threads).try_for_each(|thread| std::fs::remove_file(path(thread)))?;
    Ok(rate)
}

fn stage(args: &LimitsArgs, threads: usize, sync: Sync) -> Result<f64> {
    let folder = args.dir.join("stage");
    std::fs::create_dir_all(&folder)?;
    let rate = on_threads(threads, |thread, index| stage_one(&folder, thread, index, sync))?;
    std::fs::remove_dir_all(folder)?;
    Ok(rate)
}

fn stage_one(folder: &Path, thread: usize, index: u64, sync: Sync) -> Result<()> {
    let staged = folder.join(format!("staged-{thread}"));
    let mut file = File::create(&staged)?;
    file.write_all(&[7; SMALL])?;
    if sync != Sync::Nothing {
        file.sync_all()?;
    }
    std::fs::rename(&staged, folder.join(format!("{thread}-{index}")))?;
    if sync == Sync::FileAndFolder {
        File::open(folder)?.sync_all()?;
    }
    Ok(())
}

fn loopback(args: &LimitsArgs, source: SentFrom) -> Result<f64> {
    let path = args.dir.join("served");
    let mut file = File::create_new(&path)?;
    let buffer = vec![7; MIB];
    for _ in 0..args.mib {
        file.write_all(&buffer)?;
    }
    // Written out first, or the disk would be busy with it while the clock runs.
    file.sync_all()?;
    let file = File::open(&path)?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut receiver = TcpStream::connect(listener.local_addr()?)?;
    let (sender, _) = listener.accept()?;
    let total = args.mib as usize * MIB;
    let start = Instant::now();
    let rate = thread::scope(|scope| {
        let sending = scope.spawn(|| send(sender, &file, &buffer, total, source));
        let mut space = vec![0; 256 << 10];
        let mut received = 0;
        while received < total {
            match receiver.read(&mut space)? {
                0 => return Err(anyhow!("the connection ended early")),
                count => received += count,
            }
        }
        let rate = rate(args.mib, start);
        sending.join().map_err(|_| anyhow!("the sender panicked"))??;
        Ok(rate)
    });
    std::fs::remove_file(path)?;
    rate
}

fn send(mut sender: TcpStream, mut file: &File, memory: &[u8], total: usize, source: SentFrom) -> Result<()> {
    let mut space = match source {
        SentFrom::Read(size) => vec![0; size],
        _ => Vec::new(),
    };
    let mut sent = 0;
    while sent < total {
        sent += match source {
            SentFrom::Sendfile => rustix::fs::sendfile(&sender, file, None, total - sent)?,
            SentFrom::Memory => {
                sender.write_all(memory)?;
                memory.len()
            }
            SentFrom::Read(_) => {
                let count = file.read(&mut space)?;
                sender.write_all(&space[..count])?;
                count
            }
        };
    }
    Ok(())
}
