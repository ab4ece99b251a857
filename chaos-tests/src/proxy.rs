//! Real reverse proxies in front of a cluster, with the configurations of `docs/https.md`. Only addresses and paths
//! are replaced, so a test fails if the manual is wrong.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use reqwest::Certificate;

use crate::client::{self, Client};
use crate::cluster::{Cluster, Options};
use crate::process::Process;
use crate::wait::until_ok;
use crate::webhooks::Files;
use crate::{ports, tools};

const MANUAL: &str = include_str!("../../docs/https.md");
const READY_WITHIN: Duration = Duration::from_secs(60);

/// The proxies for which the manual has a tested example.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Product {
    /// `haproxy`
    HaProxy,
    /// `nginx`
    Nginx,
    /// `caddy`
    Caddy,
}

/// A running proxy that serves HTTPS on loopback. Dropping it kills it.
#[derive(Debug)]
pub struct Proxy {
    /// Its address and port.
    pub host: String,
    /// The certificate of the authority that clients must trust.
    pub authority: PathBuf,
    /// The file with its output.
    pub log: PathBuf,
    _process: Process,
}

impl Proxy {
    /// Three nodes that want logins and trust a proxy on this machine.
    pub fn cluster_options() -> Options {
        Options { auth: true, ..Options::with_args(["--trusted-proxies", "127.0.0.1"]) }
    }

    /// Starts the proxy in front of three nodes, and waits until it serves.
    ///
    /// # Errors
    /// The manual lacks the example or one of its addresses, or the proxy does not work with it.
    pub async fn start(product: Product, cluster: &Cluster) -> Result<Self> {
        let (name, configure): (_, fn(&Site, &mut Command) -> Result<PathBuf>) = match product {
            Product::HaProxy => ("haproxy", haproxy),
            Product::Nginx => ("nginx", nginx),
            Product::Caddy => ("caddy", caddy),
        };
        let [program] = tools::find([name])?;
        let site = Site {
            folder: cluster.folder().join(name),
            host: format!("127.0.0.1:{}", ports::free(1)?[0]),
            nodes: cluster.urls().iter().map(|url| url.replace("http://", "")).collect(),
        };
        fs::create_dir(&site.folder)?;
        let log = site.folder.join("log");
        let output = File::create(&log)?;
        let mut command = Command::new(program);
        command.env_clear().current_dir(&site.folder).stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let authority = configure(&site, &mut command)?;
        let proxy = Self { host: site.host, authority, log, _process: Process::start(command)? };
        let serves = async || Ok(proxy.client()?.get("/readyz").await?.expect(&[200])?);
        let ready = until_ok(READY_WITHIN, &format!("{name} serves"), serves).await;
        ready.with_context(|| fs::read_to_string(&proxy.log).unwrap_or_default())?;
        Ok(proxy)
    }

    /// The URL that clients use.
    pub fn url(&self) -> String {
        format!("https://{}", self.host)
    }

    /// An HTTP client that trusts only this proxy.
    pub fn http(&self) -> Result<reqwest::Client> {
        Ok(client::http().tls_certs_only([Certificate::from_pem(&fs::read(&self.authority)?)?]).build()?)
    }

    /// A client of the registry behind this proxy.
    pub fn client(&self) -> Result<Client> {
        Ok(Client::over(self.http()?, vec![self.url()]))
    }
}

/// Where a proxy runs.
struct Site {
    folder: PathBuf,
    host: String,
    nodes: Vec<String>,
}

impl Site {
    /// The manual's block in this language, with the addresses of our nodes and these further replacements.
    fn example(&self, language: &str, replacements: &[(&str, &str)]) -> Result<String> {
        let block = MANUAL.split_once(&format!("```{language}\n")).and_then(|(_, rest)| rest.split_once("```"));
        let mut text = block.with_context(|| format!("the manual has no block of {language}"))?.0.to_owned();
        let names = ["n1.example.com:5000", "n2.example.com:5000", "n3.example.com:5000"];
        let nodes = names.into_iter().zip(self.nodes.iter().map(String::as_str));
        for (theirs, ours) in replacements.iter().copied().chain(nodes) {
            ensure!(text.contains(theirs), "the manual's block of {language} lacks {theirs:?}");
            text = text.replace(theirs, ours);
        }
        Ok(text)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Result<PathBuf> {
        let path = self.folder.join(name);
        fs::write(&path, content)?;
        Ok(path)
    }
}

// Each of these writes the configuration, completes the command, and returns the certificate of the authority.

fn haproxy(site: &Site, command: &mut Command) -> Result<PathBuf> {
    let files = Files::make(&site.folder)?;
    let pem = site.write("registry.pem", [fs::read(&files.cert)?, fs::read(&files.key)?].concat())?;
    let replacements = [(":443", site.host.as_str()), ("/etc/haproxy/registry.pem", text(&pem)?)];
    command.args(["-db", "-f"]).arg(site.write("haproxy.cfg", site.example("haproxy", &replacements)?)?);
    Ok(files.authority)
}

fn nginx(site: &Site, command: &mut Command) -> Result<PathBuf> {
    let files = Files::make(&site.folder)?;
    let replacements = [
        ("443", site.host.as_str()),
        ("/etc/nginx/registry.crt", text(&files.cert)?),
        ("/etc/nginx/registry.key", text(&files.key)?),
    ];
    let example = site.example("nginx", &replacements)?;
    // What `nginx.conf` has around a site. As a single process, nginx leaves no workers behind when it is killed.
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path {kind};\n"));
    let main = "daemon off;\nmaster_process off;\npid nginx.pid;\nerror_log stderr;\nevents {}";
    let file =
        site.write("nginx.conf", format!("{main}\nhttp {{\naccess_log off;\n{}{example}}}\n", paths.concat()))?;
    command.args(["-e", "stderr", "-p"]).arg(&site.folder).arg("-c").arg(file);
    Ok(files.authority)
}

fn caddy(site: &Site, command: &mut Command) -> Result<PathBuf> {
    let example = site.example("caddyfile", &[("registry.example.com", &site.host)])?;
    // Caddy issues the certificate for an IP address itself. It must not add its authority to those of this machine, or
    // listen anywhere else.
    let global =
        "{\nadmin off\nlocal_certs\nskip_install_trust\nauto_https disable_redirects\ndefault_bind 127.0.0.1\n}";
    let file = site.write("Caddyfile", format!("{global}\n{example}"))?;
    command.env("HOME", &site.folder).args(["run", "--config"]).arg(file);
    Ok(site.folder.join(".local/share/caddy/pki/authorities/local/root.crt"))
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().with_context(|| format!("{} is not UTF-8", path.display()))
}
