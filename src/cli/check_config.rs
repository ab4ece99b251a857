//! `flotilla check-config`: the settings in effect, with their sources.

mod warnings;

use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, bail, ensure};
use flotilla_storage::data_dir;
use rustix::fs::{Access, access};
use serde_json::{Map, json};

use super::options::Format;
use crate::client::api::CONFIG_FILE;
use crate::documents;
use crate::http::certificate::{CertificateSource, ChainRole, PortCertificate};
use crate::peers::secret::ClusterSecret;
use crate::process::config::{Config, Flags, Loaded, TlsFiles};
use crate::terminal::input;
use crate::terminal::output::{complain, say_document};
use crate::values::timestamp::expiry;

/// Check a configuration and print it as TOML, with the source of each value.
///
/// Takes the same options as `serve`, and also checks the files that they refer to. It warns of names that do not resolve and
/// of low limits, so run it on the node's machine, as its user. Exit status: 2 if a node would not start with this
/// configuration, or if a value cannot do what it says; otherwise 0.
///
/// Example: `flotilla check-config --config /etc/flotilla/flotilla.toml`
#[derive(Debug, clap::Args)]
pub(super) struct CheckConfig {
    #[command(flatten)]
    settings: Flags,

    #[command(flatten)]
    format: Format,
}

impl CheckConfig {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let loaded = match input::load(&self.settings) {
            Ok(loaded) => loaded,
            Err(exit) => return Ok(exit),
        };
        if self.format.is_json() {
            let source = |key: &String| (key.clone(), loaded.origin(key).to_string().into());
            let sources = Map::from_iter(Config::keys().iter().map(source));
            self.format.report(&json!({ "settings": loaded.config, "sources": sources }))?;
        } else {
            say_document(render(&loaded)?.trim_end());
        }
        let problems = problems(&loaded.config);
        for (key, problem) in &problems {
            complain(format_args!("{key} ({}): {problem:#}", loaded.origin(key)));
        }
        let mut warned = Vec::from_iter(loaded.config.doubts.iter().map(ToString::to_string));
        for (key, warning) in warnings::of_settings(&loaded) {
            warned.push(format!("{key} ({}): {warning}", loaded.origin(key)));
        }
        warned.extend(warnings::of_system());
        if !self.settings.has_file() && Path::new(CONFIG_FILE).exists() {
            warned.push(format!("{CONFIG_FILE} was not checked: name it with --config"));
        }
        warned.iter().for_each(|warning| complain(format_args!("warning: {warning}")));
        if !problems.is_empty() {
            return Ok(ExitCode::from(input::EXIT_USAGE));
        }
        if !self.format.is_json() {
            // A comment, so that the output is still a configuration file.
            let rest = if warned.is_empty() { "" } else { ", but has warnings" };
            say_document(&format!("\n# The configuration is valid{rest}."));
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Problems with the files that the settings refer to.
fn problems(config: &Config) -> Vec<(&'static str, anyhow::Error)> {
    let checks = [
        ("data_dir", check_data_dir(&config.data_dir)),
        ("kubeconfig", config.kubeconfig.as_deref().map_or(Ok(()), readable)),
        ("secret_file", ClusterSecret::check(config).and_then(|()| check_authority(config))),
        ("admission.tls_cert", config.admission.tls().map_or(Ok(()), check_certificate)),
        ("tls.cert", config.tls.files().map_or(Ok(()), check_certificate)),
        ("admission.policies", config.admission.policies.as_deref().map_or(Ok(()), check_policies)),
    ];
    checks.into_iter().filter_map(|(key, checked)| Some((key, checked.err()?))).collect()
}

/// Checks that the files can be loaded, and that the server's certificate has not expired.
fn check_certificate(files: TlsFiles) -> anyhow::Result<()> {
    for end in PortCertificate::load(CertificateSource::Files(files))?.chain_ends() {
        ensure!(!end.breaks_chain(), "the certificate {}: replace its files", expiry(end.at));
    }
    Ok(())
}

/// Checks that the authority in the cluster secret has not expired, if a port uses it.
fn check_authority(config: &Config) -> anyhow::Result<()> {
    for (_, certificate) in warnings::port_certificates(config) {
        for end in certificate.chain_ends() {
            if end.role == ChainRole::Authority && end.breaks_chain() {
                bail!("the certificate authority {}: replace it (docs/cluster-secret.md)", expiry(end.at));
            }
        }
    }
    Ok(())
}

/// Checks that a node can use the directory, without creating it.
fn check_data_dir(dir: &Path) -> anyhow::Result<()> {
    let full = std::path::absolute(dir)?;
    let existing = full.ancestors().find(|path| path.exists()).unwrap_or(&full);
    ensure!(existing.is_dir(), "{} is not a directory", existing.display());
    access(existing, Access::WRITE_OK | Access::EXEC_OK)
        .with_context(|| format!("this user cannot write to {}", existing.display()))?;
    if existing != full {
        return Ok(());
    }
    data_dir::inspect(dir)?;
    Ok(())
}

fn check_policies(path: &Path) -> anyhow::Result<()> {
    let flaw = documents::initial_policies::read(path)?.into_iter().find_map(|policy| policy.flaw);
    flaw.map_or(Ok(()), |flaw| Err(anyhow::Error::msg(flaw)))
}

fn readable(file: &Path) -> anyhow::Result<()> {
    std::fs::read(file).map(drop).with_context(|| format!("cannot read {}", file.display()))
}

/// Writes the settings as a TOML file that results in the same configuration.
fn render(loaded: &Loaded) -> anyhow::Result<String> {
    let values = toml::Table::try_from(&loaded.config).context("cannot write the configuration as TOML")?;
    let mut text = String::new();
    let mut section = "";
    let keys = Config::keys();
    for key in &keys {
        let (table, name) = key.rsplit_once('.').unwrap_or(("", key));
        if table != section {
            section = table;
            writeln!(text, "\n[{section}]")?;
        }
        let value =
            if table.is_empty() { values.get(name) } else { values.get(table).and_then(|table| table.get(name)) };
        match value {
            Some(value) => writeln!(text, "{name} = {value} # {}", loaded.origin(key))?,
            None => writeln!(text, "# {name} is not set")?,
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_printed_is_a_file_that_gives_the_same_configuration() {
        let set = [
            ("FLOTILLA_PEERS", "a:7000,b:7000"),
            ("FLOTILLA_PEER_ADVERTISE", "a:7000"),
            ("FLOTILLA_UPLOAD_TTL", "90m"),
        ];
        let environment = set.map(|(name, value)| (name.into(), value.into()));
        let loaded = Loaded::load(&Flags::default(), environment).expect("good settings");
        let text = render(&loaded).expect("can be written");
        assert!(text.contains("upload_ttl = \"1h 30m\" # environment variable FLOTILLA_UPLOAD_TTL\n"), "{text}");
        assert!(text.contains("[admission]\n# listen is not set\n"), "{text}");
        assert!(text.contains("[raft]\nsnapshot_every = 20000 # default\n"), "{text}");

        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("flotilla.toml");
        std::fs::write(&file, text).expect("a file");
        let again = Loaded::load(&Flags::from_file(file), []).expect("good settings");
        assert_eq!(again.config, loaded.config);
    }
}
