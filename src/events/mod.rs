//! Tells other programs what has changed in the registry. [`hooks`] posts events to their URLs, and [`watch`] streams them to clients
//! that subscribe.
//!
//! Both read changes that are already committed. They **never** delay or refuse a push.

pub(crate) mod hooks;
pub(crate) mod watch;
