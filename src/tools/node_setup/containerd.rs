//! Where the containerd of a machine looks for `hosts.toml`.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use toml::{Table, Value};

use super::machine::{locate, matching};
use super::process;

/// k3s and RKE2 run a containerd of their own, and k3s hides its arguments.
const OF_RANCHER: [&str; 2] =
    ["/var/lib/rancher/k3s/agent/etc/containerd/config.toml", "/var/lib/rancher/rke2/agent/etc/containerd/config.toml"];
const USUAL_FILE: &str = "/etc/containerd/config.toml";

/// The plugins that pull images for Kubernetes: up to version 2 of the configuration, and from version 3 on.
const PLUGINS: [&str; 2] = ["io.containerd.grpc.v1.cri", "io.containerd.cri.v1.images"];

const USUAL_DIRECTORY: &str = "/etc/containerd/certs.d";

/// The `config_path` of containerd 2.2 and later.
const DEFAULT: &str = "/etc/containerd/certs.d:/etc/docker/certs.d";

/// The first containerd that has a default for `config_path`, and the first that merges the tables of imported files.
const HAS_DEFAULT: ContainerdVersion = ContainerdVersion(2, 2);
const MERGES_IMPORTS: ContainerdVersion = ContainerdVersion(2, 0);

/// A major and a minor version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ContainerdVersion(u32, u32);

impl ContainerdVersion {
    /// Reads a version such as `v2.1.4-k3s1`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.trim_start_matches('v').split('.').map(str::parse);
        Some(Self(numbers.next()?.ok()?, numbers.next()?.ok()?))
    }
}

/// The containerd of a machine.
#[derive(Debug, PartialEq)]
pub(super) struct Containerd {
    /// They contain a directory for each registry.
    pub(super) directories: Vec<PathBuf>,
    /// What the operator may have to change before containerd reads them.
    pub(super) advice: Option<Advice>,
    /// Its directory in `/proc`, if it is running.
    pub(super) process: Option<PathBuf>,
}

/// A change that the configuration needs.
#[derive(Debug, PartialEq)]
pub(super) struct Advice {
    pub(super) text: String,
    /// The first release that reads the directories without it.
    pub(super) needless_from: Option<ContainerdVersion>,
}

impl Containerd {
    /// Reads its configuration below the root directory of the machine, unless the operator has `named` the directory.
    pub(super) fn find(root: &Path, named: Option<&Path>) -> anyhow::Result<Self> {
        let of_rancher = OF_RANCHER.into_iter().find(|file| locate(root, Path::new(file)).exists());
        let usual = Path::new(of_rancher.unwrap_or(USUAL_FILE));
        let (process, of_process) = running(root, usual).unzip();
        if let Some(directory) = named {
            return Ok(Self { directories: vec![directory.to_owned()], advice: None, process });
        }
        let file = of_process.unwrap_or_else(|| usual.to_owned());
        // Without the usual file, containerd uses its defaults.
        if file != usual && !locate(root, &file).exists() {
            bail!(
                "cannot find {}, the configuration of containerd: name its config_path with --hosts-dir, or with the \
                 chart's nodeSetup.hostsDirectory",
                file.display()
            );
        }

        let mut files = vec![file.clone()];
        let mut read = 0;
        let mut version = None;
        let mut config_path = None;
        let mut has_mirrors = false;
        let mut replaced_by = None;
        while let Some(path) = files.get(read).cloned() {
            read += 1;
            let config = parse(&locate(root, &path))?;
            let written_for = config.get("version").and_then(Value::as_integer).unwrap_or_default();
            version.get_or_insert(written_for);
            // Later files win.
            let section = config.get("plugins").and_then(|plugins| plugins.get(plugin(written_for)));
            let registry = section.and_then(|section| section.get("registry"));
            if section.is_some() {
                replaced_by = registry.and_then(self::config_path).is_none().then(|| path.clone());
            }
            config_path = registry.and_then(self::config_path).or(config_path);
            has_mirrors |= registry.is_some_and(|registry| {
                registry.get("mirrors").and_then(Value::as_table).is_some_and(|all| !all.is_empty())
            });
            let imports =
                config.get("imports").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
            for import in imports.flat_map(|import| matching(root, &path.with_file_name(import))) {
                if !files.contains(&import) {
                    files.push(import);
                }
            }
        }

        // All releases in use understand version 2. Those that understand version 4 have a default, unless there are mirrors.
        let version = version.unwrap_or_default().max(2);
        let advice = match config_path {
            None => (version < 4 || has_mirrors).then(|| Advice {
                text: advice(&file, version, has_mirrors),
                needless_from: (!has_mirrors).then_some(HAS_DEFAULT),
            }),
            Some(_) if version == 2 => replaced_by.map(|import| {
                let text = format!(
                    "config_path is not set in {}, which replaces the whole table [plugins.\"{}\"] in containerd 1.x. For these \
                     releases, repeat config_path there, and restart containerd.",
                    import.display(),
                    plugin(version)
                );
                Advice { text, needless_from: Some(MERGES_IMPORTS) }
            }),
            Some(_) => None,
        };

        let config_path = config_path.unwrap_or_else(|| DEFAULT.to_owned());
        let mut directories = vec![PathBuf::from(config_path.split(':').next().unwrap_or_default())];
        if config_path.contains(':') {
            // When the kubelet pulls an image, containerd takes the list for the name of one directory
            // (https://github.com/containerd/containerd/issues/12808).
            directories.push(config_path.into());
        }
        Ok(Self { directories, advice, process })
    }
}

/// The process of the containerd that serves Kubernetes, and its configuration file. Docker may run another one, which has
/// the usual file or turns the plugin for Kubernetes off.
fn running(root: &Path, usual: &Path) -> Option<(PathBuf, PathBuf)> {
    let with_file = process::named(root, &["containerd"]).map(|process| {
        let arguments = process::arguments(&process);
        let file = process::flag(&arguments, "--config").or_else(|| process::flag(&arguments, "-c"));
        (process, file.unwrap_or_else(|| usual.to_owned()))
    });
    let is_for_kubernetes = |(_, file): &(PathBuf, PathBuf)| {
        let config = parse(&locate(root, file)).unwrap_or_default();
        let disabled = config.get("disabled_plugins").and_then(Value::as_array).into_iter().flatten();
        !disabled.filter_map(Value::as_str).any(|plugin| plugin == "cri" || PLUGINS.contains(&plugin))
    };
    with_file.filter(is_for_kubernetes).min_by_key(|(_, file)| file == usual)
}

fn advice(file: &Path, version: i64, has_mirrors: bool) -> String {
    let file = file.display();
    let mirrors = match has_mirrors {
        // containerd refuses a configuration with both.
        true => " Before that, move the `mirrors` in this table to files in that directory.",
        false => "",
    };
    let default = match has_mirrors {
        true => "It has no default while there are `mirrors`, so",
        false => "Before containerd 2.2, it has no default, so",
    };
    let version_line = if version == 2 { " (if the file is empty, add `version = 2` as its first line)" } else { "" };
    format!(
        "config_path is not set in {file}. {default} set `config_path = \
         \"{USUAL_DIRECTORY}\"` in the table [plugins.\"{}\".registry]{version_line}, and restart containerd.{mirrors} If new \
         worker nodes would lack this change, as on GKE, use the values for your platform instead: see \
         docs/reference/kubernetes.md.",
        plugin(version)
    )
}

fn plugin(version: i64) -> &'static str {
    PLUGINS[usize::from(version > 2)]
}

fn config_path(registry: &Value) -> Option<String> {
    let path = registry.get("config_path")?.as_str()?;
    (!path.is_empty()).then(|| path.to_owned())
}

/// Parses a configuration file. A missing one is like an empty one.
fn parse(path: &Path) -> anyhow::Result<Table> {
    match fs::read_to_string(path) {
        Ok(text) => text.parse().with_context(|| format!("cannot parse {}", path.display())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Table::new()),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2: &str = "version = 2\n[plugins.\"io.containerd.grpc.v1.cri\".registry]\n";
    const V3: &str = "version = 3\n[plugins.'io.containerd.cri.v1.images'.registry]\n";

    /// What is found on a machine with these files.
    fn found(files: &[(&str, &str)]) -> Containerd {
        let root = tempfile::tempdir().expect("a directory");
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().expect("a directory")).expect("created");
            fs::write(path, text).expect("written");
        }
        Containerd::find(root.path(), None).expect("valid")
    }

    fn reads(directory: &str) -> Containerd {
        Containerd { directories: vec![directory.into()], advice: None, process: None }
    }

    #[test]
    fn the_directory_is_found_where_each_version_has_it() {
        let file = "etc/containerd/config.toml";
        for version in [V2, V3] {
            let config = format!("{version}config_path = '/etc/containerd/certs.d'\n");
            assert_eq!(found(&[(file, &config)]), reads("/etc/containerd/certs.d"));
        }
        let config = format!("{V2}config_path = '/var/lib/rancher/k3s/agent/etc/containerd/certs.d'\n");
        let of_k3s = ("var/lib/rancher/k3s/agent/etc/containerd/config.toml", config.as_str());
        assert_eq!(found(&[of_k3s, (file, V2)]), reads("/var/lib/rancher/k3s/agent/etc/containerd/certs.d"));
    }

    #[test]
    fn settings_that_take_the_directory_away_are_reported() {
        let file = "etc/containerd/config.toml";
        let mirrors = V3.replace("version = 3", "version = 4") + "mirrors.'docker.io'.endpoint = []\n";
        let advice = found(&[(file, &mirrors)]).advice.expect("advice");
        assert!(advice.text.contains("`mirrors`") && advice.needless_from.is_none(), "{advice:?}");
        for (version, is_replaced) in [(V2, true), (V3, false)] {
            let config = format!("imports = ['gpu.toml']\n{version}config_path = '/certs'\n");
            let import = version.replace("registry]", "containerd]");
            let advice = found(&[(file, &config), ("etc/containerd/gpu.toml", &import)]).advice;
            assert_eq!(advice.is_some_and(|advice| advice.text.contains("gpu.toml")), is_replaced);
        }
    }

    #[test]
    fn imported_files_win() {
        let config = format!("imports = ['/etc/containerd/conf.d/*.toml', 'more.toml']\n{V3}config_path = ''\n");
        let import = format!("{V2}config_path = '/certs'\n");
        for path in ["etc/containerd/conf.d/a.toml", "etc/containerd/more.toml"] {
            assert_eq!(found(&[("etc/containerd/config.toml", &config), (path, &import)]), reads("/certs"));
        }
    }

    #[test]
    fn a_list_of_directories_is_also_taken_for_one() {
        let config = format!("{V3}config_path = '{DEFAULT}'\n");
        let both = [USUAL_DIRECTORY, DEFAULT].map(PathBuf::from).to_vec();
        assert_eq!(
            found(&[("etc/containerd/config.toml", &config)]),
            Containerd { directories: both.clone(), advice: None, process: None }
        );
        assert_eq!(found(&[]).directories, both);
        let newest = V3.replace("version = 3", "version = 4") + "config_path = ''\n";
        assert_eq!(found(&[("etc/containerd/config.toml", &newest)]).advice, None);
    }

    #[test]
    fn a_missing_setting_is_reported_in_the_words_of_the_version() {
        // The key of version 2 means nothing in version 3.
        let old_key = V2.replace("version = 2", "version = 3") + "config_path = '/etc/containerd/certs.d'\n";
        for (config, plugin) in [("", 0), (V2, 0), (V3, 1), (&old_key, 1)] {
            let advice = found(&[("etc/containerd/config.toml", config)]).advice.expect(config).text;
            assert!(advice.contains(&format!("[plugins.\"{}\".registry]", PLUGINS[plugin])), "{config}: {advice}");
            assert!(!advice.contains("mirrors"));
        }
        let mirrors =
            V2.replace("registry]", "registry.mirrors.'docker.io']") + "endpoint = ['https://mirror.example']\n";
        let advice = found(&[("etc/containerd/config.toml", &mirrors)]).advice.expect("advice").text;
        assert!(advice.contains("`mirrors`"), "{advice}");
    }

    #[test]
    fn versions_are_read_as_distributions_write_them() {
        for (text, major, minor) in [("1.6.20~ds1", 1, 6), ("v2.2.0", 2, 2), ("2.1.4-k3s1.33", 2, 1)] {
            assert_eq!(ContainerdVersion::parse(text), Some(ContainerdVersion(major, minor)));
        }
        assert_eq!(ContainerdVersion::parse("github.com/containerd/containerd/v2"), None);
    }
}
