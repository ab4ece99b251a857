//! The archive of a Helm chart, and its README.
#![no_main]

use std::hash::{DefaultHasher, Hasher};

/// A README of the greatest length takes many times as long as the input itself, so only one input in so many makes one.
const REPEATED_ONE_IN: u64 = 64;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    flotilla::properties::chart(bytes);
    // By a hash, so that a failure can be repeated, and the fuzzer cannot learn to prefer the slow inputs.
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    if hasher.finish().is_multiple_of(REPEATED_ONE_IN) {
        flotilla::properties::repeated_readme(bytes);
    }
});
