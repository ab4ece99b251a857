//! What an image is: a manifest with everything below it, and everything that is attached to it.
//!
//! Whatever keeps, deletes, copies, blocks, checks or shows images asks this module, so that all of them agree (ADR
//! 0018). [`Manifest`] reads a document, and [`ImageGraph`] follows the manifests of a repository: down to the parts of
//! an image, sideways to its attachments, and up to the indexes that contain it. Nothing here decides whether a
//! manifest is valid, or talks to another node.

mod artifact;
mod companion;
mod descent;
mod former_tags;
mod graph;
mod manifest;
mod merge;
mod name;
mod parts;
mod platform;
mod runnable;

pub(crate) use artifact::{Artifact, TITLE};
pub(crate) use companion::Companion;
pub(crate) use descent::Descent;
pub(crate) use former_tags::former_tags;
pub(crate) use graph::ImageGraph;
pub(crate) use manifest::{Descriptor, Manifest, is_index};
pub(crate) use merge::{Merged, merged};
pub(crate) use name::{ImageName, Pointer, ShortDigest, digest_key, without_host};
pub(crate) use parts::OmittedPart;
pub(crate) use platform::Platform;
pub(crate) use runnable::may_configure_container;
