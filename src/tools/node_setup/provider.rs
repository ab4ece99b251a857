//! Installs `flotilla credential-provider` beside the other providers of a kubelet.
//!
//! A kubelet refuses to start if its configuration is missing, has no provider, or names a program that it cannot run. No
//! step here may leave it like that.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, anyhow, ensure};
use flotilla_storage::durable_file;
use serde_json::{Value, json};

use super::kubelet::Kubelet;
use super::machine::{below, locate};
use crate::access::issuers::AUDIENCE;
use crate::tools::credential_provider::{API_VERSION, SUBCOMMAND};
use crate::values::{syntax, text};

const KIND: &str = "CredentialProviderConfig";
const CONFIG_VERSION: &str = "kubelet.config.k8s.io/v1";

/// Replaces the program of the last provider. It is never run, because no image has the name that its entry matches.
const PLACEHOLDER: &str = "#!/bin/sh\n# Flotilla was removed. The kubelet does not start without a provider.\nexit 1\n";

/// What the entry of a placeholder matches.
const NO_REGISTRY: &str = "removed.invalid";

/// On a `noexec` mount, the placeholder is a link to one of these. The kubelet checks the target.
const PROGRAMS_THAT_FAIL: [&str; 2] = ["/usr/bin/false", "/bin/false"];

/// The names of all providers of Flotilla begin with this.
const PREFIX: &str = "flotilla-";

/// The provider of one installation of Flotilla on one machine.
pub(super) struct Provider {
    name: String,
    config: PathBuf,
    program: PathBuf,
    is_config_optional: bool,
    is_noexec: bool,
    /// A program of the machine that can stand in for a placeholder.
    link_target: Option<&'static Path>,
}

/// What is left after [`Provider::remove`].
#[derive(Debug, PartialEq)]
pub(super) enum Removal {
    NothingToRemove,
    Removed,
    /// It was the last provider, and a placeholder keeps the kubelet starting.
    Placeholder,
    /// It was the last provider, and the kubelet cannot run the placeholder either.
    UnusablePlaceholder,
}

impl Provider {
    /// The `owner` is the first registry of the command.
    pub(super) fn of(root: &Path, kubelet: &Kubelet, owner: &str) -> Self {
        let name = format!("{PREFIX}{}", owner.replace(':', "-"));
        let config = below(root, &kubelet.config);
        let is_directory = config.is_dir();
        Self {
            config: if is_directory { config.join(format!("{name}.yaml")) } else { config },
            program: below(root, &kubelet.programs).join(&name),
            name,
            is_config_optional: kubelet.is_config_optional && !is_directory,
            is_noexec: kubelet.is_noexec,
            link_target: PROGRAMS_THAT_FAIL.map(Path::new).into_iter().find(|path| locate(root, path).is_file()),
        }
    }

    /// Whether the configuration has its entry, and not just a placeholder.
    pub(super) fn is_installed(&self) -> bool {
        Config::read(&self.config).is_ok_and(|(providers, _)| providers.iter().any(|entry| self.is_own(entry)))
    }

    /// When the file with its entry was last changed.
    pub(super) fn written(&self) -> Option<SystemTime> {
        fs::metadata(&self.config).and_then(|config| config.modified()).ok()
    }

    /// Copies `program`, and lets the kubelet run it for the images of these registries. Writes nothing that is up to date.
    /// The kubelet never sees a copy that has not passed the `trial`.
    pub(super) fn install(
        &self,
        program: &Path,
        registries: &[String],
        trial: impl FnOnce(&Path) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        for directory in [&self.config, &self.program].into_iter().filter_map(|file| file.parent()) {
            durable_file::create_dir_durably(directory)?;
        }
        let mut config = Config::open(&self.config)?;
        let source = File::open(program).with_context(|| format!("cannot read {}", program.display()))?;
        let wanted = source.metadata()?;
        let modified = wanted.modified()?;
        let is_same = |found: fs::Metadata| {
            found.len() == wanted.len() && found.modified().ok() == Some(modified) && is_executable(&found)
        };
        let has_entry = config.providers.iter().any(|entry| self.is_own(entry));
        if !has_entry || !fs::metadata(&self.program).is_ok_and(is_same) {
            self.replace_program(|new| {
                write_program(new, source, modified)?;
                trial(new)
            })?;
        }
        let mut entry = self.entry(json!(registries));
        entry["args"] = json!([SUBCOMMAND]);
        entry["tokenAttributes"] =
            json!({"serviceAccountTokenAudience": AUDIENCE, "cacheType": "Token", "requireServiceAccount": true});
        config.set(&self.name, Some(entry))
    }

    /// Removes the entry, then the program. If it was the last one, deletes the file or leaves a placeholder.
    pub(super) fn remove(&self) -> anyhow::Result<Removal> {
        let has_program = self.program.symlink_metadata().is_ok();
        if !has_program && !fs::read_to_string(&self.config).is_ok_and(|config| config.contains(&self.name)) {
            return Ok(Removal::NothingToRemove);
        }
        let mut config = Config::open(&self.config)?;
        let has_entry = config.providers.iter().any(|entry| entry["name"] == *self.name);
        // The placeholders of other installations may be just as unable to run.
        let is_last = has_entry && config.providers.iter().all(|entry| self.is_own(entry) || is_placeholder(entry));
        if is_last && !self.is_config_optional {
            config.replace(vec![self.entry(json!([NO_REGISTRY]))])?;
            return self.leave_placeholder();
        }
        if is_last {
            durable_file::remove(&self.config)?;
        } else {
            config.set(&self.name, None)?;
        }
        if has_program {
            durable_file::remove(&self.program)?;
        }
        Ok(if has_entry || has_program { Removal::Removed } else { Removal::NothingToRemove })
    }

    fn leave_placeholder(&self) -> anyhow::Result<Removal> {
        if self.link_target.is_some_and(|target| fs::read_link(&self.program).is_ok_and(|found| found == target)) {
            return Ok(Removal::Placeholder);
        }
        durable_file::create_dir_durably(self.program.parent().unwrap_or(&self.program))?;
        if self.is_noexec
            && let Some(target) = self.link_target
        {
            self.replace_program(|new| Ok(symlink(target, new)?))?;
            return Ok(Removal::Placeholder);
        }
        let is_script = |found: fs::Metadata| found.len() == PLACEHOLDER.len() as u64 && is_executable(&found);
        if !fs::metadata(&self.program).is_ok_and(is_script) {
            self.replace_program(|new| Ok(write_program(new, PLACEHOLDER.as_bytes(), SystemTime::now())?))?;
        }
        Ok(if self.is_noexec { Removal::UnusablePlaceholder } else { Removal::Placeholder })
    }

    /// Whether this is its entry, and not just a placeholder.
    fn is_own(&self, entry: &Value) -> bool {
        entry["name"] == *self.name && !is_placeholder(entry)
    }

    fn entry(&self, registries: Value) -> Value {
        json!({"name": self.name, "apiVersion": API_VERSION, "matchImages": registries, "defaultCacheDuration": "0s"})
    }

    /// Replaces the program in one step with the file that `create` makes, because the kubelet may run it at any time.
    fn replace_program(&self, create: impl FnOnce(&Path) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let new = self.program.with_file_name(format!(".{}.new", self.name));
        // What an interrupted run left here may be a link, whose target must not be overwritten.
        let _ = fs::remove_file(&new);
        create(&new)
            .and_then(|()| Ok(fs::rename(&new, &self.program)?))
            .inspect_err(|_| drop(fs::remove_file(&new)))
            .with_context(|| format!("cannot put the program at {}", self.program.display()))?;
        Ok(durable_file::sync_folder(self.program.parent().unwrap_or(&self.program))?)
    }
}

fn is_placeholder(entry: &Value) -> bool {
    entry["name"].as_str().is_some_and(|name| name.starts_with(PREFIX)) && entry["matchImages"] == json!([NO_REGISTRY])
}

fn is_executable(file: &fs::Metadata) -> bool {
    file.permissions().mode() & 0o100 != 0
}

/// Creates an executable file, and closes it: a file that is open for writing cannot be run.
fn write_program(path: &Path, mut content: impl Read, modified: SystemTime) -> io::Result<()> {
    let mut file = OpenOptions::new().create_new(true).write(true).mode(0o755).open(path)?;
    io::copy(&mut content, &mut file)?;
    file.set_modified(modified)?;
    file.sync_all()
}

/// A configuration file of providers, locked against other installations of Flotilla.
struct Config<'a> {
    path: &'a Path,
    providers: Vec<Value>,
    is_json: bool,
    _lock: File,
}

impl<'a> Config<'a> {
    fn open(path: &'a Path) -> anyhow::Result<Self> {
        let shown = path.display();
        let directory = path.parent().unwrap_or(path);
        let lock = File::open(directory).with_context(|| format!("cannot open {}", directory.display()))?;
        lock.try_lock().with_context(|| format!("cannot lock {shown}: another node-setup may be changing it"))?;
        let (providers, is_json) = Self::read(path)?;
        Ok(Self { path, providers, is_json, _lock: lock })
    }

    /// The providers in a file, and whether it is JSON.
    fn read(path: &Path) -> anyhow::Result<(Vec<Value>, bool)> {
        let shown = path.display();
        // Its target may be outside of --root, and replacing the link would drop the providers in it.
        ensure!(!path.is_symlink(), "{shown} is a symbolic link: replace it with the file itself");
        let text = text::decode(&durable_file::read(path)?.unwrap_or_default()).with_context(|| shown.to_string())?;
        let mut providers = Vec::new();
        if !text.trim().is_empty() {
            let found: Value =
                syntax::strict_yaml(&text).map_err(|reason| anyhow!("cannot parse {shown}: {reason}"))?;
            let is_list = found["providers"].is_array() || found["providers"].is_null();
            ensure!(
                found["kind"] == KIND && found["apiVersion"] == CONFIG_VERSION && is_list,
                "{shown} must be a {KIND} with the apiVersion {CONFIG_VERSION} and a list of providers: correct it"
            );
            providers.extend(found["providers"].as_array().into_iter().flatten().cloned());
        }
        Ok((providers, text.trim_start().starts_with('{')))
    }

    /// Adds, replaces or removes the provider with this name.
    fn set(&mut self, name: &str, entry: Option<Value>) -> anyhow::Result<()> {
        if self.providers.iter().find(|found| found["name"] == name) == entry.as_ref() {
            return Ok(());
        }
        let others = self.providers.iter().filter(|found| found["name"] != name).cloned();
        self.replace(others.chain(entry).collect())
    }

    /// Writes the file with these providers, unless it has them.
    fn replace(&mut self, providers: Vec<Value>) -> anyhow::Result<()> {
        if self.providers == providers {
            return Ok(());
        }
        self.providers = providers;
        let config = json!({"apiVersion": CONFIG_VERSION, "kind": KIND, "providers": self.providers});
        let text = if self.is_json { format!("{config:#}\n") } else { serde_saphyr::to_string(&config)? };
        // The entries of others may contain credentials.
        Ok(durable_file::write_secret_atomically(self.path, text.as_bytes())?)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use tempfile::TempDir;

    use super::*;

    const OF_OTHERS: &str = "
apiVersion: kubelet.config.k8s.io/v1
kind: CredentialProviderConfig
providers:
  - name: cloud
    apiVersion: credentialprovider.kubelet.k8s.io/v1
    matchImages: ['*.cloud.example']
    defaultCacheDuration: 12h
    env: [{name: ACCOUNT, value: '0123'}, {name: DEBUG, value: 'no'}]
";

    /// A machine whose kubelet reads `/config`, and our provider there.
    fn machine(owner: &str) -> (TempDir, Provider) {
        let root = tempfile::tempdir().expect("a directory");
        fs::write(root.path().join("flotilla"), "the program").expect("written");
        let provider = provider(&root, owner);
        (root, provider)
    }

    fn provider(root: &TempDir, owner: &str) -> Provider {
        let kubelet = Kubelet { config: "/config".into(), programs: "/bin".into(), ..Kubelet::default() };
        Provider::of(root.path(), &kubelet, owner)
    }

    fn install(root: &TempDir, provider: &Provider) -> anyhow::Result<()> {
        provider.install(&root.path().join("flotilla"), &["a.example:5000".to_owned()], |_| Ok(()))
    }

    fn config(provider: &Provider) -> Value {
        syntax::yaml(&fs::read_to_string(&provider.config).expect("written")).expect("YAML")
    }

    #[test]
    fn providers_of_others_stay_as_they_are_in_yaml_and_json() {
        let theirs: Value = syntax::yaml(OF_OTHERS).expect("YAML");
        for (text, is_json) in [(OF_OTHERS.to_owned(), false), (theirs.to_string(), true)] {
            let (root, ours) = machine("a.example:5000");
            fs::write(&ours.config, text).expect("written");
            install(&root, &ours).expect("installed");
            let providers = &config(&ours)["providers"];
            assert_eq!(providers[0], theirs["providers"][0]);
            assert_eq!(providers[1]["name"], "flotilla-a.example-5000");
            assert_eq!(fs::read_to_string(&ours.config).expect("written").starts_with('{'), is_json);
            assert_eq!(ours.remove().expect("removed"), Removal::Removed);
            assert_eq!(config(&ours), theirs);
            assert!(!ours.program.exists());
        }
    }

    #[test]
    fn files_are_only_written_when_they_change() {
        let (root, ours) = machine("a.example");
        let files = || [&ours.config, &ours.program].map(|file| fs::metadata(file).expect("written").ino());
        install(&root, &ours).expect("installed");
        let first = files();
        install(&root, &ours).expect("up to date");
        assert_eq!(files(), first);
        fs::write(root.path().join("flotilla"), "the next release").expect("written");
        install(&root, &ours).expect("updated");
        assert_eq!(fs::read_to_string(&ours.program).expect("written"), "the next release");
        assert_eq!(files()[0], first[0]);
    }

    #[test]
    fn the_last_provider_leaves_a_placeholder_that_gets_no_token() {
        let (root, first) = machine("a.example");
        let second = provider(&root, "b.example");
        for provider in [&first, &second] {
            install(&root, provider).expect("installed");
        }
        let remove_both = || [&first, &second].map(|provider| provider.remove().expect("removed"));
        assert_eq!(remove_both(), [Removal::Removed, Removal::Placeholder]);
        assert_eq!(remove_both(), [Removal::NothingToRemove, Removal::Placeholder]);
        assert!(!second.is_installed());
        assert_eq!(config(&second)["providers"], json!([second.entry(json!(["removed.invalid"]))]));
        assert_eq!(fs::read_to_string(&second.program).expect("written"), PLACEHOLDER);
        install(&root, &second).expect("installed again");
        assert_eq!(fs::read_to_string(&second.program).expect("written"), "the program");
    }

    #[test]
    fn an_optional_file_is_deleted_with_its_last_entry_even_beside_a_placeholder() {
        let (root, first) = machine("a.example");
        install(&root, &first).expect("installed");
        first.remove().expect("removed");
        let second = Provider { is_config_optional: true, ..provider(&root, "b.example") };
        install(&root, &second).expect("installed");
        assert_eq!(second.remove().expect("removed"), Removal::Removed);
        assert!(!second.config.exists() && !second.program.exists());
    }

    #[test]
    fn a_copy_that_does_not_run_gets_no_entry_and_replaces_no_program() {
        let (root, ours) = machine("a.example");
        let program = root.path().join("flotilla");
        let fails = || ours.install(&program, &["a.example".to_owned()], |_| Err(anyhow!("permission denied")));
        fails().expect_err("it does not run");
        assert!(!ours.config.exists() && root.path().join("bin").read_dir().expect("created").count() == 0);
        install(&root, &ours).expect("installed");
        fs::write(&program, "the next release").expect("written");
        fails().expect_err("it does not run");
        assert!(ours.is_installed());
        assert_eq!(fs::read_to_string(&ours.program).expect("still there"), "the program");
    }

    #[test]
    fn a_directory_gets_a_file_of_its_own() {
        let (root, _) = machine("a.example");
        fs::create_dir(root.path().join("config")).expect("created");
        install(&root, &provider(&root, "a.example")).expect("installed");
        assert!(root.path().join("config/flotilla-a.example.yaml").is_file());
    }

    #[test]
    fn a_configuration_that_is_not_understood_is_not_changed() {
        let (root, ours) = machine("a.example");
        for text in
            ["providers: [", "kind: KubeletConfiguration", &OF_OTHERS.replace("k8s.io/v1\n", "k8s.io/v1beta1\n")]
        {
            fs::write(&ours.config, text).expect("written");
            install(&root, &ours).expect_err(text);
            assert_eq!(fs::read_to_string(&ours.config).expect("still there"), text);
        }
        fs::remove_file(&ours.config).expect("deleted");
        symlink("elsewhere", &ours.config).expect("linked");
        install(&root, &ours).expect_err("a link");
        assert!(ours.config.is_symlink() && !ours.program.exists());
    }
}
