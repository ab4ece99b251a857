//! The registry itself: images come in, are served, and are deleted again.
//!
//! - [`oci`] is the Distribution API, and [`uploads`] turns the bytes of clients into blobs.
//! - [`view`] is what one client may read, and [`image`] says which manifests and blobs belong to an image.
//! - [`maintenance`] does the work in the background: retention, garbage collection, repair and scrubs. It spares what
//!   [`other_clusters`] report to be running.
//! - [`undo`] takes back what an account did.
//!
//! It **never** writes to the state: it proposes a command, and the state machine of `raft/` decides.

pub(crate) mod image;
pub(crate) mod maintenance;
pub(crate) mod oci;
pub(crate) mod other_clusters;
pub(crate) mod undo;
pub(crate) mod uploads;
pub(crate) mod view;
