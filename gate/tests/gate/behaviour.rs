//! The real program, with steps that only note that they ran.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use gate::checkout::Checkout;
use gate::record::{Entry, Outcome, Record};
use gate::releases;
use tempfile::TempDir;

const REASON: &str = "The machine for this step was not available.";

/// Each step appends its name to `target/ran`, and fails while `target/NAME-fails` exists.
const HEAD: &str = r#"
sources = ["src"]
limit = "60s"
setup = 'step() { echo "$1" >>target/ran; [ ! -e "target/$1-fails" ]; }'
[needs]
tool = "step tool"
"#;

struct Repository(TempDir);

impl Repository {
    /// Has the core step `a`, and then these.
    fn with(steps: &[String]) -> Result<Self> {
        let repository = Self(tempfile::tempdir()?);
        repository.write(".gitignore", "/target")?;
        repository.write("Cargo.toml", "[workspace.package]\nversion = '1.0.0'")?;
        repository.write("releases.toml", "release = []")?;
        repository.write("docs/compatibility.md", "<!-- generated: gate -->\n<!-- end -->\n")?;
        repository.write("src/main.rs", "first")?;
        repository.write("target/ran", "")?;
        repository.git(&["init", "--quiet"])?;
        repository.list(steps)?;
        Ok(repository)
    }

    fn list(&self, steps: &[String]) -> Result<()> {
        self.write("gate/steps.toml", &format!("{HEAD}{}{}", step("a", "core = true"), steps.concat()))?;
        self.commit()
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn write(&self, path: &str, text: &str) -> Result<()> {
        fs::create_dir_all(self.path(path).parent().context("a folder")?)?;
        Ok(fs::write(self.path(path), text)?)
    }

    fn git(&self, arguments: &[&str]) -> Result<String> {
        let mut git = Command::new("git");
        git.current_dir(self.0.path()).env("GIT_CONFIG_GLOBAL", "/dev/null");
        let output =
            git.args(["-c", "user.name=Test", "-c", "user.email=test@example.com"]).args(arguments).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    fn commit(&self) -> Result<()> {
        self.git(&["add", "--all"])?;
        self.git(&["commit", "--quiet", "--allow-empty", "--message", "change"]).map(drop)
    }

    fn change(&self, path: &str, text: &str) -> Result<()> {
        self.write(path, text)?;
        self.commit()
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_gate"));
        command.current_dir(self.0.path()).env_remove("CARGO_TARGET_DIR").args(arguments);
        command
    }

    /// Runs the gate, which must exit with this status. Returns what it printed.
    fn gate(&self, arguments: &[&str], status: i32) -> Result<String> {
        let output = self.command(arguments).output()?;
        let said = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(output.status.code() == Some(status), "gate {arguments:?}: {}\n{said}", output.status);
        Ok(said)
    }

    /// Runs the gate, and returns what it has run.
    fn ran(&self, options: &[&str], status: i32) -> Result<String> {
        self.write("target/ran", "")?;
        self.gate(&[&["run"], options].concat(), status)?;
        Ok(Vec::from_iter(fs::read_to_string(self.path("target/ran"))?.lines()).join(" "))
    }

    fn checkout(&self) -> Checkout {
        Checkout::at(self.0.path())
    }

    fn entry(&self, name: &str) -> Result<Entry> {
        Record::read(&self.checkout(), "1.0.0")?.context("a record")?.steps.remove(name).context("an entry")
    }

    /// Enters the last commit in `releases.toml`.
    fn release(&self) -> Result<()> {
        self.commit()?;
        let commit = self.git(&["rev-parse", "HEAD"])?;
        self.change("releases.toml", &format!("[[release]]\nversion = '1.0.0'\ncommit = '{commit}'"))
    }

    fn refusal(&self) -> Result<String> {
        Ok(releases::check_records(&self.checkout()).err().context("the release is accepted")?.to_string())
    }
}

fn step(name: &str, more: &str) -> String {
    format!("[[step]]\nname = '{name}'\nrun = 'step {name}'\ntakes = '1s'\n{more}\n")
}

fn running(name: &str, commands: &str) -> String {
    format!("[[step]]\nname = '{name}'\nrun = '{commands}'\ntakes = '1s'\n")
}

fn until(what: &str, condition: impl Fn() -> bool) -> Result<()> {
    let began = Instant::now();
    while !condition() {
        ensure!(began.elapsed() < Duration::from_secs(60), "waited in vain until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// A process that has ended may stay a zombie, if nothing on this machine reaps orphans.
fn has_ended(pid: &str) -> bool {
    fs::read_to_string(Path::new("/proc").join(pid).join("stat")).ok().is_none_or(|stat| stat.contains(") Z "))
}

#[test]
fn a_gate_that_is_killed_ends_its_step_and_continues_with_it() -> Result<()> {
    let hangs_once =
        "step b; [ -e target/pid ] || { sleep 50 & echo $! >target/next; mv target/next target/pid; wait; }";
    let repository = Repository::with(&[running("b", hangs_once), step("c", "")])?;
    let mut gate = repository.command(&["run"]).stdout(Stdio::null()).spawn()?;
    until("the second step runs", || repository.path("target/pid").exists())?;
    ensure!(repository.gate(&["run"], 2)?.contains("another gate runs"));
    gate.kill()?;
    gate.wait()?;
    let pid = fs::read_to_string(repository.path("target/pid"))?;
    let killed = Instant::now();
    until("the step has ended", || has_ended(pid.trim()))?;
    ensure!(killed.elapsed() < Duration::from_secs(40), "the step ended by itself");

    assert_eq!(repository.ran(&[], 0)?, "b c");
    assert_eq!(repository.entry("b")?.failed_attempts, 0);
    assert_eq!(repository.ran(&[], 0)?, "");
    Ok(())
}

#[test]
fn a_failure_does_not_stop_the_gate_but_keeps_the_release_out() -> Result<()> {
    let repository = Repository::with(&[step("b", ""), step("c", "")])?;
    repository.write("target/b-fails", "")?;
    assert_eq!(repository.ran(&[], 1)?, "a b c");
    ensure!(repository.gate(&["check"], 2)?.contains("b has failed"));
    ensure!(fs::read_to_string(repository.path("docs/compatibility.md"))?.contains("**Failed:** 1 of "));
    repository.release()?;
    ensure!(repository.refusal()?.contains("b has failed"));
    ensure!(repository.gate(&["waive", "b", "--reason", REASON], 2)?.contains("its record is final"));

    fs::remove_file(repository.path("gate/records/1.0.0.toml"))?;
    ensure!(repository.refusal()?.contains("is missing"));
    Ok(())
}

#[test]
fn no_result_carries_over_to_other_sources() -> Result<()> {
    let repository = Repository::with(&[step("b", ""), step("c", ""), step("d", "")])?;
    repository.write("target/b-fails", "")?;
    assert_eq!(repository.ran(&[], 1)?, "a b c d");
    let seed = repository.entry("b")?.seed;
    fs::remove_file(repository.path("target/b-fails"))?;
    repository.change("README.md", "no fix")?;
    assert_eq!(repository.ran(&[], 1)?, "", "no code has been committed");

    assert_eq!(repository.ran(&["--affected", "d"], 1)?, "d");

    repository.change("src/main.rs", "fixed")?;
    assert_eq!(repository.ran(&[], 0)?, "a c d b");
    let entry = repository.entry("b")?;
    assert_eq!((entry.result, entry.failed_attempts, entry.seed), (Outcome::Passed, 1, seed));
    assert_eq!(repository.entry("c")?.commit, entry.commit);

    repository.change("README.md", "no part of the product")?;
    assert_eq!(repository.ran(&[], 0)?, "");
    repository.gate(&["check"], 0)?;
    repository.change("src/main.rs", "changed after the gate")?;
    ensure!(repository.gate(&["check"], 2)?.contains("differ from those in the record"));
    repository.release()?;
    ensure!(releases::check_sources(&repository.checkout()).is_err());
    Ok(())
}

#[test]
fn a_later_step_voids_no_record_but_must_run_before_a_tag() -> Result<()> {
    let repository = Repository::with(&[])?;
    repository.ran(&[], 0)?;
    repository.release()?;
    repository.list(&[step("later", "")])?;
    releases::check_records(&repository.checkout())?;
    releases::check_sources(&repository.checkout())?;
    ensure!(repository.gate(&["check"], 2)?.contains("later is not in the record"));
    Ok(())
}

#[test]
fn only_the_steps_that_fit_and_are_chosen_run() -> Result<()> {
    let long = step("long", "needs = ['tool']").replace("1s", "20m");
    let repository = Repository::with(&[long, step("short", "")])?;
    assert_eq!(repository.ran(&["--only", "core"], 0)?, "a");
    assert_eq!(repository.ran(&["--minutes", "10"], 0)?, "short");
    ensure!(repository.gate(&["run", "--only", "lung"], 2)?.contains("there is no step `lung`"));
    assert_eq!(repository.ran(&["--minutes", "30"], 0)?, "tool long");
    Ok(())
}

#[test]
fn a_missing_tool_leaves_its_steps_open() -> Result<()> {
    let needing = |name| step(name, "needs = ['tool']");
    let repository = Repository::with(&[needing("b"), needing("c"), running("d", "no-such-program"), step("e", "")])?;
    repository.write("target/tool-fails", "")?;
    assert_eq!(repository.ran(&[], 1)?, "a tool e");
    for name in ["b", "c", "d"] {
        let entry = repository.entry(name)?;
        assert_eq!((entry.result, entry.failed_attempts), (Outcome::Open, 0));
    }
    fs::remove_file(repository.path("target/tool-fails"))?;
    assert_eq!(repository.ran(&[], 1)?, "tool b c");
    repository.release()?;
    ensure!(repository.refusal()?.contains("d is open"));
    Ok(())
}

#[test]
fn a_search_that_hangs_has_failed_and_can_be_waived_without_a_seed() -> Result<()> {
    let repository = Repository::with(&[])?;
    repository.change(
        "gate/steps.toml",
        &format!("{}{}", HEAD.replace("60s", "1s"), running("b", "sleep 50 # $SKIP --seeds 10")),
    )?;
    ensure!(repository.gate(&["run"], 1)?.contains("had not ended"));
    assert_eq!(repository.entry("b")?.result, Outcome::Failed);
    repository.gate(&["waive", "b", "--reason", "The machine was too slow, so only some of the seeds have run."], 0)?;
    assert_eq!(repository.entry("b")?.result, Outcome::Waived);
    Ok(())
}

#[test]
fn a_failed_step_cannot_be_dropped_but_waived_with_a_reason() -> Result<()> {
    let repository = Repository::with(&[running("b", "false")])?;
    repository.ran(&[], 1)?;
    repository.list(&[step("renamed", "")])?;
    assert_eq!(repository.ran(&[], 1)?, "renamed");
    repository.gate(&["waive", "b", "--reason", "flaky"], 2)?;
    repository.gate(&["waive", "b", "--reason", REASON], 0)?;
    ensure!(fs::read_to_string(repository.path("docs/compatibility.md"))?.contains(REASON));
    repository.release()?;
    releases::check_records(&repository.checkout())?;

    let path = "gate/records/1.0.0.toml";
    let text = fs::read_to_string(repository.path(path))?;
    repository.write(path, &text.replace(REASON, ""))?;
    ensure!(repository.refusal()?.contains("b is waived without a reason"));
    repository.write(path, &text.replace(&repository.entry("a")?.seed.to_string(), "7"))?;
    ensure!(repository.refusal()?.contains("a has another seed"));
    Ok(())
}

#[test]
fn a_failing_seed_is_waived_by_its_number() -> Result<()> {
    let repository = Repository::with(&[running("search", r#"[ "$SKIP" = "--skip=$((SEED + 3))" ] # --seeds 10"#)])?;
    repository.ran(&[], 1)?;
    ensure!(repository.gate(&["waive", "search", "--reason", REASON], 2)?.contains("--seed"));
    let first = u64::from(repository.entry("search")?.seed);
    repository.gate(&["waive", "search", "--seed", &(first + 10).to_string(), "--reason", REASON], 2)?;
    let seed = (first + 3).to_string();
    repository.gate(&["waive", "search", "--seed", &seed, "--reason", REASON], 0)?;
    repository.gate(&["check"], 2)?;
    repository.ran(&[], 0)?;
    ensure!(repository.gate(&["check"], 2)?.contains("commit gate/records/1.0.0.toml"));
    repository.commit()?;
    repository.gate(&["check"], 0)?;
    ensure!(fs::read_to_string(repository.path("docs/compatibility.md"))?.contains(&format!("seed {seed} of search")));
    repository.gate(&["unwaive", "search"], 0)?;
    repository.ran(&[], 1)?;
    Ok(())
}

#[test]
fn no_result_is_recorded_for_code_that_is_not_committed() -> Result<()> {
    let repository = Repository::with(&[running("edits", "echo edited >src/main.rs")])?;
    repository.write("docs/new.md", "may be written meanwhile")?;
    ensure!(repository.gate(&["run"], 2)?.contains("src/main.rs"));
    assert_eq!(repository.entry("a")?.result, Outcome::Passed);
    assert_eq!(repository.entry("edits")?.result, Outcome::Open);
    assert_eq!(repository.ran(&[], 2)?, "");
    Ok(())
}

#[test]
fn a_result_only_counts_for_the_commands_and_tests_that_it_was_obtained_with() -> Result<()> {
    let repository = Repository::with(&[running("b", "step b")])?;
    repository.ran(&[], 0)?;
    repository.list(&[running("b", "step b; step more")])?;
    repository.gate(&["check"], 2)?;
    assert_eq!(repository.ran(&[], 0)?, "b more");

    let commits =
        "echo >tests; git add tests; git -c user.name=T -c user.email=t@example.com commit --no-gpg-sign -m tests";
    repository.list(&[running("b", commits), step("c", "")])?;
    ensure!(repository.gate(&["run"], 2)?.contains("has changed while the gate ran"));
    assert_eq!(repository.entry("c")?.result, Outcome::Open);
    Ok(())
}

#[test]
fn a_waived_step_is_open_again_for_other_sources() -> Result<()> {
    let repository = Repository::with(&[])?;
    repository.gate(&["waive", "a", "--reason", REASON], 0)?;
    assert_eq!(repository.ran(&[], 0)?, "");
    repository.change("src/main.rs", "fixed")?;
    assert_eq!(repository.ran(&[], 0)?, "a");
    Ok(())
}

#[test]
fn the_manual_shows_the_last_release_beside_the_next() -> Result<()> {
    let repository = Repository::with(&[])?;
    repository.ran(&[], 0)?;
    repository.release()?;
    repository.write("target/a-fails", "")?;
    repository.change("Cargo.toml", "[workspace.package]\nversion = '1.1.0'")?;
    repository.ran(&[], 1)?;
    let page = fs::read_to_string(repository.path("docs/compatibility.md"))?;
    ensure!(page.contains("1.1.0 has not passed") && page.contains("1.0.0 has passed"), "{page}");
    Ok(())
}
