//! Cargo only builds the program of a package that has an integration test. With this one, `cargo test --workspace` builds
//! what `tests/it` and `chaos-tests` start.

use std::process::Command;

#[test]
fn the_program_reports_the_version_of_its_sources() {
    let output = Command::new(env!("CARGO_BIN_EXE_flotilla")).arg("--version").output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(printed.starts_with(concat!("flotilla ", env!("CARGO_PKG_VERSION"))), "{printed}");
}
