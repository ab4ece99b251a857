//! The rules that need requests of their own: they ask the registry, try what it has said, and compare.

pub(super) mod audited;
pub(super) mod blocked;
pub(super) mod clocks;
pub(super) mod forecasts;
pub(super) mod promoted;
pub(super) mod served;
pub(super) mod undo;
pub(super) mod withheld;
