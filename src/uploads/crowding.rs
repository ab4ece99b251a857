//! Chooses the upload to end when a node has too many, so that the client that causes a shortage is the one that pays.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::RepositoryName;

/// A client that continues its upload does so within this time.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(3);

/// The client that an upload counts towards.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Uploader {
    /// It has logged in.
    Account(Arc<str>),
    /// It has not, so only its address tells it from others.
    Address(IpAddr),
}

/// What matters about an open upload.
pub(super) struct OpenUpload<'a> {
    pub(super) uploader: &'a Uploader,
    pub(super) repository: &'a RepositoryName,
    /// How long ago it was last used; `None` while a request is using it.
    pub(super) idle: Option<Duration>,
    /// Whether it has no bytes yet.
    pub(super) is_empty: bool,
}

/// The position of the upload that makes room for a new one: the longest idle one of the client that has the most. `None`
/// if the newcomer should wait, because that would only break a push that is under way and has an equal claim.
pub(super) fn displaced(open: &[OpenUpload<'_>], newcomer: &Uploader, repository: &RepositoryName) -> Option<usize> {
    let shares = shares(open);
    let own = shares.get(newcomer).map_or(0, |share| share.uploads);
    first_to_end(open, &shares, |upload, share| {
        let is_abandoned = upload.is_empty || upload.idle >= Some(PAUSE_MAX);
        // Clients without a login may share an address, but rarely a repository as well.
        let is_other_push = upload.uploader == newcomer && upload.repository != repository;
        share.uploads > own + 1 || (share.uploads >= own && (is_abandoned || is_other_push))
    })
}

/// The position of the longest idle upload of the client that has the most. Unless it `is_urgent`, it must look abandoned.
pub(super) fn surplus(open: &[OpenUpload<'_>], is_urgent: bool) -> Option<usize> {
    let shares = shares(open);
    let most = shares.values().map(|share| share.uploads).max()?;
    first_to_end(open, &shares, |upload, share| is_urgent || (share.uploads == most && upload.idle >= Some(PAUSE_MAX)))
}

/// What one client has open.
#[derive(Clone, Copy, Default)]
struct Holdings {
    uploads: usize,
    empty: usize,
}

fn shares<'a>(open: &[OpenUpload<'a>]) -> HashMap<&'a Uploader, Holdings> {
    let mut shares = HashMap::<_, Holdings>::new();
    for upload in open {
        let share = shares.entry(upload.uploader).or_default();
        share.uploads += 1;
        share.empty += usize::from(upload.is_empty);
    }
    shares
}

fn first_to_end(
    open: &[OpenUpload<'_>],
    shares: &HashMap<&Uploader, Holdings>,
    may_end: impl Fn(&OpenUpload<'_>, Holdings) -> bool,
) -> Option<usize> {
    let ranked = open.iter().enumerate().filter_map(|(position, upload)| {
        let idle = upload.idle?;
        let share = *shares.get(upload.uploader)?;
        // Empty uploads lose nothing. But if there are only a few, they have just been opened and are about to be used.
        let is_spare = upload.is_empty && 2 * share.empty >= share.uploads;
        may_end(upload, share).then_some((share.uploads, is_spare, idle, position))
    });
    ranked.max().map(|(.., position)| position)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each upload is its account, its bytes, and for how many seconds it has been idle.
    fn ended(uploads: &[(&str, u64, Option<u64>)], newcomer: &str) -> Option<usize> {
        let repository: RepositoryName = "app".parse().expect("a name");
        let uploaders: Vec<_> = uploads.iter().map(|(name, ..)| Uploader::Account((*name).into())).collect();
        let open = uploads.iter().zip(&uploaders).map(|((_, bytes, idle_s), uploader)| OpenUpload {
            uploader,
            repository: &repository,
            idle: idle_s.map(Duration::from_secs),
            is_empty: *bytes == 0,
        });
        displaced(&open.collect::<Vec<_>>(), &Uploader::Account(newcomer.into()), &repository)
    }

    #[test]
    fn the_client_with_the_most_uploads_loses_its_oldest_idle_one() {
        let open = [("alice", 0, Some(900)), ("ci", 1, None), ("ci", 1, Some(1)), ("ci", 1, Some(2))];
        assert_eq!(ended(&open, "bob"), Some(3));
        assert_eq!(ended(&open, "alice"), Some(3));
    }

    #[test]
    fn the_client_with_the_most_uploads_waits_rather_than_end_those_of_others() {
        assert_eq!(ended(&[("alice", 0, Some(900)), ("ci", 1, Some(1)), ("ci", 1, None)], "ci"), None);
    }

    #[test]
    fn pushes_under_way_are_not_ended_for_a_client_with_an_equal_claim() {
        assert_eq!(ended(&[("alice", 1, Some(1)), ("ci", 1, Some(2))], "bob"), None);
        assert_eq!(ended(&[("alice", 1, Some(1)), ("ci", 1, Some(60))], "bob"), Some(1));
    }

    #[test]
    fn a_push_under_way_only_loses_its_file_if_that_is_urgent() {
        let (uploader, repository) = (Uploader::Account("ci".into()), "app".parse().expect("a name"));
        let open =
            |idle| [OpenUpload { uploader: &uploader, repository: &repository, idle: Some(idle), is_empty: false }];
        assert_eq!(surplus(&open(Duration::ZERO), false), None);
        assert_eq!([surplus(&open(Duration::ZERO), true), surplus(&open(PAUSE_MAX), false)], [Some(0); 2]);
    }

    #[test]
    fn an_upload_that_was_just_opened_outlives_abandoned_ones() {
        assert_eq!(ended(&[("ci", 0, Some(0)), ("ci", 1, Some(60)), ("ci", 1, Some(50))], "ci"), Some(1));
        assert_eq!(ended(&[("ci", 0, Some(0)), ("ci", 1, Some(60)), ("ci", 0, Some(1))], "ci"), Some(2));
    }
}
