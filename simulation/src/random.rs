//! Makes all randomness of this process depend on the seed.

use std::sync::atomic::{AtomicU64, Ordering};

use rand::SeedableRng;
use rand::rngs::SmallRng;

static STATE: AtomicU64 = AtomicU64::new(0);

/// Must be called before anything asks the system for random bytes.
pub(crate) fn seed_process(seed: u64) {
    STATE.store(mixed(seed), Ordering::Relaxed);
}

/// A generator for one purpose. If a fault is removed from a plan, the other generators give the same numbers as before.
pub(crate) fn generator(seed: u64, purpose: u64) -> SmallRng {
    SmallRng::seed_from_u64(mixed(seed) ^ purpose)
}

/// The steps of SplitMix64.
fn mixed(value: u64) -> u64 {
    let value = (value ^ value >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ value >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ value >> 31
}

/// Replaces the function of the C library. Election timeouts, UUIDs, hash maps and tokio's `select!` all get their
/// randomness from it, and have no other way to be seeded.
///
/// # Safety
/// `buffer` must be valid for `length` bytes.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    for at in 0..length {
        let byte = mixed(STATE.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed)) as u8;
        // SAFETY: the caller's buffer has `length` bytes.
        unsafe { buffer.add(at).write(byte) };
    }
    length as isize
}
