//! The archive of a Helm chart, and its README.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    flotilla::properties::chart(bytes);
});
