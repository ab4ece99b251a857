//! Tags such as `sha256-….sig`, which attach something to the manifest in their name.

use flotilla_raft::Tag;
use flotilla_storage::Digest;

/// What a companion tag points at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Companion {
    /// Signatures by cosign.
    Signatures,
    /// Attestations by cosign.
    Attestations,
    /// An SBOM that cosign has attached.
    Sbom,
    /// An index of referrers, which clients keep if a registry does not list them.
    Referrers,
}

impl Companion {
    pub(crate) const ALL: [Self; 4] = [Self::Signatures, Self::Attestations, Self::Sbom, Self::Referrers];

    /// The kind of a tag that is named after a manifest; `None` for other tags and unknown suffixes.
    pub(crate) fn of(tag: &Tag) -> Option<Self> {
        let subject = tag.companion_of()?;
        Self::ALL.into_iter().find(|kind| kind.tag(&subject).as_ref() == Some(tag))
    }

    /// The tag for a manifest; `None` if the digest is too long for a tag.
    pub(crate) fn tag(self, subject: &Digest) -> Option<Tag> {
        let suffix = match self {
            Self::Signatures => ".sig",
            Self::Attestations => ".att",
            Self::Sbom => ".sbom",
            // The distribution specification truncates the digest («Referrers Tag Schema»).
            Self::Referrers => {
                return format!("{}-{:.64}", subject.algorithm().name(), subject.hex().to_string()).parse().ok();
            }
        };
        Tag::companion(subject, suffix)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;

    use super::*;

    #[test]
    fn a_tag_says_what_it_attaches() {
        let digest = Digest::of(Algorithm::Sha256, b"");
        for kind in Companion::ALL {
            assert_eq!(Companion::of(&kind.tag(&digest).unwrap()), Some(kind));
        }
        assert_eq!(Companion::of(&Tag::companion(&digest, ".cache").unwrap()), None);
    }

    #[test]
    fn the_tag_for_referrers_has_at_most_64_digits() {
        let digest = Digest::of(Algorithm::Sha512, b"");
        assert_eq!(Companion::Referrers.tag(&digest).unwrap().as_str(), &digest.to_string().replace(':', "-")[..71]);
    }
}
