//! All key prefixes of the metadata store.

macro_rules! keyspaces {
    ($($(#[$doc:meta])* $space:ident = $byte:literal,)+) => {
        /// The first byte of every row's key.
        ///
        /// The bytes are permanent: each keeps its meaning forever. Add variants, but never reuse or renumber them.
        #[repr(u8)]
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum Keyspace {
            $($(#[$doc])* $space = $byte,)+
        }

        impl Keyspace {
            /// All keyspaces, for tools that walk the whole state.
            pub const ALL: [Self; [$($byte),+].len()] = [$(Self::$space,)+];
        }
    };
}

keyspaces! {
    /// Single rows about the state itself: the applied log id, the membership, the rules.
    Meta = b'm',
    /// Repositories.
    Repository = b'r',
    /// Tags.
    Tag = b't',
    /// Manifests of a repository.
    Manifest = b'f',
    /// The blobs of a repository.
    Link = b'l',
    /// What the state knows about a digest across repositories, with its bytes if they are stored in the state.
    Blob = b'b',
    /// Digests that are stored as files.
    File = b'F',
    /// Requests that were already answered.
    Request = b'q',
    /// Parts of rows that are longer than the limit for values.
    Part = b'p',
    /// The versions of each tag, newest first.
    History = b'h',
    /// Changes of tags and manifests, in order.
    Change = b'c',
    /// Manifests that refer to another manifest, by subject.
    Referrer = b's',
    /// How many manifests of a repository name a digest that the repository has no link to.
    Use = b'u',
    /// Unused content, ordered by the time at which it became unused.
    Garbage = b'g',
    /// Digests whose files were collected, and when.
    Collected = b'x',
    /// Deleted manifests that are kept because the history of a tag names them.
    Former = b'd',
    /// How many indexes of a repository have a manifest as their child.
    Child = b'k',
    /// The versions of each document, newest first.
    Document = b'o',
    /// Tags that used to point at a manifest, by manifest.
    Pair = b'a',
    /// Tags that point at a manifest, by manifest.
    Tagged = b'T',
    /// When a manifest last lost a tag.
    Untagged = b'n',
    /// When a manifest was last pulled.
    Pulled = b'P',
    /// The size of all repositories below a path.
    Folder = b'z',
    /// Manifests that came from another registry.
    Fetched = b'v',
    /// The indexes that list a manifest, by manifest.
    Listing = b'i',
    /// Blobs that were deleted from a repository, and are kept because deleted manifests name them.
    Shelf = b'e',
    /// The images that other Kubernetes clusters have reported.
    Reported = b'R',
    /// Manifests that the source of a follower has deleted, and that may still be needed here.
    Postponed = b'w',
    /// How often repositories and their manifests were pulled.
    PullCount = b'C',
    /// What counts towards each quota.
    Quota = b'Q',
    /// Manifests that have lost their last tag, and that a rule deletes.
    Condemned = b'N',
    /// How many condemned manifests of a repository name a blob.
    CondemnedUse = b'U',
}

impl Keyspace {
    /// The first byte of the keys in this keyspace.
    pub fn prefix(self) -> u8 {
        self as u8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_are_the_released_bytes() {
        let bytes: Vec<u8> = Keyspace::ALL.iter().map(|space| space.prefix()).collect();
        assert_eq!(bytes, b"mrtflbFqphcsugxdkoaTnPzvieRwCQNU");
    }
}
