//! Finishes an upload session: its bytes are made durable on enough nodes, and then linked through the log. The
//! order is never reversed (invariant I3).

use bytes::Bytes;
use flotilla_raft::{Answer, Body, Command, ProposeError, Refusal, WholeState as _, actor};
use flotilla_storage::{Digest, SealError, StagedDigests, StorageError};

use super::session::{SessionContent, SessionGuard, UploadError};
use crate::blobs::{BlobError, Blobs, Redundancy, ReplicaSource, Replication};
use crate::peers::client::Seal;
use crate::process::request_id;

impl SessionGuard {
    /// Ends the session. Its bytes become the blob `digest` of its repository. After an error, the session is as it was
    /// before this request. But once the bytes are durable here, only a retry of this request can end the session.
    /// Returns the revision of the link.
    pub(crate) async fn finish(self, digest: Digest) -> Result<u64, UploadError> {
        // All bytes have arrived, so a separate task finishes even if the client disconnects. Its retry finds the blob.
        let task =
            tokio::spawn(request_id::keep(actor::on_behalf_of(actor::current(), self.finish_and_clean_up(digest))));
        task.await.unwrap_or(Err(UploadError::OutcomeUnknown))
    }

    async fn finish_and_clean_up(mut self, digest: Digest) -> Result<u64, UploadError> {
        let result = self.store_and_link(digest).await.inspect_err(|error| self.session.uploads.note_failure(error));
        match &result {
            // A refusal ends the session too, because refused bytes would otherwise fill the disk.
            Ok(_) | Err(UploadError::Refused(_)) => {
                *self.content = SessionContent::Gone;
                self.session.cancel();
            }
            // The file is lost, so the session cannot continue.
            Err(_) if matches!(*self.content, SessionContent::Gone) => self.session.cancel(),
            Err(_) => self.roll_back().await?,
        }
        result
    }

    /// Verifies the digest, makes the bytes durable on enough nodes, and links the blob to its repository.
    async fn store_and_link(&mut self, digest: Digest) -> Result<u64, UploadError> {
        let blobs = self.session.uploads.blobs().clone();
        let wanted = blobs.redundancy(&self.session.repository);
        let replication = match &mut *self.content {
            SessionContent::Gone => return Err(UploadError::Unknown),
            SessionContent::Memory(buffer) => {
                if Digest::of(digest.algorithm(), buffer.bytes()) != digest {
                    return Err(UploadError::DigestMismatch { digest });
                }
                let body = Body::Inline(Bytes::copy_from_slice(buffer.bytes()));
                let size = buffer.bytes().len() as u64;
                blobs.make_room(&self.session.repository, &digest, size).await?;
                return finished(self.link(digest, size, body).await?);
            }
            SessionContent::Sealed { digest: sealed, .. } if *sealed != digest => {
                return Err(UploadError::DigestMismatch { digest });
            }
            SessionContent::Sealed { size, .. } => Replication::new(&blobs, digest, *size, ReplicaSource::File, wanted),
            SessionContent::File(file) => {
                let consensus = blobs.consensus();
                let repository = &self.session.repository;
                let size = file.writer.len();
                blobs.make_room(repository, &digest, size).await?;

                // Apply checks the quota again. Checking it here avoids copying bytes that would be refused.
                let registry = consensus.registry();
                let rules = consensus.rules();
                if let Some(refusal) = registry.over_quota(&rules, repository, &digest, size)?
                    && !registry.has_room_for_signature(&rules, repository, &digest, size)?
                {
                    return Err(UploadError::Refused(Box::pin(consensus.explained(refusal)).await));
                }

                let StagedDigests { content: actual, sums } = file.writer.digests(digest.algorithm()).await?;
                if actual != digest {
                    return Err(UploadError::DigestMismatch { digest });
                }
                if !blobs.consensus().is_in_touch() {
                    return Err(UploadError::NoQuorum);
                }
                self.seal(&blobs, digest, sums, wanted).await?
            }
        };

        let this = &*self;
        let size = replication.size();
        let answer = replication.commit(|body| this.link(digest, size, body)).await?;
        finished(answer)
    }

    /// Makes the file durable here and its copies on other nodes, all at the same time.
    async fn seal(
        &mut self,
        blobs: &Blobs,
        digest: Digest,
        sums: Digest,
        wanted: Redundancy,
    ) -> Result<Replication, UploadError> {
        let SessionContent::File(file) = std::mem::replace(&mut *self.content, SessionContent::Gone) else {
            return Err(UploadError::Unknown);
        };
        let size = file.writer.len();
        let mut replication = Replication::new(blobs, digest, size, ReplicaSource::File, wanted);
        let promises = file.fanout.seal(Seal { digest, size, sums });
        match file.writer.seal(digest).await {
            Ok(_) => {}
            Err(SealError::Storage(error)) => return Err(error.into()),
            Err(SealError::DigestMismatch { actual }) => {
                let what = format!("an upload with the digest {digest} was stored with the digest {actual}");
                return Err(StorageError::corrupt(what).into());
            }
        }
        blobs.local_blobs().stored(&digest);
        self.mark_sealed(digest, size);
        replication.count_or_send(promises);
        Ok(replication)
    }

    /// Proposes the link that makes the blob part of the session's repository.
    async fn link(&self, digest: Digest, size: u64, body: Body) -> Result<Answer, UploadError> {
        self.session.check_open()?;
        // The session's id is the request id, so a second digest would get the answer to the first one.
        if *self.session.proposed.get_or_init(|| digest) != digest {
            return Err(UploadError::DigestMismatch { digest });
        }
        let repository = self.session.repository.clone();
        let command = Command::LinkBlob { repository, digest, size, body };
        match self.session.uploads.blobs().consensus().propose(self.session.id, command).await {
            Ok(answer) => Ok(answer),
            Err(ProposeError::NoQuorum) => Err(UploadError::NoQuorum),
            Err(ProposeError::OutcomeUnknown) => Err(UploadError::OutcomeUnknown),
        }
    }
}

impl From<BlobError> for UploadError {
    fn from(error: BlobError) -> Self {
        match error {
            BlobError::TooFewCopies | BlobError::Unreachable => Self::NoQuorum,
            BlobError::Storage(error) => Self::Storage(error),
        }
    }
}

fn finished(answer: Answer) -> Result<u64, UploadError> {
    match answer.result {
        Ok(_) => Ok(answer.revision),
        Err(refusal @ (Refusal::QuotaExceeded { .. } | Refusal::RepositoryDeleting)) => {
            Err(UploadError::Refused(refusal))
        }
        // Any other refusal means that the log advanced too far while the link waited. A retry settles the outcome.
        Err(refusal) => {
            tracing::warn!(%refusal, "cannot link an upload to its repository");
            Err(UploadError::OutcomeUnknown)
        }
    }
}
