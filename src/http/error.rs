//! Turns errors into OCI codes and HTTP statuses (distribution specification, «Error Codes»). A folder above this one
//! converts its own errors with the constructors here.

use std::fmt;

use actix_web::error::PayloadError;
use actix_web::http::StatusCode;
use actix_web::http::header::{ACCEPT_RANGES, ALLOW, CONTENT_RANGE, ETAG, HeaderName, HeaderValue, RETRY_AFTER};
use actix_web::{HttpResponse, ResponseError};
use bytesize::ByteSize;
use flotilla_raft::rules::Quota;
use flotilla_raft::{ExpectedRoom, InvalidName, ProposeError, ReadError, Refusal};
use flotilla_storage::{Digest, ParseDigestError, StorageError};
use serde::Serialize;
use serde_json::json;

use super::FLOTILLA_REVISION;
use super::{checked, decimal};
use crate::access::LoginError;
use crate::access::fairness::{self, turns};
use crate::blobs::BlobError;
use crate::process::blocking::{BlockingOutput, BlockingWork, blocking};
use crate::process::problems::disk_errors;
use crate::process::request_id;
use crate::values::timestamp::to_second;

/// The specification's error codes that this registry uses, and two of its own: `UNAVAILABLE` and `UNKNOWN`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum Code {
    /// The repository does not hold the blob.
    BlobUnknown,
    /// Forbidden by a rule or a condition.
    Denied,
    /// A chunk or the last request of an upload does not fit the upload session.
    BlobUploadInvalid,
    /// No such upload session.
    BlobUploadUnknown,
    /// Not a digest, an unsupported one, or not the digest of the content.
    DigestInvalid,
    /// The manifest names content that the repository does not hold.
    ManifestBlobUnknown,
    /// The manifest, its media type or its tag is not valid.
    ManifestInvalid,
    /// The repository does not hold the manifest.
    ManifestUnknown,
    /// Not a valid repository name.
    NameInvalid,
    /// No repository has this name.
    NameUnknown,
    /// The body is too large, or its length differs from the announced one.
    SizeInvalid,
    /// The client must log in.
    Unauthorized,
    /// The client should retry later.
    #[serde(rename = "TOOMANYREQUESTS")]
    TooManyRequests,
    /// No majority, no reachable copy, or the node is stopping. The client should retry.
    Unavailable,
    /// An internal error.
    Unknown,
    /// There is no such operation.
    Unsupported,
}

/// An error response in the specification's form.
#[derive(Debug, Clone)]
pub(crate) struct HttpError {
    status: StatusCode,
    entries: Vec<Entry>,
    headers: Vec<(HeaderName, HeaderValue)>,
    /// Whether a block or a cooldown is the reason, so that the client must not get the image elsewhere either.
    is_withheld: bool,
}

/// What a client was told about its failed request. It is kept in the extensions of the response, for the audit log.
pub(crate) struct ToldReason {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
}

#[derive(Debug, Clone, Serialize)]
struct Entry {
    code: Code,
    #[serde(serialize_with = "as_one_line")]
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<serde_json::Value>,
}

/// Escapes a message. docker and other clients print it unchanged, and it may quote an upstream or the reason of a
/// block.
fn as_one_line<S: serde::Serializer>(message: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&crate::values::escape::line(message))
}

impl HttpError {
    /// A response with one error.
    pub(crate) fn new(status: StatusCode, code: Code, message: impl Into<String>) -> Self {
        Self {
            status,
            entries: vec![Entry { code, message: message.into(), detail: None }],
            headers: Vec::new(),
            is_withheld: false,
        }
    }

    /// 400 with one error.
    pub(crate) fn bad_request(code: Code, message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message)
    }

    /// 401 with one error.
    pub(crate) fn unauthorized(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, Code::Unauthorized, message)
    }

    /// 403: the client may not do this.
    pub(crate) fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, Code::Denied, message)
    }

    /// 403 for an image that is blocked or in its cooldown.
    pub(crate) fn withheld(message: impl Into<String>) -> Self {
        Self { is_withheld: true, ..Self::forbidden(message) }
    }

    /// Whether this error is [`Self::withheld`].
    pub(crate) fn is_withheld(&self) -> bool {
        self.is_withheld
    }

    /// Notes in a response that it stands for this error.
    pub(crate) fn note_in(&self, response: &mut HttpResponse) {
        response.extensions_mut().insert(ToldReason { status: self.status, message: self.message() });
    }

    /// 404 with one error.
    pub(crate) fn not_found(code: Code, message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, code, message)
    }

    /// 503: the client should retry, at this node or another.
    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        // An election takes about a second. containerd and others try the next node at once.
        Self::new(StatusCode::SERVICE_UNAVAILABLE, Code::Unavailable, message)
            .header(RETRY_AFTER, HeaderValue::from_static("1"))
    }

    /// 409: not possible in the current state of the cluster.
    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, Code::Denied, message)
    }

    /// 429: the resources that are reserved for this kind of request are in use.
    pub(crate) fn busy(message: impl Into<String>) -> Self {
        Self::new(StatusCode::TOO_MANY_REQUESTS, Code::TooManyRequests, message)
            .header(RETRY_AFTER, HeaderValue::from_static("5"))
    }

    /// 500: an internal error. The log has the reason; the client does not see it.
    pub(crate) fn internal() -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, Code::Unknown, "internal error; see the node's log")
    }

    /// 404 for a tag or the digest of a manifest that the repository does not have.
    pub(crate) fn manifest_unknown(reference: impl fmt::Display) -> Self {
        let reference = reference.to_string();
        let kind = if reference.contains(':') { "manifest" } else { "tag" };
        Self::not_found(Code::ManifestUnknown, format!("{kind} {reference} is not in the repository"))
    }

    /// 404 for a blob that the repository does not hold.
    pub(crate) fn blob_unknown(digest: &Digest) -> Self {
        Self::not_found(Code::BlobUnknown, format!("blob {digest} is not in the repository"))
    }

    /// 404 for an unknown path.
    pub(crate) fn no_such_endpoint() -> Self {
        Self::not_found(Code::Unsupported, "no such endpoint")
    }

    /// 405, with the methods that the resource supports.
    pub(crate) fn method_not_allowed(methods: &str) -> Self {
        let error =
            Self::new(StatusCode::METHOD_NOT_ALLOWED, Code::Unsupported, format!("supported methods: {methods}"));
        error.header(ALLOW, checked(methods))
    }

    /// 405 for content that something else needs, with the methods that it still supports. For a refused deletion, the
    /// specification only has 400 and 405.
    fn undeletable(message: String, methods: &'static str) -> Self {
        let error = Self::new(StatusCode::METHOD_NOT_ALLOWED, Code::Denied, message);
        error.header(ALLOW, HeaderValue::from_static(methods))
    }

    /// 413 for a body over its limit.
    pub(crate) fn too_large(limit: u64) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, Code::SizeInvalid, format!("the body is larger than {limit} bytes"))
    }

    /// Replaces the message if this error is [`Self::too_large`], so that a caller can add advice.
    pub(crate) fn if_too_large(self, message: impl FnOnce() -> String) -> Self {
        if self.status == StatusCode::PAYLOAD_TOO_LARGE {
            Self::new(self.status, Code::SizeInvalid, message())
        } else {
            self
        }
    }

    /// 408 for a body that stalls or arrives too slowly.
    pub(crate) fn stalled() -> Self {
        Self::new(StatusCode::REQUEST_TIMEOUT, Code::SizeInvalid, "the body arrived too slowly")
    }

    /// 400 for a body that ends early.
    pub(crate) fn cut_short() -> Self {
        Self::bad_request(Code::SizeInvalid, "the body ended early")
    }

    /// 416 if none of the requested ranges exist.
    pub(crate) fn range_not_satisfiable(size: u64) -> Self {
        let error = Self::new(
            StatusCode::RANGE_NOT_SATISFIABLE,
            Code::SizeInvalid,
            format!("the range is outside the content, which has {size} bytes"),
        );
        error
            .header(CONTENT_RANGE, checked(format_args!("bytes */{size}")))
            .header(ACCEPT_RANGES, HeaderValue::from_static("bytes"))
    }

    /// Converts an error of actix-web, such as one of its extractors, to our form. `None` for our own errors.
    pub(crate) fn of_framework(error: &actix_web::Error) -> Option<Self> {
        if error.as_error::<Self>().is_some() {
            return None;
        }
        let status = error.as_response_error().status_code();
        if !status.is_client_error() {
            return Some(Self::internal());
        }
        let code = if status == StatusCode::PAYLOAD_TOO_LARGE { Code::SizeInvalid } else { Code::Unsupported };
        Some(Self::new(status, code, error.to_string()))
    }

    /// Adds a header.
    pub(crate) fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    /// Prefixes the message with the change of a transaction that the error is about, counted from 0.
    pub(crate) fn in_change(mut self, number: u32) -> Self {
        for entry in &mut self.entries {
            entry.message = format!("changes[{number}]: {}", entry.message);
        }
        self
    }

    /// Adds details to the error.
    pub(crate) fn detail(mut self, detail: serde_json::Value) -> Self {
        for entry in &mut self.entries {
            entry.detail = Some(detail.clone());
        }
        self
    }

    /// What went wrong, without the status.
    pub(crate) fn message(&self) -> String {
        self.entries.iter().map(|entry| entry.message.as_str()).collect::<Vec<_>>().join("; ")
    }

    /// Adds the revision at which the data was read.
    pub(crate) fn revision(self, revision: u64) -> Self {
        self.header(FLOTILLA_REVISION, decimal(revision))
    }
}

impl fmt::Display for HttpError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.status, self.message())
    }
}

impl std::error::Error for HttpError {}

impl ResponseError for HttpError {
    fn status_code(&self) -> StatusCode {
        self.status
    }

    fn error_response(&self) -> HttpResponse {
        let mut response = HttpResponse::build(self.status);
        for (name, value) in &self.headers {
            response.append_header((name, value));
        }
        // The request id is not put into `detail`, whose form depends on the error code.
        let mut response = match request_id::current() {
            Some(id) => response.json(json!({ "errors": self.entries, "request_id": id })),
            None => response.json(json!({ "errors": self.entries })),
        };
        self.note_in(&mut response);
        response
    }
}

impl From<ProposeError> for HttpError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NoQuorum => Self::unavailable("no quorum; nothing was changed"),
            ProposeError::OutcomeUnknown => outcome_unknown(),
        }
    }
}

impl From<ReadError> for HttpError {
    fn from(error: ReadError) -> Self {
        match error {
            // Data that is missing here may be on nodes that cannot be reached.
            ReadError::NoQuorum => Self::unavailable("no quorum, so the latest state is unknown; try again later"),
            ReadError::Stopped => stopping(),
        }
    }
}

impl From<LoginError> for HttpError {
    fn from(refused: LoginError) -> Self {
        let message = refused.to_string();
        match refused {
            LoginError::WrongPassword
            | LoginError::WrongPasswordWithHint(_)
            | LoginError::NoAccessToken
            | LoginError::Expired { .. }
            | LoginError::NoTeam(_)
            | LoginError::InvalidIdToken(_)
            | LoginError::NoAccounts
            | LoginError::InvalidPersonalToken
            | LoginError::PersonalTokenExpired(_)
            | LoginError::Revoked
            | LoginError::AccountChanged
            | LoginError::RestoreEnded
            | LoginError::InvalidToken
            | LoginError::Malformed => Self::unauthorized(message),
            LoginError::SignOn(_) | LoginError::NoSession => Self::forbidden(message),
            LoginError::TooManyFailures(wait) => {
                Self::new(StatusCode::TOO_MANY_REQUESTS, Code::TooManyRequests, message)
                    .header(RETRY_AFTER, decimal(wait.as_secs()))
            }
            LoginError::Busy => Self::busy(message),
            LoginError::Unavailable(_) | LoginError::Issuer(_) | LoginError::Restoring => Self::unavailable(message),
            LoginError::Storage(error) => error.into(),
        }
    }
}

impl From<Refusal> for HttpError {
    fn from(refusal: Refusal) -> Self {
        let message = refusal.to_string();
        match refusal {
            Refusal::RepositoryUnknown => Self::not_found(Code::NameUnknown, message),
            Refusal::ManifestUnknown | Refusal::TagUnknown => Self::not_found(Code::ManifestUnknown, message),
            Refusal::BlobUnknown => Self::not_found(Code::BlobUnknown, message),
            Refusal::ContentMissing(digests) => content_missing(&digests),
            Refusal::ConditionFailed { current, .. } => condition_failed(message, current),
            Refusal::TagImmutable { .. } => {
                let message =
                    format!("{message}: it cannot be moved or deleted, so push a new image under another tag");
                Self::forbidden(message)
            }
            Refusal::Followed { .. } | Refusal::DocumentCopied { .. } | Refusal::Blocked { .. } => {
                Self::forbidden(message)
            }
            Refusal::DocumentsFull { .. } | Refusal::BlocksFull { .. } => Self::forbidden(message),
            Refusal::MediaTypeDiffers { .. } => Self::bad_request(Code::ManifestInvalid, message),
            Refusal::DocumentUnknown { .. } => Self::not_found(Code::Unsupported, message),
            Refusal::DocumentChanged { .. } | Refusal::RepositoryChanged | Refusal::NotNew => {
                Self::new(StatusCode::PRECONDITION_FAILED, Code::Denied, message)
            }
            Refusal::InChange { number, refusal } => Self::from(*refusal).in_change(number),
            Refusal::NodeUnknown => Self::not_found(Code::Unsupported, message),
            Refusal::OtherDraining { .. }
            | Refusal::NobodyRemains
            | Refusal::FollowConflict(_)
            | Refusal::RestoreConflict(_)
            | Refusal::ManifestNeeded
            | Refusal::ReferrerNotKept
            | Refusal::SecretsChanged => Self::conflict(message),
            Refusal::BlobInUse => {
                // A deleted manifest counts as well if the blob was pushed again after it.
                let message =
                    format!("{message}. If it is deleted already, the blob is deleted when its history expires");
                Self::undeletable(message, "GET, HEAD")
            }
            Refusal::ManifestInIndex => Self::undeletable(message, "GET, HEAD, PUT"),
            Refusal::QuotaExceeded { repositories, limit_bytes, used_bytes, needed_bytes, expected_room } => {
                quota_exceeded(&Quota { repositories, bytes: limit_bytes }, used_bytes, needed_bytes, expected_room)
            }
            Refusal::HoldersGone
            | Refusal::PromiseExpired
            | Refusal::RepositoryDeleting
            | Refusal::HandingOver
            | Refusal::Restoring(_) => Self::unavailable(message),
            Refusal::RequestExpired => outcome_unknown(),
        }
    }
}

impl From<StorageError> for HttpError {
    fn from(error: StorageError) -> Self {
        if matches!(error, StorageError::Full { .. }) {
            return Self::unavailable(
                "this node's disk is nearly full, or its storage limit is reached; pulls still work",
            );
        }
        // The panic has already been logged.
        if matches!(error, StorageError::Panicked) {
            return Self::internal();
        }
        if error.is_out_of_files() {
            tracing::warn!(%error, "refused a request because too many files are open");
            return Self::unavailable("this node has too many open files and connections");
        }
        disk_errors::note(&error);
        // Paths and the state of the disk concern the operator, not clients.
        tracing::error!(error = &error as &dyn std::error::Error, "storage failed during a request");
        Self::internal()
    }
}

impl From<BlobError> for HttpError {
    fn from(error: BlobError) -> Self {
        match error {
            BlobError::TooFewCopies | BlobError::Unreachable => Self::unavailable(error.to_string()),
            BlobError::Storage(error) => error.into(),
        }
    }
}

impl From<InvalidName> for HttpError {
    fn from(error: InvalidName) -> Self {
        let message = error.to_string();
        match error {
            InvalidName::Repository => Self::bad_request(Code::NameInvalid, message),
            // The specification has no code for tags.
            InvalidName::Tag => Self::bad_request(Code::ManifestInvalid, message),
            InvalidName::Document => Self::bad_request(Code::Unsupported, message),
        }
    }
}

impl From<ParseDigestError> for HttpError {
    fn from(error: ParseDigestError) -> Self {
        Self::bad_request(Code::DigestInvalid, error.to_string())
    }
}

impl From<PayloadError> for HttpError {
    fn from(error: PayloadError) -> Self {
        match error {
            PayloadError::Incomplete(_) | PayloadError::Io(_) => Self::cut_short(),
            PayloadError::Overflow => Self::new(StatusCode::PAYLOAD_TOO_LARGE, Code::SizeInvalid, error.to_string()),
            // The enum is non-exhaustive. Errors that actix-web adds will concern the body too.
            _ => Self::bad_request(Code::SizeInvalid, error.to_string()),
        }
    }
}

fn outcome_unknown() -> HttpError {
    HttpError::unavailable(
        "the outcome is unknown: the change may still take effect; check the current state before you retry",
    )
}

/// Runs the blocking work of a handler with [`blocking`], once it is the client's turn.
///
/// # Errors
/// The error that `work` returns; 429 if the client gets no turn; 500 if `work` panics; 503 while the node is stopping.
pub(crate) async fn blocking_http<T, E>(work: impl FnOnce() -> Result<T, E> + Send + 'static) -> Result<T, HttpError>
where
    T: Send + 'static,
    E: Into<HttpError> + Send + 'static,
{
    let output = run_after_waiting(BlockingWork::new(work)).await?;
    output.into_value::<Result<T, E>>().map_err(Into::into)
}

/// Runs blocking work like [`blocking_http`], for a request that has already waited for its turn.
pub(crate) async fn blocking_in_turn<T, E>(
    turn: Option<turns::Turn>,
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, HttpError>
where
    T: Send + 'static,
    E: Into<HttpError> + Send + 'static,
{
    let output = run_in_turn(turn, BlockingWork::new(work)).await?;
    output.into_value::<Result<T, E>>().map_err(Into::into)
}

async fn run_after_waiting(work: BlockingWork) -> Result<BlockingOutput, HttpError> {
    run_in_turn(fairness::turn().await?, work).await
}

async fn run_in_turn(turn: Option<turns::Turn>, work: BlockingWork) -> Result<BlockingOutput, HttpError> {
    // The work continues if the client disconnects, so it owns the turn. The turn is returned together with the result,
    // so that results cannot pile up in front of a busy worker.
    match blocking(move || (work.run_here(), turn)).await {
        Ok((output, _turn)) => Ok(output),
        Err(StorageError::Closed) => Err(stopping()),
        Err(error) => Err(error.into()),
    }
}

impl From<turns::Refused> for HttpError {
    fn from(refused: turns::Refused) -> Self {
        Self::busy(refused.to_string())
    }
}

fn stopping() -> HttpError {
    HttpError::unavailable("this node is stopping")
}

/// 412, with the digest that the tag points at in `ETag`.
fn condition_failed(message: String, current: Option<Digest>) -> HttpError {
    let error = HttpError::new(StatusCode::PRECONDITION_FAILED, Code::Denied, message);
    let error = error.detail(json!({ "current": current.map(|digest| digest.to_string()) }));
    match current {
        Some(digest) => error.header(ETAG, checked(format_args!("\"{digest}\""))),
        None => error,
    }
}

/// 403, with what makes room: deleting images, or only waiting.
fn quota_exceeded(quota: &Quota, used_bytes: u64, needed_bytes: u64, expected_room: Option<ExpectedRoom>) -> HttpError {
    let name = Quota::in_words(&quota.repositories);
    let limit = ByteSize(quota.bytes);
    let left = ByteSize(quota.bytes.saturating_sub(used_bytes));
    let needed = ByteSize(needed_bytes);
    let room_at = |room: ExpectedRoom| to_second(room.at_ms.div_ceil(1000));
    let advice = match expected_room {
        _ if needed_bytes > quota.bytes => "Ask an administrator for a larger quota".to_owned(),
        Some(room) => {
            let condition = match room.to_delete_bytes {
                0 => String::new(),
                bytes => format!(" if you delete {} of images now", ByteSize(bytes)),
            };
            format!(
                "Deleted images are kept so that they can be restored, and their allowance is full. There will be room at \
                 {}{condition}. If you cannot wait, ask an administrator for a larger quota",
                room_at(room)
            )
        }
        None => format!(
            "Delete images, or ask an administrator for a larger quota. `flotilla repository space {}` shows what takes the space",
            quota.path()
        ),
    };
    let message = format!("this needs {needed}, but only {left} of the quota for {name} ({limit}) are left. {advice}");
    let mut detail = json!({ "quota": quota.repositories, "limit_bytes": quota.bytes, "used_bytes": used_bytes });
    if let Some(room) = expected_room {
        detail["room_at"] = room_at(room).into();
    }
    HttpError::forbidden(message).detail(detail)
}

/// 400 with one error for each missing digest, so that clients see everything that they have to push.
fn content_missing(digests: &[Digest]) -> HttpError {
    let entry = |digest: &Digest| Entry {
        code: Code::ManifestBlobUnknown,
        message: format!("the manifest refers to {digest}, which is not in the repository: push it first"),
        detail: Some(json!({ "digest": digest })),
    };
    HttpError {
        status: StatusCode::BAD_REQUEST,
        entries: digests.iter().map(entry).collect(),
        headers: Vec::new(),
        is_withheld: false,
    }
}

#[cfg(test)]
mod tests {
    use actix_web::body::to_bytes;
    use flotilla_storage::Algorithm;

    use super::*;

    async fn body(error: HttpError) -> serde_json::Value {
        let response = error.error_response();
        assert_eq!(response.headers().get("content-type").unwrap(), "application/json");
        serde_json::from_slice(&to_bytes(response.into_body()).await.unwrap()).unwrap()
    }

    #[actix_web::test]
    async fn every_missing_digest_is_named() {
        let digests = [b"a", b"b"].map(|bytes| Digest::of(Algorithm::Sha256, bytes));
        let body = body(Refusal::ContentMissing(digests.to_vec()).into()).await;
        for (entry, digest) in body["errors"].as_array().unwrap().iter().zip(digests) {
            assert_eq!(entry["code"], "MANIFEST_BLOB_UNKNOWN");
            assert_eq!(entry["detail"]["digest"], digest.to_string());
        }
        assert_eq!(body["errors"].as_array().unwrap().len(), 2);
    }

    #[actix_web::test]
    async fn without_a_quorum_clients_are_told_when_to_come_back() {
        let response = HttpError::from(ProposeError::NoQuorum).error_response();
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(response.headers().get("retry-after").unwrap(), "1");
        assert_eq!(body(ProposeError::OutcomeUnknown.into()).await["errors"][0]["code"], "UNAVAILABLE");
    }

    #[actix_web::test]
    async fn what_others_need_cannot_be_deleted() {
        for (refusal, methods, advice) in [
            (Refusal::BlobInUse, "GET, HEAD", "delete the manifest first"),
            (Refusal::ManifestInIndex, "GET, HEAD, PUT", "delete the index first"),
        ] {
            let error = HttpError::from(refusal);
            let response = error.error_response();
            assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED);
            assert_eq!(response.headers().get("allow").unwrap(), methods);
            assert!(error.message().contains(advice), "{error}");
            assert_eq!(body(error).await["errors"][0]["code"], "DENIED");
        }
    }

    #[tokio::test]
    async fn a_panic_on_another_thread_is_an_internal_error_and_not_a_stop() {
        let error = blocking_http::<(), HttpError>(|| panic!("on purpose")).await.unwrap_err();
        assert_eq!(error.status_code(), StatusCode::INTERNAL_SERVER_ERROR);
    }

    #[test]
    fn too_many_open_files_are_a_reason_to_come_back() {
        for (code, status) in [(24, StatusCode::SERVICE_UNAVAILABLE), (5, StatusCode::INTERNAL_SERVER_ERROR)] {
            let error = StorageError::io(std::path::Path::new("blob"), std::io::Error::from_raw_os_error(code));
            let response = HttpError::from(error).error_response();
            assert_eq!((response.status(), response.headers().contains_key("retry-after")), (status, code == 24));
        }
    }

    #[actix_web::test]
    async fn codes_are_spelled_as_in_the_specification() {
        assert_eq!(
            body(HttpError::bad_request(Code::TooManyRequests, "x")).await["errors"][0]["code"],
            "TOOMANYREQUESTS"
        );
        assert_eq!(
            body(HttpError::bad_request(Code::BlobUploadUnknown, "x")).await["errors"][0]["code"],
            "BLOB_UPLOAD_UNKNOWN"
        );
    }
}
