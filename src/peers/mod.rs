//! How a node deals with the other nodes of its cluster. It has an identity ([`node_id`]), trusts them by the cluster [`secret`], and
//! calls them through the [`client`], nearest first ([`order`]). The [`supervisor`] runs the work that only the leader does, and tells
//! the others how it goes.
//!
//! It **never** carries the messages of Raft, which has a client of its own, and never talks to another site.

pub(crate) mod client;
pub(crate) mod node_id;
pub(crate) mod order;
pub(crate) mod secret;
pub(crate) mod supervisor;
