//! The way in which tests are built and run: they test what is shipped, and none can hang.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use chaos_tests::tools;

use crate::fixture::ROOT;

/// Features that only test builds have. Each adds functions that the product does not call, or only changes how fast a
/// pattern is matched.
const ONLY_IN_TESTS: [(&str, &[&str]); 4] = [
    ("aho-corasick", &["default"]),
    ("hyper", &["server"]),
    ("regex-automata", &["dfa-build", "dfa-search", "nfa", "perf"]),
    ("tokio", &["test-util"]),
];

/// The features of each package, by its name and version, if cargo selects packages with these arguments.
fn features(arguments: &[&str]) -> Result<BTreeMap<String, BTreeSet<String>>> {
    let output = Command::new(env!("CARGO"))
        .current_dir(ROOT)
        // A wrapper such as sccache is not among the programs that tests find.
        .env("RUSTC_WRAPPER", "")
        .args(["tree", "--locked", "--no-default-features", "--prefix", "none", "--format", "{p}|{f}"])
        .args(arguments)
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let mut found = BTreeMap::<String, BTreeSet<String>>::new();
    for line in std::str::from_utf8(&output.stdout)?.lines().filter(|line| !line.is_empty()) {
        let (package, features) = line.trim_end_matches(" (*)").split_once('|').context("features")?;
        found.entry(package.to_owned()).or_default().extend(features.split_terminator(',').map(str::to_owned));
    }
    Ok(found)
}

#[test]
fn tests_and_releases_build_the_dependencies_with_the_same_features() -> Result<()> {
    let shipped = features(&["--package", "flotilla", "--edges", "normal,no-proc-macro"])?;
    let tested = features(&["--workspace", "--edges", "normal,dev,no-proc-macro"])?;
    ensure!(shipped.keys().any(|package| package.starts_with("serde_json ")), "{shipped:?}");
    let mut differences = Vec::new();
    for (package, features) in &shipped {
        let accepted = ONLY_IN_TESTS.iter().find(|(name, _)| package.split(' ').next() == Some(name));
        let accepted = accepted.map_or(&[][..], |(_, features)| features);
        let added = tested[package].difference(features).filter(|feature| !accepted.contains(&feature.as_str()));
        differences.extend(added.map(|feature| format!("{package}: {feature}")));
    }
    ensure!(differences.is_empty(), "only tests have these features; turn them on in Cargo.toml: {differences:#?}");
    Ok(())
}

#[test]
fn make_test_reuses_every_crate_that_make_dev_has_built() -> Result<()> {
    let tested = features(&["--workspace", "--edges", "normal,build,dev"])?;
    for (package, features) in features(&["--workspace", "--edges", "normal,build"])? {
        let added = Vec::from_iter(tested[&package].difference(&features));
        ensure!(added.is_empty(), "a dev-dependency adds {added:?} to {package}: turn that on in [dependencies]");
    }
    Ok(())
}

/// Runs a script in the place of a test program, with a limit of one second. Returns its status and output.
fn limited(script: &str) -> Result<(Option<i32>, String)> {
    limited_with(&[], script)
}

fn limited_with(variables: &[(&str, &str)], script: &str) -> Result<(Option<i32>, String)> {
    let folder = tempfile::tempdir()?;
    fs::create_dir(folder.path().join("deps"))?;
    let program = folder.path().join("deps/sh");
    symlink("/bin/sh", &program)?;
    let mut command = Command::new(format!("{ROOT}/tests/tools/run-test"));
    let output = command
        .arg(program)
        .args(["-c", script])
        .env("TEST_TIME_LIMIT", "1")
        .envs(variables.iter().copied())
        .output()?;
    Ok((output.status.code(), String::from_utf8(output.stdout)?))
}

#[test]
fn tests_do_not_see_the_logins_of_whoever_runs_them() -> Result<()> {
    let (_, said) = limited("echo $XDG_CONFIG_HOME $DOCKER_CONFIG")?;
    ensure!(said.matches("/deps/sh.config").count() == 2, "{said}");
    Ok(())
}

#[test]
fn tests_only_get_the_variables_that_are_meant_for_them() -> Result<()> {
    let foreign = [
        "FLOTILLA_URL",
        "FLOTILLA_LISTEN",
        "https_proxy",
        "ALL_PROXY",
        "KUBECONFIG",
        "AWS_REGION",
        "GIT_DIR",
        "TMPDIR",
        "HOME",
    ];
    let mut variables = Vec::from(foreign.map(|name| (name, "/of the user")));
    variables.push(("FLOTILLA_SEED", "7"));
    let (_, said) = limited_with(&variables, "env")?;
    ensure!(!said.contains("/of the user") && said.contains("FLOTILLA_SEED=7\n"), "{said}");
    Ok(())
}

#[test]
fn no_more_tests_run_at_once_than_a_machine_can_carry() -> Result<()> {
    for (wanted, expected) in [("1", 1..=1), ("500", 4..=16)] {
        let (_, said) = limited_with(&[("RUST_TEST_THREADS", wanted)], "echo $RUST_TEST_THREADS")?;
        ensure!(expected.contains(&said.trim().parse::<u32>()?), "{wanted} became {said}");
    }
    Ok(())
}

#[test]
fn the_time_of_each_test_that_has_run_is_recorded() -> Result<()> {
    let times = tempfile::NamedTempFile::new()?;
    let script = "echo 'test a::b ... ok <1.250s>\ntest c ... ignored, slow\ntest d ... its output\nFAILED'";
    limited_with(&[("TEST_TIMES", times.path().to_str().context("a path")?)], script)?;
    assert_eq!(fs::read_to_string(times)?, "   1.250  a::b\n       ?  d\n");
    Ok(())
}

#[test]
fn a_test_that_hangs_is_ended_and_named() -> Result<()> {
    for start in ["echo 'test a::b has been running for over 60 seconds'", "printf 'test a::b ... '"] {
        let (status, said) = limited(&format!("{start}; exec sleep 100"))?;
        ensure!(status == Some(1) && said.contains("test a::b has not ended"), "{said}");
    }
    let script = "echo 'test a::b has been running for over 0 seconds\ntest a::b ... FAILED'; sleep 3; exit 101";
    let (status, said) = limited(script)?;
    ensure!(status == Some(101) && said.ends_with("test a::b ... FAILED\n"), "{status:?} {said}");
    Ok(())
}

#[test]
fn a_test_that_is_not_ignored_has_neither_outside_programs_nor_root() -> Result<()> {
    let refusal = tools::find(["helm"]).err().context("the test tools can be found")?;
    ensure!(refusal.to_string().contains("needs test tools"), "{refusal}");
    // Every machine has sort, but it is not among the basic programs.
    ensure!(Command::new("sort").arg("--version").output().is_err(), "the whole PATH is searched");
    let status = fs::read_to_string("/proc/self/status")?;
    let capabilities = status.lines().find_map(|line| line.strip_prefix("CapEff:")).context("capabilities")?;
    const SYS_ADMIN: u64 = 1 << 21;
    ensure!(u64::from_str_radix(capabilities.trim(), 16)? & SYS_ADMIN == 0, "it may make namespaces");
    Ok(())
}
