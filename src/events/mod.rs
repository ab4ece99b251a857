//! Reports changes in the registry to other programs. [`hooks`] posts events to their URLs, and [`watch`] streams
//! events to clients that subscribe.
//!
//! Both read changes that are already committed. They **never** delay or refuse a push.

pub(crate) mod hooks;
pub(crate) mod watch;
