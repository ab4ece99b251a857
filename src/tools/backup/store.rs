//! Where an archive is stored: a directory or an S3 bucket. It is an OCI image layout, which other tools can read, with
//! one index for each export.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::fmt;
use std::path::Path as FilePath;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::{Bytes, BytesMut};
use flotilla_storage::{Algorithm, Digest, Hasher};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _, future, stream};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::buffered::BufWriter;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    ClientConfigKey, GetOptions, GetRange, GetResultPayload, ObjectMeta, ObjectStore, ObjectStoreExt as _, PutPayload,
    RetryConfig,
};
use parking_lot::Mutex;
use tokio::fs::File;
use tokio::io::AsyncWriteExt as _;
use tokio_util::io::ReaderStream;

use super::layout::{CHECKSUM, Descriptor, INDEX, Index, IndexWriter};
use crate::client::api::Failure;
use crate::process::outgoing;
use crate::values::{escape, url};

/// Blobs up to this size, in bytes, are written in one request, and larger ones in parts of at least this size.
const PART_BYTES: u64 = 8 << 20;

/// A larger index is written in parts of this many bytes, which is the least that S3 accepts.
const INDEX_PART_BYTES: usize = 5 << 20;

/// How many bytes of a file are read at a time.
const PIECE_BYTES: u64 = 1 << 20;

/// S3 accepts no more parts of one object.
const PARTS_MAX: u64 = 10_000;

/// How many parts of a blob are written at a time. Each is kept in memory until the bucket has it.
const PARTS_AT_ONCE: usize = 2;

/// How long a request to a bucket may take. Over a slow line, all parts that are written at a time need minutes. Not
/// longer, because a signature is only valid for 15 minutes, and a repeated request has the same.
const REQUEST_MAX: Duration = Duration::from_secs(10 * 60);

/// After this time without data, a read from a bucket starts again where it stopped.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The maximum size of a manifest or an index, in bytes.
const DOCUMENT_MAX: u64 = 1 << 30;

/// The context of an error if an index was read, but is not what was written.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct DamagedIndex(String);

/// A blob in an archive.
pub(super) struct StoredBlob {
    /// In bytes.
    pub(super) size: u64,
    /// When it was written, in milliseconds since the Unix epoch.
    pub(super) written_ms: i64,
}

/// A text that changes whenever a file is written.
pub(super) struct FileVersion(pub(super) String);

impl FileVersion {
    fn of(size_bytes: u64, e_tag: Option<String>) -> Option<Self> {
        Some(Self(format!("{size_bytes} {}", e_tag?.trim_matches('"'))))
    }
}

/// An archive.
#[derive(Debug)]
pub(super) struct Archive {
    /// For everything except writing.
    store: Arc<dyn ObjectStore>,
    writer: Arc<dyn ObjectStore>,
    /// Replaces `writer` in a bucket that demands checksums.
    checksum_writer: Option<Arc<dyn ObjectStore>>,
    demands_checksums: AtomicBool,
    /// The indexes that have been read, without their entries.
    heads: Mutex<HashMap<String, Index>>,
    name: String,
}

impl fmt::Display for Archive {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.name)
    }
}

impl Archive {
    /// Opens a directory, or a bucket from a URL such as `s3://BUCKET/PREFIX`. Credentials for S3 are read from the
    /// environment variables that the AWS CLI uses.
    ///
    /// # Errors
    /// The directory cannot be read, or the settings for S3 are incomplete.
    pub(super) fn open(name: &str) -> anyhow::Result<Self> {
        let (store, writer, checksum_writer): (Arc<dyn ObjectStore>, _, _) = match name.strip_prefix("s3://") {
            Some(rest) => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                ensure!(
                    !bucket.contains([':', '@']),
                    "use s3://BUCKET/PREFIX, and set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL"
                );
                let prefix = Path::parse(prefix.trim_end_matches('/'))?;
                let open = |settings: AmazonS3Builder| -> anyhow::Result<Arc<dyn ObjectStore>> {
                    Ok(Arc::new(PrefixStore::new(settings.build()?, prefix.clone())))
                };
                let mut settings = bucket_settings(bucket, std::env::vars_os())?;
                if outgoing::system_has_no_authorities() {
                    let endpoint = settings.get_config_value(&AmazonS3ConfigKey::S3Endpoint);
                    let endpoint = endpoint.or(settings.get_config_value(&AmazonS3ConfigKey::Endpoint));
                    ensure!(
                        endpoint.is_some_and(|endpoint| endpoint.starts_with("http://")),
                        "this machine has no certificate authorities: install the package ca-certificates, or set SSL_CERT_FILE"
                    );
                    settings =
                        settings.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates), "true");
                }
                let writer =
                    settings.clone().with_retry(RetryConfig { retry_timeout: REQUEST_MAX, ..Default::default() });
                let checksum_writer = writer.clone().with_checksum_algorithm(Checksum::SHA256);
                // Not for writing: this time would include that for sending the data.
                let reader = or_default(settings, ClientConfigKey::ReadTimeout, SILENCE_MAX);
                (open(reader)?, open(writer)?, Some(open(checksum_writer)?))
            }
            None if name.contains("://") => bail!("{name}: use a directory or s3://BUCKET/PREFIX"),
            None => {
                ensure!(
                    FilePath::new(name).is_dir(),
                    "there is no directory {}: name the directory or s3://BUCKET/PREFIX that `flotilla export` has written",
                    url::without_login(name)
                );
                let files = Arc::new(LocalFileSystem::new_with_prefix(name)?.with_fsync(true));
                (files.clone(), files, None)
            }
        };
        Ok(Self {
            store,
            writer,
            checksum_writer,
            demands_checksums: AtomicBool::new(false),
            heads: Mutex::default(),
            name: name.to_owned(),
        })
    }

    /// Like [`Self::open`], but creates the directory if it does not exist.
    ///
    /// # Errors
    /// [`Self::open`] fails, or the directory cannot be created.
    pub(super) fn create(name: &str) -> anyhow::Result<Self> {
        if !name.contains("://") {
            ensure!(
                !FilePath::new(name).join("node.id").exists(),
                "{name} is the data directory of a node: choose another"
            );
            std::fs::create_dir_all(FilePath::new(name)).with_context(|| format!("cannot create {name}"))?;
        }
        Self::open(name)
    }

    /// Its name as an argument of a suggested command.
    pub(super) fn argument(&self) -> Cow<'_, str> {
        escape::argument(&self.name)
    }

    /// Lists the objects in a folder.
    pub(super) async fn list(&self, folder: &str) -> anyhow::Result<Vec<ObjectMeta>> {
        let listed = self.store.list(Some(&Path::from(folder))).try_collect().await;
        listed.map_err(plain).with_context(|| format!("cannot list {self}/{folder}"))
    }

    /// The blobs in the archive.
    pub(super) async fn blobs(&self) -> anyhow::Result<HashMap<Digest, StoredBlob>> {
        let blob = |object: ObjectMeta| {
            let mut parts = object.location.parts().skip(1);
            let digest: Digest = format!("{}:{}", parts.next()?.as_ref(), parts.next()?.as_ref()).parse().ok()?;
            Some((digest, StoredBlob { size: object.size, written_ms: object.last_modified.timestamp_millis() }))
        };
        let blobs = self.store.list(Some(&Path::from("blobs"))).try_filter_map(|object| future::ok(blob(object)));
        blobs.try_collect().await.map_err(plain).with_context(|| format!("cannot list {self}/blobs"))
    }

    fn writer(&self) -> &Arc<dyn ObjectStore> {
        match &self.checksum_writer {
            Some(writer) if self.demands_checksums.load(Ordering::Relaxed) => writer,
            _ => &self.writer,
        }
    }

    /// Writes a blob that is in memory.
    pub(super) async fn put_content(&self, digest: &Digest, content: Bytes) -> anyhow::Result<()> {
        let size_bytes = content.len() as u64;
        self.put_blob(digest, size_bytes, stream::iter([Ok(content)])).await.map_err(Failure::into_error)
    }

    /// Writes what is no part of an image as a blob, and returns its entry for an index.
    pub(super) async fn put_entry(&self, media_type: &str, content: Bytes) -> anyhow::Result<Descriptor> {
        let digest = Digest::of(Algorithm::Sha256, &content);
        let size = content.len() as u64;
        self.put_content(&digest, content).await?;
        Ok(Descriptor { media_type: media_type.into(), digest, size, annotations: BTreeMap::new() })
    }

    /// Stores a blob if its bytes have the expected digest. Write a document first: this finds out whether the bucket
    /// demands checksums.
    ///
    /// # Errors
    /// `Temporary` if the bytes are damaged or incomplete, or cannot be read, and `Final` if they cannot be written.
    /// Nothing is stored then.
    pub(super) async fn put_blob(
        &self,
        digest: &Digest,
        size_bytes: u64,
        bytes: impl Stream<Item = anyhow::Result<Bytes>> + Send,
    ) -> Result<(), Failure> {
        let unwritable = |error| Failure::Final(anyhow!("cannot write the blob {digest} to {self}: {error}"));
        let mut writer = BufWriter::with_capacity(self.writer().clone(), blob_path(digest), part_bytes(size_bytes))
            .with_max_concurrency(PARTS_AT_ONCE);
        let copied = async {
            let mut hasher = Hasher::new(digest.algorithm());
            let mut bytes = std::pin::pin!(bytes);
            while let Some(piece) = bytes.try_next().await.map_err(Failure::Temporary)? {
                hasher.update(&piece);
                writer.put(piece).await.map_err(|error| unwritable(error.to_string()))?;
            }
            match hasher.finish() {
                found if found == *digest => Ok(()),
                found => Err(Failure::Temporary(anyhow!("the node sent {found} instead of {digest}"))),
            }
        };
        match copied.await {
            Ok(()) => writer.shutdown().await.map_err(|error| unwritable(error.to_string())),
            Err(error) => {
                // Otherwise, the parts would stay in the bucket.
                writer.abort().await.ok();
                Err(error)
            }
        }
    }

    /// The bytes of a blob. If the connection breaks, reading continues where it stopped, for as long as this brings more:
    /// over a slow line, a large layer takes hours.
    pub(super) async fn blob(
        &self,
        digest: &Digest,
    ) -> anyhow::Result<BoxStream<'static, object_store::Result<Bytes>>> {
        match Reading::start(&self.store, blob_path(digest)).await {
            Ok(reading) => Ok(reading.pieces()),
            Err(object_store::Error::NotFound { .. }) => bail!("{self} has no blob {digest}"),
            Err(error) => bail!("cannot read the blob {digest} in {self}: {error}"),
        }
    }

    /// The bytes of a manifest, if they have the expected digest.
    pub(super) async fn manifest(&self, digest: &Digest) -> anyhow::Result<Bytes> {
        let bytes = self.read(&blob_path(digest)).await?;
        let found = Digest::of(digest.algorithm(), &bytes);
        ensure!(found == *digest, "{self}: the blob {digest} is damaged: it has the digest {found}");
        Ok(bytes)
    }

    /// Reads an index. Its checksum is filled in if it has none.
    ///
    /// # Errors
    /// It cannot be read, or is a [`DamagedIndex`].
    pub(super) async fn index(&self, path: &str) -> anyhow::Result<Index> {
        let bytes = self.read(&Path::from(path)).await?;
        let remedy = if path == INDEX { "the next export replaces it" } else { "move it out of the archive" };
        let damaged = || DamagedIndex(format!("{self}/{path} is damaged: {remedy}"));
        let mut index: Index = serde_json::from_slice(&bytes).with_context(damaged)?;
        if !index.renew_checksum()? {
            let reason =
                anyhow!("its checksum is wrong; if it was edited on purpose, remove its annotation {CHECKSUM}");
            return Err(reason.context(damaged()));
        }
        Ok(index)
    }

    /// As [`Self::index`], without the entries. A file is only read once for this.
    pub(super) async fn index_head(&self, path: &str) -> anyhow::Result<Index> {
        if let Some(head) = self.heads.lock().get(path) {
            return Ok(head.clone());
        }
        let head = self.index(path).await?.head();
        self.remember_head(path, head.clone());
        Ok(head)
    }

    /// Saves [`Self::index_head`] from reading a file.
    pub(super) fn remember_head(&self, path: &str, head: Index) {
        self.heads.lock().insert(path.to_owned(), head);
    }

    /// Reads a whole file.
    pub(super) async fn read(&self, path: &Path) -> anyhow::Result<Bytes> {
        let unreadable = || format!("cannot read {self}/{path}");
        let reading = Reading::start(&self.store, path.clone()).await.map_err(plain).with_context(unreadable)?;
        ensure!(reading.size_bytes <= DOCUMENT_MAX, "{self}/{path} is too large");
        let mut bytes = BytesMut::with_capacity(reading.size_bytes as usize);
        let mut pieces = reading.pieces();
        while let Some(piece) = pieces.try_next().await.map_err(plain).with_context(unreadable)? {
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes.freeze())
    }

    /// Writes a small file. Returns its version, if the store says it.
    pub(super) async fn put_bytes(&self, path: &str, bytes: PutPayload) -> anyhow::Result<Option<FileVersion>> {
        let location = Path::from(path);
        let size = bytes.content_length() as u64;
        let mut put = self.writer().put(&location, bytes.clone()).await;
        // Buckets with Object Lock demand checksums, and other stores refuse them. What they answer differs.
        if let (Err(object_store::Error::Generic { .. }), Some(writer)) = (&put, &self.checksum_writer)
            && let Ok(done) = writer.put(&location, bytes).await
        {
            self.demands_checksums.store(true, Ordering::Relaxed);
            put = Ok(done);
        }
        let done = put.map_err(plain).with_context(|| format!("cannot write {self}/{path}"))?;
        Ok(FileVersion::of(size, done.e_tag))
    }

    /// Writes an index with these entries. Returns the version of its file, if the store says it.
    pub(super) async fn put_index(
        &self,
        path: &str,
        head: &Index,
        entries: impl Iterator<Item = Descriptor>,
    ) -> anyhow::Result<Option<FileVersion>> {
        let unwritable = |error| anyhow!("cannot write {self}/{path}: {error}");
        let mut upload = None;
        let written = async {
            let mut text = IndexWriter::new(head)?;
            let mut size = 0;
            for entry in entries {
                text.add(&entry)?;
                while let Some(part) = text.take(INDEX_PART_BYTES) {
                    let upload = match &mut upload {
                        Some(upload) => upload,
                        none => none.insert(self.writer().put_multipart(&path.into()).await.map_err(unwritable)?),
                    };
                    size += part.len();
                    upload.put_part(part.into()).await.map_err(unwritable)?;
                }
            }
            let rest = Bytes::from(text.finish(head.annotations.clone())?);
            let Some(upload) = &mut upload else { return self.put_bytes(path, rest.into()).await };
            size += rest.len();
            for part in rest.chunks(INDEX_PART_BYTES) {
                upload.put_part(rest.slice_ref(part).into()).await.map_err(unwritable)?;
            }
            Ok(FileVersion::of(size as u64, upload.complete().await.map_err(unwritable)?.e_tag))
        };
        let written = written.await;
        match (&written, &mut upload) {
            (Ok(_), _) => self.remember_head(path, head.clone()),
            // Otherwise, the parts would stay in the bucket.
            (Err(_), Some(upload)) => drop(upload.abort().await),
            (Err(_), None) => {}
        }
        written
    }

    /// Whether there is an object at this path.
    pub(super) async fn has(&self, path: &str) -> anyhow::Result<bool> {
        Ok(self.find(path).await?.is_some())
    }

    /// The version of an object; `None` if it does not exist, or if the store has no versions.
    pub(super) async fn version(&self, path: &str) -> anyhow::Result<Option<FileVersion>> {
        Ok(self.find(path).await?.and_then(|object| FileVersion::of(object.size, object.e_tag)))
    }

    async fn find(&self, path: &str) -> anyhow::Result<Option<ObjectMeta>> {
        match self.store.head(&Path::from(path)).await {
            Ok(object) => Ok(Some(object)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => {
                let is_bucket = self.name.starts_with("s3://");
                let advice = match is_bucket && std::env::var_os("AWS_ACCESS_KEY_ID").is_none() {
                    true => " without AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
                    false => "",
                };
                Err(anyhow!("cannot read {self}/{path}{advice}: {error}"))
            }
        }
    }

    /// Deletes files that interrupted exports have left, if they are older than this. In buckets, a lifecycle rule deletes
    /// them. Does blocking I/O.
    pub(super) fn remove_unfinished(&self, age: Duration) -> anyhow::Result<()> {
        for algorithm in ["sha256", "sha512"] {
            let Ok(files) = std::fs::read_dir(FilePath::new(&self.name).join("blobs").join(algorithm)) else {
                continue;
            };
            for file in files {
                let file = file?;
                // `object_store` gives files such names until they are complete.
                let is_unfinished = file.file_name().to_string_lossy().contains('#');
                if is_unfinished && file.metadata()?.modified()?.elapsed().is_ok_and(|found| found > age) {
                    std::fs::remove_file(file.path())?;
                }
            }
        }
        Ok(())
    }

    /// Deletes an object.
    pub(super) async fn delete(&self, path: &Path) -> anyhow::Result<()> {
        match self.store.delete(path).await {
            // Some stores report this if the answer to a first attempt was lost.
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => bail!("cannot delete {self}/{path}: {error}"),
        }
    }
}

/// An object that is being read.
struct Reading {
    store: Arc<dyn ObjectStore>,
    path: Path,
    size_bytes: u64,
    /// Names the version of the object.
    e_tag: Option<String>,
    rest: BoxStream<'static, object_store::Result<Bytes>>,
    /// How many bytes have been read.
    position: u64,
    interrupted_at: Option<u64>,
}

impl Reading {
    async fn start(store: &Arc<dyn ObjectStore>, path: Path) -> object_store::Result<Self> {
        let found = store.get(&path).await?;
        let size_bytes = found.meta.size;
        let e_tag = found.meta.e_tag.clone();
        let store = store.clone();
        let rest = match found.payload {
            // `object_store` would switch threads for each 8 KiB.
            GetResultPayload::File(file, _) => {
                let pieces =
                    ReaderStream::with_capacity(File::from_std(file), size_bytes.clamp(1, PIECE_BYTES) as usize);
                pieces
                    .map_err(|error| object_store::Error::Generic { store: "directory", source: error.into() })
                    .boxed()
            }
            GetResultPayload::Stream(pieces) => pieces,
        };
        Ok(Self { store, path, size_bytes, e_tag, rest, position: 0, interrupted_at: None })
    }

    fn pieces(self) -> BoxStream<'static, object_store::Result<Bytes>> {
        stream::try_unfold(self, Self::next).boxed()
    }

    async fn next(mut self) -> object_store::Result<Option<(Bytes, Self)>> {
        loop {
            let interruption = match self.rest.try_next().await {
                Ok(Some(piece)) => {
                    self.position += piece.len() as u64;
                    return Ok(Some((piece, self)));
                }
                Ok(None) => return Ok(None),
                Err(error) => error,
            };
            if self.interrupted_at.replace(self.position) == Some(self.position) {
                return Err(interruption);
            }
            let range = Some(GetRange::Offset(self.position));
            let options = GetOptions { range, if_match: self.e_tag.clone(), ..Default::default() };
            self.rest = self.store.get_opts(&self.path, options).await?.into_stream();
        }
    }
}

/// Without the causes, which the text of the error contains already.
fn plain(error: object_store::Error) -> anyhow::Error {
    anyhow!("{error}")
}

fn bucket_settings(
    bucket: &str,
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> anyhow::Result<AmazonS3Builder> {
    let mut settings = AmazonS3Builder::from_env();
    for (name, value) in variables {
        let (Some(name), Some(value)) = (name.to_str().filter(|name| name.starts_with("AWS_")), value.to_str()) else {
            continue;
        };
        // Values from Secrets often end with a line break. In a header, it would make the library panic.
        match name.to_ascii_lowercase().parse() {
            Ok(AmazonS3ConfigKey::Client(_)) | Err(_) => {}
            Ok(key) => {
                ensure!(!value.trim().contains(char::is_control), "{name} has more than one line: set it again");
                if value.trim() != value {
                    settings = settings.with_config(key, value.trim());
                }
            }
        }
    }
    let settings = settings
        .with_bucket_name(bucket)
        // Google Cloud Storage and others do not know the request that deletes several objects.
        .with_config(AmazonS3ConfigKey::DisableBulkDelete, "true");
    Ok(or_default(settings, ClientConfigKey::Timeout, REQUEST_MAX))
}

/// Sets a limit, unless the environment does, for example with `AWS_TIMEOUT`.
fn or_default(settings: AmazonS3Builder, limit: ClientConfigKey, default: Duration) -> AmazonS3Builder {
    match std::env::var_os(format!("AWS_{}", limit.as_ref().to_uppercase())) {
        Some(_) => settings,
        None => settings.with_config(AmazonS3ConfigKey::Client(limit), format!("{}s", default.as_secs())),
    }
}

/// The size of the parts in which a blob is written. They are equally large, because some stores demand this.
fn part_bytes(blob_bytes: u64) -> usize {
    blob_bytes.div_ceil(PARTS_MAX).max(PART_BYTES) as usize
}

/// Where a blob is stored.
pub(super) fn blob_path(digest: &Digest) -> Path {
    Path::from(format!("blobs/{}/{}", digest.algorithm().name(), digest.hex()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_thousand_parts_are_enough_for_any_blob() {
        const GIB: u64 = 1 << 30;
        for blob_bytes in [0, 1, 64 * GIB, 78 * GIB, 79 * GIB, 5_000 * GIB] {
            let part = part_bytes(blob_bytes) as u64;
            assert!(part >= PART_BYTES && blob_bytes.div_ceil(part) <= 10_000, "{blob_bytes}: parts of {part}");
        }
        assert_eq!(part_bytes(64 * GIB) as u64, PART_BYTES);
    }

    #[test]
    fn a_line_break_in_a_variable_is_refused_unless_it_is_at_the_end() {
        for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION"] {
            let with = |value: &str| bucket_settings("backup", [(name.into(), value.into())]);
            assert_eq!(with("a\nb").unwrap_err().to_string(), format!("{name} has more than one line: set it again"));
            let key = name.to_lowercase().parse().unwrap();
            assert_eq!(with("a\r\n").unwrap().get_config_value(&key).as_deref(), Some("a"));
        }
    }
}
