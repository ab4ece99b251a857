//! Backups in object stores that differ from Amazon S3, or are slow: a small store on a loopback address.

use std::collections::BTreeMap;
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chaos_tests::client::{Pushed, Way};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::image::{Image, sha256};
use futures::future::join_all;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio::task::{JoinHandle, JoinSet};

use crate::fixture::on_cluster;

const ARCHIVE: &str = "s3://backups/registry";
const MIB: usize = 1 << 20;

/// What the store does with checksums.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Checksums {
    Ignored,
    /// As a bucket with Object Lock.
    Demanded,
    Refused,
}

/// The objects of a store, which never deletes several in one request.
struct Objects {
    checksums: Checksums,
    /// After this many bytes of an object, a response stalls until the client gives up.
    stalls_after: AtomicUsize,
    /// The end of the name of an object that cannot be written, and of which only the first half can be read.
    forbidden: Mutex<Option<String>>,
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    parts: Mutex<BTreeMap<usize, Vec<u8>>>,
    /// How long each part takes, and how many are under way now and were at most.
    part_time: Mutex<Duration>,
    under_way: AtomicUsize,
    most_under_way: AtomicUsize,
}

struct ObjectStore {
    objects: Arc<Objects>,
    url: String,
    server: JoinHandle<()>,
}

impl Drop for ObjectStore {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl ObjectStore {
    async fn start(checksums: Checksums) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let objects = Arc::new(Objects {
            checksums,
            stalls_after: AtomicUsize::new(usize::MAX),
            forbidden: Mutex::default(),
            objects: Mutex::default(),
            parts: Mutex::default(),
            part_time: Mutex::default(),
            under_way: AtomicUsize::new(0),
            most_under_way: AtomicUsize::new(0),
        });
        let served = objects.clone();
        let server = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((connection, _)) = listener.accept().await {
                let objects = served.clone();
                // An error means that the client has hung up.
                connections.spawn(async move { objects.serve(connection).await.ok() });
            }
        });
        Ok(Self { objects, url, server })
    }

    /// Runs the program with this store. Returns whether it succeeded, and what it said.
    async fn flotilla(&self, arguments: &[&str], environment: &[(&str, &str)]) -> Result<(bool, String)> {
        let mut command = Command::new(binary()?);
        command.args(arguments).kill_on_drop(true).envs(environment.iter().copied()).envs([
            ("AWS_ACCESS_KEY_ID", "backup"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ENDPOINT_URL", &self.url),
            ("AWS_ALLOW_HTTP", "true"),
        ]);
        let Output { status, stdout, stderr } = command.output().await?;
        Ok((status.success(), String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned()))
    }

    /// Exports a repository.
    async fn export(&self, cluster: &Cluster, repository: &str, environment: &[(&str, &str)]) -> Result<()> {
        let arguments = ["export", "--repository", repository, "--keep", "1", "--url", &cluster.node(0).url, ARCHIVE];
        let (done, said) = self.flotilla(&arguments, environment).await?;
        ensure!(done, "{said}");
        Ok(())
    }

    /// The names of the objects in a folder of the archive.
    fn names(&self, folder: &str) -> Vec<String> {
        let prefix = format!("registry/{folder}/");
        self.objects.objects.lock().keys().filter(|name| name.starts_with(&prefix)).cloned().collect()
    }
}

/// A request, and how it is answered.
struct Request {
    method: String,
    /// The name of the object.
    name: String,
    query: BTreeMap<String, String>,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

#[derive(Default)]
struct Answer {
    status: u16,
    headers: Vec<(&'static str, String)>,
    body: Vec<u8>,
    /// How much of the body is sent before the connection stalls or closes.
    sent: Option<usize>,
    closes: bool,
}

impl Answer {
    fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self { status, body: body.into(), ..Self::default() }
    }

    fn refusal(status: u16, code: &str, message: &str) -> Self {
        Self::new(status, format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>"))
    }
}

impl Request {
    /// Reads the next request; `None` if the client has closed the connection.
    async fn read(connection: &mut BufReader<TcpStream>) -> Result<Option<Self>> {
        let mut lines = Vec::new();
        loop {
            let mut line = String::new();
            if connection.read_line(&mut line).await? == 0 {
                return Ok(None);
            }
            match line.trim_end() {
                "" => break,
                line => lines.push(line.to_owned()),
            }
        }
        let mut first = lines.first().context("a request line")?.split(' ');
        let method = first.next().context("a method")?.to_owned();
        let target = first.next().context("a target")?;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let name = percent_decode_str(path.trim_start_matches("/backups").trim_start_matches('/')).decode_utf8()?;
        let headers = lines[1..].iter().filter_map(|line| line.split_once(':'));
        let headers: BTreeMap<_, _> =
            headers.map(|(name, value)| (name.to_lowercase(), value.trim().to_owned())).collect();
        let length = headers.get("content-length").map_or(Ok(0), |length| length.parse())?;
        let mut body = vec![0; length];
        connection.read_exact(&mut body).await?;
        let query = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        Ok(Some(Self { method, name: name.into_owned(), query, headers, body }))
    }

    /// The checksum in the headers, or its algorithm.
    fn checksum(&self) -> Option<(&str, &str)> {
        let found = self.headers.iter().find(|(name, _)| name.starts_with("x-amz-checksum-"));
        found.map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// The range of the body that the client wants.
    fn range(&self, length: usize) -> Option<std::ops::Range<usize>> {
        let (from, to) = self.headers.get("range")?.strip_prefix("bytes=")?.split_once('-')?;
        Some(from.parse().ok()?..to.parse().map_or(length, |to: usize| to + 1))
    }
}

impl Objects {
    async fn serve(&self, connection: TcpStream) -> Result<()> {
        let mut connection = BufReader::new(connection);
        while let Some(request) = Request::read(&mut connection).await? {
            if request.query.contains_key("partNumber") {
                let count = self.under_way.fetch_add(1, Ordering::Relaxed) + 1;
                let time = *self.part_time.lock();
                self.most_under_way.fetch_max(count, Ordering::Relaxed);
                tokio::time::sleep(time).await;
                self.under_way.fetch_sub(1, Ordering::Relaxed);
            }
            let answer = self.answer(&request);
            let mut head = format!("HTTP/1.1 {} -\r\ncontent-length: {}\r\n", answer.status, answer.body.len());
            answer.headers.iter().for_each(|(name, value)| head.push_str(&format!("{name}: {value}\r\n")));
            connection.write_all(format!("{head}\r\n").as_bytes()).await?;
            if request.method == "HEAD" {
                continue;
            }
            let sent = answer.sent.filter(|sent| *sent < answer.body.len());
            connection.write_all(&answer.body[..sent.unwrap_or(answer.body.len())]).await?;
            if sent.is_some() {
                if !answer.closes {
                    connection.read_u8().await?;
                }
                return Ok(());
            }
        }
        Ok(())
    }

    fn is_forbidden(&self, name: &str) -> bool {
        self.forbidden.lock().as_ref().is_some_and(|end| name.ends_with(end))
    }

    fn answer(&self, request: &Request) -> Answer {
        let part = request.query.get("partNumber").and_then(|part| part.parse().ok());
        match request.method.as_str() {
            "GET" if request.name.is_empty() => self.list(request),
            "GET" | "HEAD" => self.read(request),
            "PUT" => self.write(request, part),
            "POST" if request.query.contains_key("delete") => {
                Answer::refusal(400, "InvalidArgument", "no such operation")
            }
            "POST" if request.query.contains_key("uploads") => match (self.checksums, request.checksum()) {
                (Checksums::Refused, Some(_)) => Answer::refusal(400, "InvalidArgument", "unknown header"),
                _ => Answer::new(
                    200,
                    "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>",
                ),
            },
            "POST" => {
                let parts = std::mem::take(&mut *self.parts.lock());
                let checksums = String::from_utf8_lossy(&request.body).matches("<ChecksumSHA256>").count();
                if self.checksums == Checksums::Demanded && checksums != parts.len() {
                    return Answer::refusal(400, "InvalidPart", "a part has no checksum");
                }
                self.objects.lock().insert(request.name.clone(), Vec::from_iter(parts.into_values()).concat());
                Answer::new(200, "<CompleteMultipartUploadResult><ETag>\"1\"</ETag></CompleteMultipartUploadResult>")
            }
            "DELETE" => match self.objects.lock().remove(&request.name) {
                Some(_) => Answer::new(204, ""),
                None => Answer::refusal(404, "NoSuchKey", "there is no such object"),
            },
            _ => Answer::new(405, ""),
        }
    }

    fn list(&self, request: &Request) -> Answer {
        let prefix = request.query.get("prefix").map_or("", String::as_str);
        let objects = self.objects.lock();
        let found = objects.iter().filter(|(name, _)| name.starts_with(prefix)).map(|(name, bytes)| {
            let size = bytes.len();
            format!(
                "<Contents><Key>{name}</Key><LastModified>2026-01-01T00:00:00.000Z</LastModified><Size>{size}</Size></Contents>"
            )
        });
        Answer::new(200, format!("<ListBucketResult>{}</ListBucketResult>", found.collect::<String>()))
    }

    fn read(&self, request: &Request) -> Answer {
        let objects = self.objects.lock();
        let Some(bytes) = objects.get(&request.name) else {
            return Answer::refusal(404, "NoSuchKey", "there is no such object");
        };
        let is_forbidden = self.is_forbidden(&request.name);
        let sent = if is_forbidden { bytes.len() / 2 } else { self.stalls_after.load(Ordering::Relaxed) };
        let mut answer = Answer { sent: Some(sent), closes: is_forbidden, ..Answer::new(200, bytes.as_slice()) };
        answer.headers.push(("etag", format!("\"{}\"", sha256(bytes))));
        if let Some(range) = request.range(bytes.len()) {
            if is_forbidden {
                return Answer::refusal(403, "AccessDenied", "no");
            }
            answer.headers.push(("content-range", format!("bytes {}-{}/{}", range.start, range.end - 1, bytes.len())));
            (answer.status, answer.body) = (206, bytes[range].to_vec());
        }
        answer
    }

    fn write(&self, request: &Request, part: Option<usize>) -> Answer {
        let mut answer = Answer::new(200, "");
        answer.headers.push(("etag", "\"1\"".into()));
        match (self.checksums, request.checksum()) {
            _ if self.is_forbidden(&request.name) => return Answer::refusal(403, "AccessDenied", "no"),
            (Checksums::Refused, Some(_)) => return Answer::refusal(400, "InvalidArgument", "unknown header"),
            (Checksums::Demanded, None) => {
                let reason = "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with \
                              Object Lock parameters";
                return Answer::refusal(400, "InvalidRequest", reason);
            }
            (_, Some(("x-amz-checksum-sha256", sum))) => {
                let digest = sha256(&request.body);
                if STANDARD.decode(sum).map(hex::encode).ok().as_deref() != digest.strip_prefix("sha256:") {
                    return Answer::refusal(400, "BadDigest", "wrong checksum");
                }
                answer.headers.push(("x-amz-checksum-sha256", sum.to_owned()));
            }
            _ => {}
        }
        match part {
            Some(part) => self.parts.lock().insert(part, request.body.clone()),
            None => self.objects.lock().insert(request.name.clone(), request.body.clone()),
        };
        answer
    }
}

async fn push(cluster: &Cluster, repository: &str, layer_bytes: usize) -> Result<(Image, Pushed)> {
    let image = Image::random(&mut rand::rng(), &[layer_bytes]);
    let pushed = cluster.client().push(repository, "v1", &image, Way::Put).await?;
    Ok((image, pushed))
}

#[test]
#[ignore = "slow"]
fn a_layer_that_takes_longer_than_any_request_may_is_verified_and_restored() -> Result<()> {
    on_cluster(async |source| {
        let store = ObjectStore::start(Checksums::Ignored).await?;
        let (_, pushed) = push(source, "objects/slow", 15 * 64 * 1024).await?;
        store.export(source, "objects/slow", &[]).await?;
        store.objects.stalls_after.store(64 * 1024, Ordering::Relaxed);
        let limit = [("AWS_TIMEOUT", "200ms")];
        let target = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let restored = async {
            let (done, said) = store.flotilla(&["export", "verify", ARCHIVE], &limit).await?;
            ensure!(done && said.contains("0 damaged, 0 missing"), "{said}");
            let (done, said) = store.flotilla(&["import", "--url", &target.node(0).url, ARCHIVE], &limit).await?;
            ensure!(done && !said.contains("trying again"), "{said}");
            Ok(target.client().verify(&pushed).await?)
        };
        target.judged(restored.await)
    })
}

#[test]
fn old_backups_are_deleted_one_by_one() -> Result<()> {
    on_cluster(async |cluster| {
        let store = ObjectStore::start(Checksums::Ignored).await?;
        push(cluster, "objects/old", 1000).await?;
        store.export(cluster, "objects/old", &[]).await?;
        let first = store.names("exports");
        store.export(cluster, "objects/old", &[]).await?;
        let second = store.names("exports");
        ensure!(first.len() == 1 && second.len() == 1 && first != second, "{first:?}, {second:?}");
        Ok(())
    })
}

#[test]
fn only_stores_that_demand_checksums_get_them() -> Result<()> {
    on_cluster(async |cluster| {
        // With a layer that is written in parts.
        let (image, _) = push(cluster, "objects/sums", 20 * MIB).await?;
        let layer = sha256(&image.blobs[1]).replace("sha256:", "registry/blobs/sha256/");
        let chosen = [("AWS_CHECKSUM_ALGORITHM", "SHA256")];
        let cases = [(Checksums::Demanded, &[][..]), (Checksums::Refused, &[]), (Checksums::Demanded, &chosen)];
        let exports = cases.map(async |(checksums, environment)| {
            let store = ObjectStore::start(checksums).await?;
            store.export(cluster, "objects/sums", environment).await?;
            ensure!(store.objects.objects.lock().get(&layer).is_some_and(|bytes| *bytes == image.blobs[1]));
            Ok(())
        });
        join_all(exports).await.into_iter().collect()
    })
}

#[test]
fn an_error_names_the_blob_and_hides_no_other() -> Result<()> {
    on_cluster(async |cluster| {
        let store = ObjectStore::start(Checksums::Ignored).await?;
        let (image, _) = push(cluster, "objects/errors", 100_000).await?;
        let [config, layer] = [0, 1].map(|blob| sha256(&image.blobs[blob]));
        *store.objects.forbidden.lock() = layer.strip_prefix("sha256:").map(str::to_owned);
        let failed = store.export(cluster, "objects/errors", &[]).await.err().context("the layer was written")?;
        let said = failed.to_string();
        ensure!(said.contains(&format!("cannot write the blob {layer} to {ARCHIVE}")), "{said}");

        let forbidden = store.objects.forbidden.lock().take();
        store.export(cluster, "objects/errors", &[]).await?;
        *store.objects.forbidden.lock() = forbidden;
        let damaged = config.replace("sha256:", "registry/blobs/sha256/");
        store.objects.objects.lock().insert(damaged, b"damaged".to_vec());
        let (done, said) = store.flotilla(&["export", "verify", ARCHIVE], &[]).await?;
        ensure!(!done && said.contains(&format!("cannot read the blob {layer} in {ARCHIVE}")), "{said}");
        ensure!(said.contains("1 damaged, 0 missing") && said.contains("1 blob could not be read"), "{said}");
        Ok(())
    })
}

#[test]
fn few_parts_share_a_slow_line() -> Result<()> {
    on_cluster(async |cluster| {
        let store = ObjectStore::start(Checksums::Ignored).await?;
        *store.objects.part_time.lock() = Duration::from_secs(1);
        push(cluster, "objects/line", 33 * MIB).await?;
        store.export(cluster, "objects/line", &[]).await?;
        // The last part does not wait for its turn.
        let most = store.objects.most_under_way.load(Ordering::Relaxed);
        ensure!((1..=3).contains(&most), "{most} of five parts at a time");
        Ok(())
    })
}
