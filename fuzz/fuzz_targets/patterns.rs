//! Patterns for names.
#![no_main]

libfuzzer_sys::fuzz_target!(|text: &str| {
    flotilla::properties::pattern(text);
});
