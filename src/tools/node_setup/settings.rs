//! The flags and the configuration that a kubelet runs with, or will get at its next start.
//!
//! They are spread over command lines, units of systemd, shell variables, YAML and JSON. All of these write a value after its
//! name, so they are searched as text.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::bail;

use super::machine::{locate, matching};
use super::process::KubeletProcess;

/// Files with flags. `NAME` is `kubelet`, `k3s` or `rke2`.
const OF_DISTRIBUTION: [&str; 4] = [
    "/var/lib/NAME/kubeadm-flags.env",
    "/etc/rancher/NAME/config.yaml",
    "/etc/rancher/NAME/config.yaml.d/*.yaml",
    "/etc/rancher/NAME/config.yaml.d/*.yml",
];

/// More files with flags. `NAME` is that of a service.
const OF_SERVICE: [&str; 8] = [
    "/usr/lib/systemd/system/NAME.service",
    "/usr/lib/systemd/system/NAME.service.d/*.conf",
    "/etc/systemd/system/NAME.service",
    "/etc/systemd/system/NAME.service.d/*.conf",
    "/etc/systemd/system/NAME.service.env",
    "/etc/init.d/NAME",
    "/etc/sysconfig/NAME",
    "/etc/default/NAME",
];

/// What follows the name of a distribution in the names of its services.
const ROLES: [&str; 3] = ["", "-server", "-agent"];

/// Where kubeadm puts the configuration.
const USUAL_CONFIGURATION: &str = "/var/lib/kubelet/config.yaml";

/// How many levels of a directory with configuration files are read.
const DEPTH_MAX: usize = 8;

/// The settings of one kubelet.
#[derive(Debug, Default)]
pub(super) struct KubeletSettings {
    flags: Vec<SettingsText>,
    /// Later files win, and flags win over all of them.
    configuration: Vec<SettingsText>,
    /// Why something may be missing here.
    pub(super) gap: Option<String>,
}

/// A file without its comments, or a command line.
#[derive(Debug)]
struct SettingsText {
    origin: String,
    text: String,
}

/// How a feature gate is set.
#[derive(Debug, PartialEq)]
pub(super) enum Gate<'a> {
    Unset,
    On,
    /// Where it is turned off.
    Off(&'a str),
}

impl KubeletSettings {
    /// Reads the settings below the root directory of the machine. `rancher` is `k3s` or `rke2`, if one is installed.
    pub(super) fn read(root: &Path, rancher: Option<&str>, process: Option<&KubeletProcess>) -> Self {
        let mut settings = Self::default();
        let has_own_service = rancher.is_none() || process.is_some();
        for name in has_own_service.then_some("kubelet").into_iter().chain(rancher) {
            let of_services = ROLES
                .into_iter()
                .flat_map(|role| OF_SERVICE.map(|file| file.replace("NAME", &format!("{name}{role}"))));
            let patterns = OF_DISTRIBUTION.into_iter().map(|file| file.replace("NAME", name)).chain(of_services);
            for file in patterns.flat_map(|pattern| matching(root, Path::new(&pattern))) {
                let text = settings.file(root, &file, false);
                settings.flags.extend(text);
            }
        }
        // The flags of a kubelet that has ended may have changed since.
        if let Some(process) = process.filter(|process| process.directory.is_some()) {
            settings.add_flags("the command line of the kubelet", &process.arguments.join(" "));
        }

        let named = |flag| process.and_then(|process| process.path(flag));
        let in_use = named("config");
        let is_required = in_use.is_some();
        let usual = || process.is_none().then(|| USUAL_CONFIGURATION.into());
        let file = in_use.or_else(|| settings.path("--config")).or_else(usual);
        let text = file.and_then(|file| settings.file(root, &file, is_required));
        settings.configuration.extend(text);
        let of_rancher = || rancher.map(|name| format!("/var/lib/rancher/{name}/agent/etc/kubelet.conf.d").into());
        if let Some(directory) = named("config-dir").or_else(|| settings.path("--config-dir")).or_else(of_rancher) {
            if directory.is_relative() {
                settings.gap = Some(format!("cannot find {}, which is a relative path", directory.display()));
            }
            settings.add_directory(root, &directory, DEPTH_MAX);
        }
        settings
    }

    /// Adds a command line. `origin` says where it is from.
    pub(super) fn add_flags(&mut self, origin: &str, text: &str) {
        self.flags.push(SettingsText { origin: origin.to_owned(), text: text.to_owned() });
    }

    /// The absolute path that a flag was last set to.
    pub(super) fn path(&self, flag: &str) -> Option<PathBuf> {
        let value = self.flags.iter().rev().find_map(|flags| last_value(&flags.text, flag));
        value.map(PathBuf::from).filter(|path| path.is_absolute())
    }

    /// Whether one file with flags contains both texts.
    pub(super) fn mentions(&self, one: &str, other: &str) -> bool {
        self.flags.iter().any(|flags| flags.text.contains(one) && flags.text.contains(other))
    }

    /// How a feature gate is set. It counts as off if any flags say so: the kubelet has them now, or will at its next start.
    ///
    /// # Errors
    /// Its value is not a boolean, but a variable, for example.
    pub(super) fn gate(&self, name: &str) -> anyhow::Result<Gate<'_>> {
        let mut gate = Gate::Unset;
        for flags in &self.flags {
            match flags.gate(name)? {
                Gate::Unset => {}
                Gate::On => gate = Gate::On,
                off @ Gate::Off(_) => return Ok(off),
            }
        }
        for file in self.configuration.iter().rev() {
            if gate == Gate::Unset {
                gate = file.gate(name)?;
            }
        }
        Ok(gate)
    }

    fn add_directory(&mut self, root: &Path, directory: &Path, depth: usize) {
        for path in matching(root, &directory.join("*")) {
            if depth > 0 && locate(root, &path).is_dir() {
                self.add_directory(root, &path, depth - 1);
            } else if path.extension().is_some_and(|extension| extension == "conf") {
                let text = self.file(root, &path, true);
                self.configuration.extend(text);
            }
        }
    }

    /// Reads a file, or notes the gap.
    fn file(&mut self, root: &Path, path: &Path, is_required: bool) -> Option<SettingsText> {
        let origin = path.display().to_string();
        match fs::read(locate(root, path)) {
            Ok(bytes) => Some(SettingsText { origin, text: without_comments(&String::from_utf8_lossy(&bytes)) }),
            Err(error) if !is_required && matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                None
            }
            Err(error) => {
                self.gap = Some(format!("cannot read {origin}: {error}"));
                None
            }
        }
    }
}

impl SettingsText {
    fn gate(&self, name: &str) -> anyhow::Result<Gate<'_>> {
        let Some(value) = last_value(&self.text, name) else { return Ok(Gate::Unset) };
        // The booleans of Go's flags, and those of YAML 1.1.
        match value.to_lowercase().as_str() {
            "true" | "t" | "1" | "yes" | "y" | "on" => Ok(Gate::On),
            "false" | "f" | "0" | "no" | "n" | "off" => Ok(Gate::Off(&self.origin)),
            _ => bail!("the feature gate {name} is neither true nor false in {}", self.origin),
        }
    }
}

fn without_comments(text: &str) -> String {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with(['#', ';']));
    lines.map(|line| line.split(" #").next().unwrap_or(line)).collect::<Vec<_>>().join("\n")
}

/// The word after the last mention of a name.
fn last_value<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let is_separator = |letter: char| letter.is_whitespace() || "=:,\"'\\".contains(letter);
    text.rmatch_indices(name).find_map(|(at, _)| {
        let rest = text[at + name.len()..].strip_prefix(is_separator)?.trim_start_matches(is_separator);
        rest.split(|letter| is_separator(letter) || "}]".contains(letter)).next()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Where the gate `Tokens` is turned off on a machine with these files and this kubelet.
    fn turned_off(rancher: Option<&str>, line: Option<&str>, files: &[(&str, &str)]) -> Option<String> {
        let settings = settings(rancher, line, files);
        assert_eq!(settings.gap, None);
        match settings.gate("Tokens").expect("a boolean") {
            Gate::Off(origin) => Some(origin.to_owned()),
            Gate::On | Gate::Unset => None,
        }
    }

    fn settings(rancher: Option<&str>, line: Option<&str>, files: &[(&str, &str)]) -> KubeletSettings {
        let root = tempfile::tempdir().expect("a directory");
        for (path, text) in files {
            let path = locate(root.path(), Path::new(path));
            fs::create_dir_all(path.parent().expect("a directory")).expect("created");
            fs::write(path, text).expect("written");
        }
        let process = line.map(|line| KubeletProcess {
            directory: Some(root.path().join("proc/7")),
            arguments: line.split(' ').map(str::to_owned).collect(),
        });
        KubeletSettings::read(root.path(), rancher, process.as_ref())
    }

    #[test]
    fn a_gate_is_found_wherever_a_distribution_sets_it() {
        for (rancher, path, text) in [
            (None, "/var/lib/kubelet/config.yaml", "featureGates:\n  Tokens: false # for now\n"),
            (None, "/var/lib/kubelet/config.yaml", r#"{"featureGates":{"Tokens":false}}"#),
            (None, "/etc/default/kubelet", "KUBELET_EXTRA_ARGS='--feature-gates=Tokens=true,A=true,Tokens=0'"),
            (None, "/etc/systemd/system/kubelet.service.d/a.conf", "Environment=\"A=--feature-gates Tokens=False\""),
            (Some("k3s"), "/etc/systemd/system/k3s-agent.service", "'--kubelet-arg' \\\n'feature-gates=Tokens=false'"),
            (Some("k3s"), "/var/lib/rancher/k3s/agent/etc/kubelet.conf.d/a/b.conf", "featureGates: {Tokens: no}"),
            (Some("rke2"), "/etc/rancher/rke2/config.yaml.d/a.yaml", "kubelet-arg: [feature-gates=Tokens=false]"),
        ] {
            assert_eq!(turned_off(rancher, None, &[(path, text)]).as_deref(), Some(path), "{text}");
        }
    }

    #[test]
    fn comments_other_gates_and_unused_files_do_not_count() {
        let usual = "/var/lib/kubelet/config.yaml";
        for text in ["# Tokens: false", "a: b # Tokens: false", "TokensForAll: false", "Tokens: true"] {
            assert_eq!(turned_off(None, None, &[(usual, text)]), None, "{text}");
        }
        assert_eq!(turned_off(None, Some("kubelet --config=/a"), &[(usual, "Tokens: false"), ("/a", "")]), None);
    }

    #[test]
    fn flags_win_over_the_directory_and_that_over_the_file() {
        let line = "kubelet --config /a --config-dir=/d";
        let files = [("/a", "Tokens: true"), ("/d/1.conf", "Tokens: false"), ("/d/2.yaml", "Tokens: true")];
        assert_eq!(turned_off(None, Some(line), &files).as_deref(), Some("/d/1.conf"));
        assert_eq!(turned_off(None, Some(&format!("{line} --feature-gates=Tokens=true")), &files), None);
    }

    #[test]
    fn the_flags_of_the_next_start_count_while_the_kubelet_still_runs() {
        let next = ("/etc/default/kubelet", "A=--feature-gates=Tokens=false");
        assert!(turned_off(None, Some("kubelet --feature-gates=Tokens=true"), &[next]).is_some());
    }

    #[test]
    fn what_cannot_be_read_is_not_taken_for_the_default() {
        assert!(settings(None, Some("kubelet --config=/missing"), &[]).gap.is_some());
        let variable = settings(None, None, &[("/etc/default/kubelet", "A=--feature-gates=Tokens=$ON")]);
        variable.gate("Tokens").expect_err("a variable");
    }
}
