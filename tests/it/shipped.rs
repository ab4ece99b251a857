//! What only the files of a release have: a static C library, and the notices of other people's work.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::fixture::ROOT;

/// Returns the standard output of a command that must succeed.
fn output(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// `deploy/try-names` tests the released binary, with the modules of another distribution.
#[test]
#[ignore = "needs test tools"]
fn a_static_program_looks_up_names_without_the_modules_of_the_machine() -> Result<()> {
    chaos_tests::namespaces::require()?;
    let folder = tempfile::tempdir()?;
    let program = format!(
        r#"#[path = "{ROOT}/src/process/name_service.rs"] mod name_service;
        fn main() {{
            if std::env::args().len() > 1 {{ name_service::use_built_in_sources() }}
            let host = std::net::ToSocketAddrs::to_socket_addrs("localhost:1");
            print!("{{}} {{}}", host.is_ok(), std::env::home_dir().is_some());
        }}"#
    );
    fs::write(folder.path().join("main.rs"), program)?;
    fs::write(folder.path().join("nsswitch.conf"), "hosts: missing\npasswd: missing\n")?;
    let flags = ["--edition=2024", "-Ctarget-feature=+crt-static", "--out-dir"];
    output(Command::new("rustc").args(flags).arg(folder.path()).arg(folder.path().join("main.rs")))?;
    for (argument, found) in [("", "false false"), ("restricted", "true true")] {
        let script = format!("mount --bind nsswitch.conf /etc/nsswitch.conf && exec env -i ./main {argument}");
        let said =
            output(Command::new("unshare").args(["--mount", "--net", "sh", "-c", &script]).current_dir(&folder))?;
        ensure!(said == found, "{argument}: {said}");
    }
    Ok(())
}

#[test]
#[ignore = "needs test tools"]
fn everything_in_a_release_has_its_licence_notice() -> Result<()> {
    ensure!(fs::exists("/etc/debian_version")?, "releases are built on Debian and its derivatives");
    let notices = output(Command::new(format!("{ROOT}/deploy/build-notices")).arg("--image"))?;
    for (part, text) in [
        ("jemalloc/COPYING", "Jason Evans"),
        ("third_party/fiat/LICENSE", "fiat-crypto"),
        ("\ngovernor ", "Andreas Fuchs"),
        ("The Rust standard library", "The Rust Project Developers"),
        ("apt-get source glibc=", "GNU LESSER GENERAL PUBLIC LICENSE"),
        ("apt-get source ca-certificates=", "Mozilla Public License Version 2.0"),
    ] {
        ensure!(notices.contains(part) && notices.contains(text), "{part}: {text}");
    }
    ensure!(
        !notices.contains("\nproptest ") && !notices.contains(&*fs::canonicalize(ROOT)?.to_string_lossy()),
        "it names what a release does not contain"
    );
    Ok(())
}
