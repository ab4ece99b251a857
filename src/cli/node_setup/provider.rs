//! Installs `flotilla credential-provider` beside the other providers of a kubelet.
//!
//! A kubelet refuses to start if its configuration is missing, has no provider, or names a program that is missing. No step
//! here may leave it like that.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, anyhow, ensure};
use flotilla_storage::durable_file;
use serde_json::{Value, json};

use super::containerd::below;
use super::kubelet::Kubelet;
use crate::access::issuers::AUDIENCE;
use crate::cli::credential_provider::API_VERSION;
use crate::values::{syntax, text};

const KIND: &str = "CredentialProviderConfig";
const CONFIG_VERSION: &str = "kubelet.config.k8s.io/v1";

/// Replaces the program of the last provider. It is never run, because no image has the name that its entry matches.
const PLACEHOLDER: &str = "#!/bin/sh\n# Flotilla was removed. The kubelet does not start without a provider.\nexit 1\n";

/// The provider of one installation of Flotilla on one machine.
pub(super) struct Provider {
    name: String,
    config: PathBuf,
    program: PathBuf,
}

impl Provider {
    /// The `owner` is the first registry of the command.
    pub(super) fn of(root: &Path, kubelet: &Kubelet, owner: &str) -> Self {
        let name = format!("flotilla-{}", owner.replace(':', "-"));
        let config = below(root, &kubelet.config);
        let config = if config.is_dir() { config.join(format!("{name}.yaml")) } else { config };
        Self { program: below(root, &kubelet.programs).join(&name), config, name }
    }

    /// Copies `program`, and lets the kubelet run it for the images of these registries. Writes nothing that is up to date.
    pub(super) fn install(&self, program: &Path, registries: &[String]) -> anyhow::Result<()> {
        for directory in [&self.config, &self.program].into_iter().filter_map(|file| file.parent()) {
            durable_file::create_dir_durably(directory)?;
        }
        let mut config = Config::open(&self.config)?;
        let source = File::open(program).with_context(|| format!("cannot read {}", program.display()))?;
        let wanted = source.metadata()?;
        let modified = wanted.modified()?;
        let is_same = |found: fs::Metadata| found.len() == wanted.len() && found.modified().ok() == Some(modified);
        if !fs::metadata(&self.program).is_ok_and(is_same) {
            self.write_program(source, modified)?;
        }
        let mut entry = self.entry(json!(registries));
        entry["args"] = json!(["credential-provider"]);
        entry["tokenAttributes"] =
            json!({"serviceAccountTokenAudience": AUDIENCE, "cacheType": "Token", "requireServiceAccount": true});
        config.set(&self.name, Some(entry))
    }

    /// Removes the entry, then the program. Returns whether there was anything to remove.
    pub(super) fn remove(&self) -> anyhow::Result<bool> {
        let has_program = self.program.exists();
        if !has_program && !fs::read_to_string(&self.config).is_ok_and(|config| config.contains(&self.name)) {
            return Ok(false);
        }
        let mut config = Config::open(&self.config)?;
        if config.providers.is_empty() || config.providers.iter().any(|other| other["name"] != *self.name) {
            let has_entry = config.providers.iter().any(|entry| entry["name"] == *self.name);
            config.set(&self.name, None)?;
            if has_program {
                durable_file::remove(&self.program)?;
            }
            return Ok(has_entry || has_program);
        }
        let unused = self.entry(json!(["removed.invalid"]));
        let was_used = !has_program || !config.providers.contains(&unused);
        if was_used {
            durable_file::create_dir_durably(self.program.parent().unwrap_or(&self.program))?;
            config.set(&self.name, Some(unused))?;
            self.write_program(PLACEHOLDER.as_bytes(), SystemTime::now())?;
        }
        Ok(was_used)
    }

    fn entry(&self, registries: Value) -> Value {
        json!({"name": self.name, "apiVersion": API_VERSION, "matchImages": registries, "defaultCacheDuration": "0s"})
    }

    /// Replaces the program in one step, because the kubelet may run it at any time.
    fn write_program(&self, mut content: impl Read, modified: SystemTime) -> anyhow::Result<()> {
        let new = self.program.with_file_name(format!(".{}.new", self.name));
        let mut write = || {
            let mut file = OpenOptions::new().create(true).truncate(true).write(true).mode(0o755).open(&new)?;
            io::copy(&mut content, &mut file)?;
            file.set_modified(modified)?;
            file.sync_all()?;
            // A file that is open for writing cannot be run.
            drop(file);
            fs::rename(&new, &self.program)
        };
        write()
            .inspect_err(|_| drop(fs::remove_file(&new)))
            .with_context(|| format!("cannot write {}", self.program.display()))?;
        Ok(durable_file::sync_folder(self.program.parent().unwrap_or(&self.program))?)
    }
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
        let (shown, directory) = (path.display(), path.parent().unwrap_or(path));
        let lock = File::open(directory).with_context(|| format!("cannot open {}", directory.display()))?;
        lock.try_lock().with_context(|| format!("cannot lock {shown}: another node-setup may be changing it"))?;
        // Its target may be outside of --root, and replacing the link would drop the providers in it.
        ensure!(!path.is_symlink(), "{shown} is a symbolic link: replace it with the file itself");
        let text = text::decode(&durable_file::read(path)?.unwrap_or_default()).with_context(|| shown.to_string())?;
        let mut providers = Vec::new();
        if !text.trim().is_empty() {
            let found: Value = syntax::yaml(&text).map_err(|reason| anyhow!("cannot parse {shown}: {reason}"))?;
            let is_list = found["providers"].is_array() || found["providers"].is_null();
            ensure!(
                found["kind"] == KIND && found["apiVersion"] == CONFIG_VERSION && is_list,
                "{shown} must be a {KIND} with the apiVersion {CONFIG_VERSION} and a list of providers: correct it"
            );
            providers.extend(found["providers"].as_array().into_iter().flatten().cloned());
        }
        Ok(Self { path, providers, is_json: text.trim_start().starts_with('{'), _lock: lock })
    }

    /// Adds, replaces or removes the provider with this name.
    fn set(&mut self, name: &str, entry: Option<Value>) -> anyhow::Result<()> {
        if self.providers.iter().find(|found| found["name"] == name) == entry.as_ref() {
            return Ok(());
        }
        self.providers.retain(|found| found["name"] != name);
        self.providers.extend(entry);
        let config = json!({"apiVersion": CONFIG_VERSION, "kind": KIND, "providers": self.providers});
        let text = if self.is_json { format!("{config:#}\n") } else { serde_saphyr::to_string(&config)? };
        // The entries of others may contain credentials.
        Ok(durable_file::write_secret_atomically(self.path, text.as_bytes())?)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};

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
        let kubelet = Kubelet { config: "/config".into(), programs: "/bin".into(), advice: String::new() };
        Provider::of(root.path(), &kubelet, owner)
    }

    fn install(root: &TempDir, provider: &Provider) -> anyhow::Result<()> {
        provider.install(&root.path().join("flotilla"), &["a.example:5000".to_owned()])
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
            assert!(ours.remove().expect("removed"));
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
        assert!(first.remove().expect("removed") && second.remove().expect("removed"));
        assert!(!first.remove().expect("nothing to remove") && !second.remove().expect("nothing to remove"));
        assert_eq!(config(&second)["providers"], json!([second.entry(json!(["removed.invalid"]))]));
        assert_eq!(fs::read_to_string(&second.program).expect("written"), PLACEHOLDER);
        install(&root, &second).expect("installed again");
        assert_eq!(fs::read_to_string(&second.program).expect("written"), "the program");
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
