//! Child processes that end with the process that started them, and the signals sent to them.
//!
//! The only unsafe code of this crate: `prctl` in the forked child, `kill`, `atexit`.
#![allow(unsafe_code)]

use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus};
use std::sync::OnceLock;
use std::sync::mpsc::{self, Sender};
use std::thread;

use anyhow::Context as _;

/// What may be done to a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// `kill -9`: no chance to say goodbye.
    Kill,
    /// A request to end in order.
    Terminate,
    /// Stands still, with its sockets open.
    Stop,
    /// Goes on after [`Signal::Stop`].
    Continue,
}

impl Signal {
    fn number(self) -> libc::c_int {
        match self {
            Self::Kill => libc::SIGKILL,
            Self::Terminate => libc::SIGTERM,
            Self::Stop => libc::SIGSTOP,
            Self::Continue => libc::SIGCONT,
        }
    }
}

type Order = (Command, Sender<io::Result<Child>>);

/// Starts a command that the kernel kills when this process ends, however it ends.
///
/// The kernel ties that promise to the *thread* that forked, and the threads of test harnesses and
/// runtimes come and go. So one thread, which lives as long as the process, does all the forking.
pub fn spawn(command: Command) -> io::Result<Child> {
    static FORKER: OnceLock<Sender<Order>> = OnceLock::new();
    let forker = FORKER.get_or_init(|| {
        let (orders, inbox) = mpsc::channel::<Order>();
        thread::spawn(move || {
            for (command, answer) in inbox {
                // Whoever asked waits for the answer; if it is gone, the child dies with us.
                let _ = answer.send(spawn_here(command));
            }
        });
        orders
    });
    let (answer, answered) = mpsc::channel();
    forker.send((command, answer)).expect("the forking thread lives as long as its sender, a static");
    answered.recv().expect("the forking thread answers every order")
}

fn spawn_here(mut command: Command) -> io::Result<Child> {
    // SAFETY: between fork and exec the closure makes one system call, which is async-signal-safe.
    unsafe {
        command.pre_exec(|| {
            if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) == 0 {
                Ok(())
            } else {
                Err(io::Error::last_os_error())
            }
        });
    }
    command.spawn()
}

/// Sends the signal to a child that has not been waited for, so its id cannot be another's by now.
pub fn send(child: &mut Child, signal: Signal) -> io::Result<()> {
    if child.try_wait()?.is_some() {
        return Ok(());
    }
    let pid = libc::pid_t::try_from(child.id()).expect("a pid fits its own type");
    // SAFETY: plain system call; the pid is that of our own child, not yet reaped.
    if unsafe { libc::kill(pid, signal.number()) } == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// A child that is killed when this is dropped.
#[derive(Debug)]
pub struct Process(Child);

impl Process {
    /// Starts it, as [`spawn`] does.
    pub fn start(command: Command) -> io::Result<Self> {
        spawn(command).map(Self)
    }

    /// Its process id.
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// Its exit status, once it has ended.
    pub fn ended(&mut self) -> io::Result<Option<ExitStatus>> {
        self.0.try_wait()
    }

    /// Sends the signal.
    pub fn send(&mut self, signal: Signal) -> io::Result<()> {
        send(&mut self.0, signal)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.send(Signal::Kill);
        let _ = self.0.wait();
    }
}

/// The most memory that a process has used.
pub fn peak_rss_bytes(pid: u32) -> anyhow::Result<u64> {
    let path = format!("/proc/{pid}/status");
    let text = fs::read_to_string(&path).with_context(|| path.clone())?;
    let kib = text
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .and_then(|value| value.split_whitespace().next()?.parse::<u64>().ok())
        .with_context(|| format!("no VmHWM in {path}"))?;
    Ok(kib * 1024)
}

/// What a process has read since it began, from the disk or from the page cache.
#[derive(Debug, Clone, Copy)]
pub struct ProcessReads {
    /// The number of system calls.
    pub calls: u64,
    /// The bytes that they have returned.
    pub bytes: u64,
}

/// Counts the reads of a process.
pub fn reads(pid: u32) -> anyhow::Result<ProcessReads> {
    let path = format!("/proc/{pid}/io");
    let text = fs::read_to_string(&path).with_context(|| path.clone())?;
    let field = |name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
        value.with_context(|| format!("no {name} in {path}"))
    };
    Ok(ProcessReads { calls: field("syscr:")?, bytes: field("rchar:")? })
}

/// Calls `action` when this process exits by `exit` or by the return of `main`.
pub fn at_exit(action: extern "C" fn()) {
    // SAFETY: a plain function pointer without captured state; failure means "never called".
    let refused = unsafe { libc::atexit(action) };
    assert_eq!(refused, 0, "atexit keeps at least 32 actions");
}
