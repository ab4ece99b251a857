//! `flotilla node-setup` only gives a kubelet the credential provider if that kubelet starts with it.
//! `chaos-tests kubernetes pod-logins` shows that a real one does. And it only reports success where the kubelet uses its files.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use chaos_tests::cluster::binary;
use chaos_tests::process::{Process, Signal};
use chaos_tests::wait::until_ok;
use chaos_tests::{namespaces, script};
use tempfile::TempDir;

use crate::fixture::{SOON, block_on, flotilla};

const REGISTRY: &str = "--registry=registry.example:5000";
const INSTALL: [&str; 2] = ["--mirror=https://127.0.0.1:5000", "--credentials-for=registry.example:5000"];

const CONFIG: &str = "etc/kubernetes/credential-provider/config.yaml";
const PROGRAM: &str = "etc/kubernetes/credential-provider/bin/flotilla-registry.example-5000";
const CONFIG_OF_K3S: &str = "var/lib/rancher/credentialprovider/config.yaml";

const HOSTS: &str = "etc/containerd/certs.d/registry.example:5000/hosts.toml";
const CONTAINERD: &str = "etc/containerd/config.toml";

const GATE: &str = "KubeletServiceAccountTokenForCredentialProviders";
const NOEXEC_ETC: &str = "1 1 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 8:2 / /etc rw,noexec - ext4 /dev/sda2 rw\n";

/// The root directory of a machine.
struct Machine(TempDir);

impl Machine {
    fn with_kubelet(version: &str, flags: &str) -> Result<Self> {
        let machine = Self(tempfile::tempdir()?);
        machine.program("usr/bin/kubelet", &format!("Kubernetes {version}"))?;
        machine.write("proc/7/status", "Uid:\t0\t0\t0\t0\nNSpid:\t7\n")?;
        machine
            .write("proc/7/cmdline", &format!("/usr/bin/kubelet --config=/kubelet.yaml {flags}").replace(' ', "\0"))?;
        machine.write("kubelet.yaml", "kind: KubeletConfiguration\n")?;
        Ok(machine)
    }

    fn with_k3s() -> Result<Self> {
        let machine = Self(tempfile::tempdir()?);
        fs::create_dir_all(machine.path("var/lib/rancher/k3s/agent"))?;
        machine.program("usr/local/bin/k3s", "k3s version v1.34.1+k3s1")?;
        Ok(machine)
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn write(&self, path: &str, text: &str) -> Result<()> {
        fs::create_dir_all(self.path(path).parent().context("a directory")?)?;
        Ok(fs::write(self.path(path), text)?)
    }

    fn program(&self, path: &str, output: &str) -> Result<()> {
        fs::create_dir_all(self.path(path).parent().context("a directory")?)?;
        script::write(&self.path(path), &format!("#!/bin/sh\necho {output}\n"))
    }

    /// Adds a process of root.
    fn runs(&self, id: u32, line: &str) -> Result<()> {
        self.write(&format!("proc/{id}/status"), &format!("Uid:\t0\t0\t0\t0\nNSpid:\t{id}\n"))?;
        self.write(&format!("proc/{id}/comm"), line.split(' ').next().unwrap_or(line))?;
        self.write(&format!("proc/{id}/cmdline"), &line.replace(' ', "\0"))
    }

    fn runs_containerd(&self, id: u32, version: &str, flags: &str) -> Result<()> {
        self.program(&format!("proc/{id}/exe"), &format!("containerd github.com/containerd/containerd {version}"))?;
        self.runs(id, &format!("containerd {flags}"))
    }

    /// Starts `--watch`, which prints to the file `log`.
    fn watch(&self, more: &[&str]) -> Result<Process> {
        let mut command = Command::new(binary()?);
        command.args(["node-setup", "--watch", REGISTRY, "--root"]).arg(self.0.path()).args(more);
        command.env("FLOTILLA_STATUS_FILE", self.path("status")).stdout(fs::File::create(self.path("log"))?);
        Ok(Process::start(command)?)
    }

    fn logs(&self, text: &str) -> Result<()> {
        block_on(until_ok(SOON, text, async || {
            let log = fs::read_to_string(self.path("log"))?;
            ensure!(log.contains(text), "{log}");
            Ok(())
        }))
    }

    fn probe(&self) -> Result<(bool, String)> {
        let file = format!("--status-file={}", self.path("status").display());
        block_on(flotilla(&["node-setup", "--check", &file]))
    }

    fn set_up(&self, more: &[&str]) -> Result<(bool, String)> {
        let root = format!("--root={}", self.0.path().display());
        block_on(flotilla(&[&["node-setup", &root, REGISTRY], more].concat()))
    }

    fn succeeds(&self, more: &[&str]) -> Result<String> {
        let (is_done, said) = self.set_up(more)?;
        ensure!(is_done, "{said}");
        Ok(said)
    }

    /// The command fails for this reason, and no entry asks for tokens afterwards.
    fn is_refused(&self, more: &[&str], reason: &str) -> Result<String> {
        let (is_done, said) = self.set_up(&[&INSTALL, more].concat())?;
        ensure!(!is_done && said.contains(reason) && !self.has_entry(), "expected {reason}: {said}");
        Ok(said)
    }

    fn has_entry(&self) -> bool {
        let texts = [CONFIG, CONFIG_OF_K3S].map(|config| fs::read_to_string(self.path(config)).unwrap_or_default());
        texts.concat().contains("tokenAttributes")
    }
}

#[test]
fn a_kubelet_that_would_not_start_gets_no_entry_but_containerd_is_set_up() -> Result<()> {
    let gate = |value| format!("--feature-gates={GATE}={value}");
    for (version, flags, reason) in [
        ("v1.33.5", String::new(), "version 1.33"),
        ("v1.33.5", gate(true), "version 1.33"),
        ("v1.34.1", gate(false), "is off in the command line"),
    ] {
        let machine = Machine::with_kubelet(version, &flags)?;
        machine.is_refused(&[], reason)?;
        ensure!(!machine.path("etc/kubernetes").exists() && machine.path("etc/containerd/certs.d").exists());
    }
    Ok(())
}

#[test]
fn doubt_prevents_a_new_entry_and_keeps_an_existing_one() -> Result<()> {
    let machine = Machine::with_kubelet("v0.0.0-master", "")?;
    machine.is_refused(&[], "--kubelet-version")?;
    machine.is_refused(&["--kubelet-version=1.34", "--machine=a"], "cannot read the Node")?;
    machine.succeeds(&[&INSTALL[..], &["--kubelet-version=1.34"]].concat())?;
    fs::remove_file(machine.path("kubelet.yaml"))?;
    fs::remove_file(machine.path(PROGRAM))?;
    let said = machine.succeeds(&INSTALL)?;
    ensure!(said.contains("it stays") && said.contains("/kubelet.yaml"), "{said}");
    ensure!(machine.has_entry() && machine.path(PROGRAM).exists());
    Ok(())
}

#[test]
fn an_entry_is_replaced_with_a_placeholder_once_the_next_start_would_fail() -> Result<()> {
    let machine = Machine::with_kubelet("v1.34.1", "")?;
    machine.succeeds(&INSTALL)?;
    machine.write("kubelet.yaml", &format!("featureGates: {{{GATE}: false}}"))?;
    let said = machine.is_refused(&[], "is off in /kubelet.yaml")?;
    ensure!(said.contains("--image-credential-provider-config"), "{said}");
    ensure!(fs::read_to_string(machine.path(CONFIG))?.contains("removed.invalid") && machine.path(PROGRAM).is_file());
    Ok(())
}

#[test]
fn k3s_is_left_without_a_file_when_its_last_entry_is_harmful_or_removed() -> Result<()> {
    let machine = Machine::with_k3s()?;
    machine.succeeds(&INSTALL)?;
    ensure!(machine.has_entry());
    machine.succeeds(&["--remove"])?;
    ensure!(!machine.path(CONFIG_OF_K3S).exists());
    machine.succeeds(&INSTALL)?;
    machine.write("etc/rancher/k3s/config.yaml", &format!("kubelet-arg: ['feature-gates={GATE}=false']"))?;
    machine.is_refused(&[], "/etc/rancher/k3s/config.yaml")?;
    ensure!(!machine.path(CONFIG_OF_K3S).exists());
    Ok(())
}

/// This process may run programs in the directory. Only the mounts of the kubelet forbid it.
#[test]
fn on_a_noexec_mount_of_the_kubelet_the_placeholder_is_a_link_or_the_flags_are_named() -> Result<()> {
    let machine = Machine::with_kubelet("v1.34.1", "")?;
    machine.succeeds(&INSTALL)?;
    machine.write("proc/7/mountinfo", NOEXEC_ETC)?;
    let said = machine.is_refused(&[], "noexec")?;
    ensure!(said.contains("Remove --image-credential-provider-config and"), "{said}");
    machine.program("bin/false", "")?;
    machine.succeeds(&["--remove"])?;
    ensure!(fs::read_link(machine.path(PROGRAM))? == Path::new("/bin/false"));
    fs::remove_file(machine.path("proc/7/mountinfo"))?;
    machine.succeeds(&INSTALL)?;
    ensure!(machine.has_entry() && !machine.path(PROGRAM).is_symlink());
    Ok(())
}

#[test]
#[ignore = "needs test tools"]
fn a_copy_that_does_not_run_gets_no_entry() -> Result<()> {
    namespaces::require()?;
    // Without the mounts of the machine, those of the command count. With them, only the trial shows the problem.
    for (mountinfo, reason) in [("", "noexec"), ("1 1 8:1 / / rw - ext4 /dev/sda1 rw\n", "does not run there")] {
        let machine = Machine::with_k3s()?;
        machine.write("proc/1/mountinfo", mountinfo)?;
        let programs = machine.path("var/lib/rancher/credentialprovider/bin");
        fs::create_dir_all(&programs)?;
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", "mount -t tmpfs -o noexec tmpfs \"$0\" && exec \"$@\""]).arg(programs);
        let output = command
            .arg(binary()?)
            .args(["node-setup", REGISTRY, "--root"])
            .arg(machine.0.path())
            .args(INSTALL)
            .output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(said.contains(reason) && !machine.path(CONFIG_OF_K3S).exists(), "expected {reason}: {said}");
    }
    Ok(())
}

fn reading(directory: &str) -> String {
    format!("version = 2\n[plugins.'io.containerd.grpc.v1.cri'.registry]\nconfig_path = '{directory}'\n")
}

#[test]
fn a_single_run_only_fails_if_a_running_kubelet_does_not_use_the_files() -> Result<()> {
    let fails = |machine: &Machine, reason: &str| {
        let (is_done, said) = machine.set_up(&INSTALL)?;
        ensure!(!is_done && said.contains(reason) && machine.has_entry(), "expected {reason}: {said}");
        Ok(())
    };
    let machine = Machine::with_kubelet("v1.34.1", "")?;
    // As while an image for machines is built.
    ensure!(machine.succeeds(&INSTALL)?.contains("config_path is not set"));
    machine.runs(8, "crio")?;
    fails(&machine, "is cri-o")?;
    machine.runs_containerd(8, "v2.2.0", "")?;
    ensure!(!machine.succeeds(&INSTALL)?.contains("config_path"));
    machine.runs_containerd(8, "v2.1.4", "--config /missing.toml")?;
    fails(&machine, "cannot find /missing.toml")?;
    machine.succeeds(&[INSTALL[0], "--hosts-dir=/named"])?;
    ensure!(machine.path("named/registry.example:5000/hosts.toml").exists());
    machine.runs_containerd(8, "1.6.20~ds1", "")?;
    fails(&machine, "containerd does not read the files")?;
    // Without a kubelet, the files are for `ctr` or kind.
    fs::remove_dir_all(machine.path("proc/7"))?;
    ensure!(machine.succeeds(&INSTALL[..1])?.contains("config_path is not set"));
    Ok(())
}

#[test]
fn the_containerd_of_microk8s_is_found_beside_that_of_docker() -> Result<()> {
    let machine = Machine(tempfile::tempdir()?);
    machine.runs_containerd(7, "v1.7.0", "")?;
    machine.runs_containerd(8, "v1.7.0", "--config /run/docker/containerd.toml")?;
    machine.write("run/docker/containerd.toml", "disabled_plugins = ['io.containerd.grpc.v1.cri']")?;
    machine.runs_containerd(9, "v1.7.0", "--config /var/snap/containerd.toml")?;
    machine.write("var/snap/containerd.toml", &reading("/var/snap/certs.d"))?;
    machine.succeeds(&INSTALL[..1])?;
    ensure!(machine.path("var/snap/certs.d/registry.example:5000/hosts.toml").exists());
    Ok(())
}

#[test]
#[ignore = "slow"]
fn the_probe_only_succeeds_once_a_containerd_reads_the_files() -> Result<()> {
    let machine = Machine::with_kubelet("v1.34.1", "")?;
    machine.write("status", "ready")?;
    let _watching = machine.watch(&INSTALL[..1])?;
    machine.logs("not ready: no containerd")?;
    machine.runs_containerd(8, "v1.7.0", "")?;
    let (is_ready, said) = machine.probe()?;
    ensure!(!is_ready && said.contains("not ready: "), "{said}");
    machine.logs("not ready: containerd does not read the files")?;
    machine.write(CONTAINERD, &reading("/etc/containerd/certs.d"))?;
    machine.logs("not ready: containerd still runs with its former configuration")?;
    fs::rename(machine.path("proc/8"), machine.path("proc/9"))?;
    machine.logs("containerd pulls from")?;
    ensure!(machine.probe()?.0);
    Ok(())
}

#[test]
fn a_machine_that_cannot_be_written_is_not_ready() -> Result<()> {
    let machine = Machine::with_kubelet("v1.34.1", "")?;
    machine.runs_containerd(8, "v2.2.0", "")?;
    // Permissions would not stop root.
    fs::create_dir_all(machine.path("etc/containerd/certs.d"))?;
    symlink("missing/directory", machine.path("etc/containerd/certs.d/registry.example:5000"))?;
    ensure!(!machine.set_up(&INSTALL[..1])?.0);
    let _watching = machine.watch(&INSTALL[..1])?;
    machine.logs("not ready: /etc/containerd/certs.d/registry.example:5000: cannot write")
}

/// At the next boot, the kubelet starts pods before the one that would write the files again.
#[test]
fn the_files_stay_when_a_machine_shuts_down_and_no_node_answers() -> Result<()> {
    let machine = Machine::with_kubelet("v1.34.1", "")?;
    let mut watching = machine.watch(&[&INSTALL[..], &["--no-fallback"]].concat())?;
    machine.logs("the credential provider is configured")?;
    let hosts = fs::read_to_string(machine.path(HOSTS))?;
    watching.send(Signal::Terminate)?;
    machine.logs("the files stay")?;
    ensure!(machine.has_entry() && fs::read_to_string(machine.path(HOSTS))? == hosts);
    Ok(())
}

#[test]
fn a_kubelet_that_is_older_than_its_entry_is_reported() -> Result<()> {
    let flags =
        format!("--image-credential-provider-config=/{CONFIG} --image-credential-provider-bin-dir=/etc/kubernetes/bin");
    let machine = Machine::with_kubelet("v1.34.1", &flags)?;
    // The kubelet is as old as this process.
    symlink(format!("/proc/{}/stat", std::process::id()), machine.path("proc/7/stat"))?;
    symlink("/proc/uptime", machine.path("proc/uptime"))?;
    let said = machine.succeeds(&INSTALL)?;
    ensure!(said.contains("The kubelet is older than this file") && said.contains("restart the kubelet"), "{said}");
    fs::File::open(machine.path(CONFIG))?.set_modified(SystemTime::now() - Duration::from_hours(24))?;
    let said = machine.succeeds(&INSTALL)?;
    ensure!(said.contains("The kubelet has started with it") && !said.contains("restart the kubelet"), "{said}");
    Ok(())
}
