//! A proxy on loopback that makes a registry seem far away, and counts what passes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use chaos_tests::ports;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// What the proxy adds to each round trip, also to that of a new connection.
const ROUND_TRIP: Duration = Duration::from_millis(20);

/// The most that is read at a time, in bytes, and how many such pieces may be on their way in one direction.
const PIECE_BYTES: usize = 256 << 10;
const PIECES_MAX: usize = 64;

const METHODS: [&str; 6] = ["GET /", "HEAD /", "POST /", "PUT /", "PATCH /", "DELETE /"];

/// What has passed through some links.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Traffic {
    pub(super) requests: u64,
    /// The longest chain of requests of which each was sent after the response to the one before.
    pub(super) turns: u64,
    /// From clients to registries, with headers.
    pub(super) sent_bytes: u64,
}

/// The links of one measurement. Dropping it closes them.
#[derive(Default)]
pub(super) struct Links {
    counters: Arc<Counters>,
    listeners: JoinSet<()>,
}

#[derive(Default)]
struct Counters {
    requests: AtomicU64,
    turns: AtomicU64,
    sent_bytes: AtomicU64,
}

impl Links {
    /// Opens a link to the server with this URL. Returns its own address and port.
    pub(super) async fn open(&mut self, url: &str) -> Result<String> {
        let listener = TcpListener::bind(("127.0.0.1", ports::free(1)?[0])).await?;
        let host = listener.local_addr()?.to_string();
        let server = url.trim_start_matches("http://").to_owned();
        let counters = self.counters.clone();
        self.listeners.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(connect(client, server.clone(), counters.clone()));
            }
        });
        Ok(host)
    }

    pub(super) fn traffic(&self) -> Traffic {
        Traffic {
            requests: self.counters.requests.load(Ordering::Relaxed),
            turns: self.counters.turns.load(Ordering::Relaxed),
            sent_bytes: self.counters.sent_bytes.load(Ordering::Relaxed),
        }
    }
}

async fn connect(client: TcpStream, server: String, counters: Arc<Counters>) -> Result<()> {
    sleep(ROUND_TRIP).await;
    let server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    let turn = AtomicU64::new(0);
    let note_request = |piece: &[u8]| {
        counters.sent_bytes.fetch_add(piece.len() as u64, Ordering::Relaxed);
        if METHODS.iter().any(|method| piece.starts_with(method.as_bytes())) {
            counters.requests.fetch_add(1, Ordering::Relaxed);
            turn.store(counters.turns.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        }
    };
    let note_response = || {
        counters.turns.fetch_max(turn.load(Ordering::Relaxed), Ordering::Relaxed);
    };
    let requests = relay(from_client, to_server, note_request, || {});
    let responses = relay(from_server, to_client, |_| {}, note_response);
    tokio::try_join!(requests, responses).map(drop)
}

/// Passes on each piece half a round trip after it has arrived.
async fn relay(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    on_arrival: impl Fn(&[u8]),
    on_delivery: impl Fn(),
) -> Result<()> {
    let (sender, mut receiver) = mpsc::channel(PIECES_MAX);
    let receiving = async move {
        let mut buffer = vec![0; PIECE_BYTES];
        while let length @ 1.. = from.read(&mut buffer).await? {
            on_arrival(&buffer[..length]);
            sender.send((Instant::now() + ROUND_TRIP / 2, buffer[..length].to_vec())).await?;
        }
        anyhow::Ok(())
    };
    let delivering = async move {
        while let Some((due, piece)) = receiver.recv().await {
            sleep_until(due).await;
            on_delivery();
            to.write_all(&piece).await?;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(receiving, delivering).map(drop)
}
