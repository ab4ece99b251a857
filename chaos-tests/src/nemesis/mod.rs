//! One fault per file. A fault is done and, where it can be, undone; what it means is for scenarios to say.

mod dead_machine;
mod full_disk;
mod kill_all;
mod network;
mod pause;
mod sickness;
mod stop;
mod syncs;
mod throttle;

pub use dead_machine::DeadMachine;
pub use full_disk::FullDisk;
pub use kill_all::kill_all;
pub use network::{Cut, Slow};
pub use pause::Paused;
pub use sickness::{Course, Sickness};
pub use stop::stop;
pub use syncs::Syncs;
pub use throttle::Throttled;
