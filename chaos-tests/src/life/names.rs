//! The few repositories, tags and manifests that sequences use. A name says what a manifest consists of, so a step means the
//! same after shrinking has removed the steps before it.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use anyhow::{Context as _, Error, Result};

/// Images of different families share only their base layer.
pub(super) const FAMILIES: u8 = 4;

/// The tags that people choose.
pub(super) const RELEASES: [&str; 4] = ["v1", "v2", "latest", "nightly"];

/// Defines an enum whose variants have a word in the text of a sequence.
macro_rules! words {
    ($(#[$meta:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident = $word:literal,)+ }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum $name { $($(#[$doc])* $variant,)+ }

        impl $name {
            pub(super) const ALL: &[Self] = &[$(Self::$variant,)+];
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                formatter.write_str(match self { $(Self::$variant => $word,)+ })
            }
        }

        impl std::str::FromStr for $name {
            type Err = anyhow::Error;

            fn from_str(text: &str) -> anyhow::Result<Self> {
                let found = Self::ALL.iter().copied().find(|one| one.to_string() == text);
                found.ok_or_else(|| anyhow::anyhow!("{text:?} is none of {}", [$($word),+].join(", ")))
            }
        }
    };
}
pub(super) use words;

words! {
    Repository {
        App = "team/app",
        Web = "team/web",
        /// Cached. Its upstream lists referrers.
        Hub = "hub/app",
        /// Cached. Its upstream has no API for referrers.
        OldHub = "hub/old",
        /// The signer's own.
        Signatures = "signatures",
    }
}

words! {
    Shape {
        Amd = "amd",
        Arm = "arm",
        /// Another image for amd64.
        Fix = "fix",
        /// An attestation as BuildKit lists it in an index.
        Provenance = "provenance",
        /// An index of `amd` and `arm`.
        Multi = "multi",
        /// An index of `multi`.
        Nested = "nested",
        /// An index of `fix` and `arm`.
        Patched = "patched",
        /// An index of `amd` and `provenance`.
        Built = "built",
    }
}

words! {
    /// How something is attached to an image.
    Layout {
        /// A signature under the tag `sha256-….sig`.
        Sig = "sig",
        /// A signed scan under the tag `sha256-….att`.
        Att = "att",
        /// An unsigned SBOM under the tag `sha256-….sbom`.
        Sbom = "sbom",
        /// A signature as a referrer.
        Bundle = "bundle",
        /// A signed scan as a referrer.
        Scan = "scan",
        /// An index of `bundle` under the tag `sha256-…`.
        Fallback = "fallback",
    }
}

words! {
    Architecture {
        Amd64 = "amd64",
        Arm64 = "arm64",
    }
}

impl Repository {
    pub(super) fn is_cached(self) -> bool {
        matches!(self, Self::Hub | Self::OldHub)
    }
}

/// An image such as `multi1`, or one of its attachments, such as `multi1.sig`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Manifest {
    pub(super) family: u8,
    pub(super) shape: Shape,
    pub(super) layout: Option<Layout>,
}

/// A configuration or a layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Blob {
    Base,
    /// `{}`, the configuration of all referrers.
    Empty,
    Config(Manifest),
    Layer(Manifest),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tag {
    Release(&'static str),
    /// The tag `sha256-…` of this attachment.
    Of(Manifest),
}

impl Manifest {
    /// Every manifest, each after those that it names.
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let images = (1..=FAMILIES).flat_map(|family| Shape::ALL.iter().map(move |shape| Self::image(*shape, family)));
        images.flat_map(|image| [image].into_iter().chain(image.attachments()))
    }

    pub(super) fn image(shape: Shape, family: u8) -> Self {
        Self { family, shape, layout: None }
    }

    pub(super) fn attachment(self, layout: Layout) -> Self {
        Self { layout: Some(layout), ..self }
    }

    /// All that can be attached to it.
    pub(super) fn attachments(self) -> impl Iterator<Item = Self> {
        Layout::ALL.iter().filter(move |_| self.layout.is_none()).map(move |layout| self.attachment(*layout))
    }

    /// The image that it is attached to.
    pub(super) fn subject(self) -> Option<Self> {
        self.layout.map(|_| Self { layout: None, ..self })
    }

    pub(super) fn is_referrer(self) -> bool {
        matches!(self.layout, Some(Layout::Bundle | Layout::Scan))
    }

    /// The tag under which tools look for this attachment.
    pub(super) fn own_tag(self) -> Option<Tag> {
        (self.layout.is_some() && !self.is_referrer()).then_some(Tag::Of(self))
    }

    /// The manifests that it lists, if it is an index.
    pub(super) fn children(self) -> Vec<Self> {
        let shapes: &[Shape] = match (self.layout, self.shape) {
            (Some(Layout::Fallback), _) => return vec![self.attachment(Layout::Bundle)],
            (None, Shape::Multi) => &[Shape::Amd, Shape::Arm],
            (None, Shape::Nested) => &[Shape::Multi],
            (None, Shape::Patched) => &[Shape::Fix, Shape::Arm],
            (None, Shape::Built) => &[Shape::Amd, Shape::Provenance],
            _ => &[],
        };
        shapes.iter().map(|shape| Self::image(*shape, self.family)).collect()
    }

    /// It and the manifests inside it, at any depth.
    pub(super) fn tree(self) -> BTreeSet<Self> {
        self.tree_through(&|_| true)
    }

    /// The part of [`Self::tree`] that is known to somebody who can only read some indexes.
    pub(super) fn tree_through(self, is_readable: &impl Fn(Self) -> bool) -> BTreeSet<Self> {
        let children = self.children().into_iter().filter(|_| is_readable(self));
        children.flat_map(|child| child.tree_through(is_readable)).chain([self]).collect()
    }

    pub(super) fn architecture(self) -> Option<Architecture> {
        match (self.layout, self.shape) {
            (None, Shape::Amd | Shape::Fix) => Some(Architecture::Amd64),
            (None, Shape::Arm) => Some(Architecture::Arm64),
            _ => None,
        }
    }

    /// The manifests that a machine reads, from this one down. The last is an index if there is no image for the machine.
    pub(super) fn path(self, architecture: Architecture) -> Vec<Self> {
        let fits = |child: &Self| child.architecture() == Some(architecture) || !child.children().is_empty();
        std::iter::successors(Some(self), |index| index.children().into_iter().find(fits)).collect()
    }

    /// Its configuration, and then its layers.
    pub(super) fn blobs(self) -> Vec<Blob> {
        if !self.children().is_empty() {
            Vec::new()
        } else if self.is_referrer() {
            vec![Blob::Empty, Blob::Layer(self)]
        } else if self.architecture().is_some() {
            vec![Blob::Config(self), Blob::Base, Blob::Layer(self)]
        } else {
            vec![Blob::Config(self), Blob::Layer(self)]
        }
    }
}

impl Tag {
    /// Whether `v*` matches it.
    pub(super) fn is_version(self) -> bool {
        matches!(self, Self::Release(name) if name.starts_with('v'))
    }
}

/// `team/app:v1`, `team/app@multi1` or `team/app:v1@multi1`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Reference {
    pub(super) repository: Repository,
    pub(super) tag: Option<Tag>,
    pub(super) manifest: Option<Manifest>,
}

impl Reference {
    pub(super) fn by_tag(repository: Repository, tag: Tag) -> Self {
        Self { repository, tag: Some(tag), manifest: None }
    }

    pub(super) fn by_digest(repository: Repository, manifest: Manifest) -> Self {
        Self { repository, tag: None, manifest: Some(manifest) }
    }

    /// The tag, unless a digest overrides it.
    pub(super) fn lone_tag(self) -> Option<Tag> {
        self.tag.filter(|_| self.manifest.is_none())
    }
}

impl fmt::Debug for Manifest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{}", self.shape, self.family)?;
        self.layout.map_or(Ok(()), |layout| write!(formatter, ".{layout}"))
    }
}

impl fmt::Debug for Tag {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Release(name) => formatter.write_str(name),
            Self::Of(attachment) => attachment.fmt(formatter),
        }
    }
}

impl fmt::Debug for Reference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.repository)?;
        self.tag.map_or(Ok(()), |tag| write!(formatter, ":{tag:?}"))?;
        self.manifest.map_or(Ok(()), |manifest| write!(formatter, "@{manifest:?}"))
    }
}

impl FromStr for Reference {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (name, manifest) = text.split_once('@').map_or((text, None), |(name, manifest)| (name, Some(manifest)));
        let (repository, tag) = name.split_once(':').map_or((name, None), |(repository, tag)| (repository, Some(tag)));
        let tag = tag.map(|tag| RELEASES.into_iter().find(|known| *known == tag).context("unknown tag"));
        let manifest = manifest
            .map(|manifest| Manifest::all().find(|known| format!("{known:?}") == manifest).context("unknown manifest"));
        anyhow::ensure!(tag.is_some() || manifest.is_some(), "{text} has neither a tag nor a manifest");
        let tag = tag.transpose()?.map(Tag::Release);
        Ok(Self { repository: repository.parse()?, tag, manifest: manifest.transpose()? })
    }
}
