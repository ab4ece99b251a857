//! Scans, SBOMs and records of builds.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| flotilla::properties::report(bytes));
