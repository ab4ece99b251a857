//! Follows `docs/production.md` from top to bottom, with its own files and commands. Each machine is a folder with a host name
//! and a loopback address, and a single node stands in for Docker Hub. Nothing answers for the provider of logins.
//!
//! These commands need root or other machines, so they do not run as printed:
//!
//! | Command | In its place |
//! | --- | --- |
//! | `apt install`, `chown`, enabling the timer | nothing; the programs are there, apart from the node exporter and Alertmanager |
//! | `scp` | a copy between the folders |
//! | `systemctl`, for a service | the commands of its unit |
//! | `ssh … systemctl kill` | `kill`, and a restart as by systemd |

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use chaos_tests::client::{self, Client, Way, plain_http};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::image::Image;
use chaos_tests::process::Process;
use chaos_tests::wait::{until, with_retries};
use chaos_tests::{ports, tools};
use reqwest::Certificate;
use serde_json::Value;

use crate::fixture::{ROOT, SOON, on_cluster_with};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const DOMAIN: &str = "registry.example.com";
const ADMIN: &str = "admin";
const CLIENT: &str = "client";
const DOCKER_HUB: &str = r#"images: "docker.io/**""#;
const KILL: &str = "ssh n1.registry.example.com systemctl kill --signal KILL flotilla";
/// Several of the page's scrape intervals, and longer than a drill takes to reach its command.
const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
#[ignore = "slow"]
fn the_page_leads_from_nothing_to_production() -> Result<()> {
    let [prometheus, _] = tools::find(["prometheus", "promtool"])?;
    tools::require(&["skopeo"])?;
    let page = read("docs/production.md")?;
    ensure!(page.matches("images:").count() == 1 && page.contains(DOCKER_HUB), "the upstream cannot be replaced");

    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |hub| {
        let alpine = Image::random(&mut rand::rng(), &[50_000]);
        hub.client().push("library/alpine", "3.22", &alpine, Way::Put).await?;
        let mut site = Site::new(hub, prometheus)?;
        for block in blocks(&page)? {
            site.follow(&block).await?;
        }
        let report = site.printed("flotilla drill")?;
        ensure!(report.starts_with("PASSED"), "{report}");
        let status = site.printed("flotilla status")?;
        ensure!(status.contains("Healthy: the cluster survives the loss of 1 node."), "{status}");

        for node in NODES {
            let status = site.run(node, "FLOTILLA_CONFIG=etc/flotilla/flotilla.toml flotilla status --wait 2m").await?;
            ensure!(status.contains(&format!("https://{node}.{DOMAIN}:")), "{status}");
        }

        hub.node(0).kill();
        check_access_and_mirror(&site, &alpine).await?;
        check_retention(&site).await?;
        check_backup(&site)?;
        check_alerts(&site, &page).await
    })
}

async fn check_access_and_mirror(site: &Site, alpine: &Image) -> Result<()> {
    let nodes = site.client()?;
    for index in 0..NODES.len() {
        let anonymous = nodes.only(index);
        anonymous.pull_manifest("docker/library/alpine", "3.22", &alpine.digest).await?;
        anonymous.manifest("team/alpine", "v1").await?.expect(&[401])?;
        let bob = anonymous.logged_in("bob", site.credential("user add bob")?);
        bob.manifest("team/alpine", "v1").await?.expect(&[200])?;
        bob.post("/v2/team/alpine/blobs/uploads/").await?.expect(&[403])?;
    }
    let alice = nodes.logged_in("alice", site.credential("user add alice")?);
    let refusal = alice.delete("/v2/team/alpine/manifests/v1").await?.expect(&[403])?.text();
    ensure!(refusal.contains("releases"), "{refusal}");
    Ok(())
}

async fn check_retention(site: &Site) -> Result<()> {
    let listed = site.run(ADMIN, "flotilla repository list").await?;
    ensure!(listed.contains("100.0 GiB") && listed.contains("50.0 GiB"), "the quotas are not in force: {listed}");
    Ok(())
}

fn check_backup(site: &Site) -> Result<()> {
    let index = fs::read_to_string(site.root(ADMIN).join("mnt/backup/flotilla/index.json"))?;
    ensure!(index.contains("team/alpine:v1"), "{index}");
    ensure!(site.root(ADMIN).join("var/lib/prometheus/node-exporter/flotilla-backup.prom").exists());
    Ok(())
}

async fn check_alerts(site: &Site, page: &str) -> Result<()> {
    let http = plain_http(SOON);
    let matches = async |query: &str| -> Result<usize> {
        let asked = http.get(format!("http://{}/api/v1/query", site.prometheus_address)).query(&[("query", query)]);
        let response: Value = asked.send().await?.json().await?;
        Ok(response["data"]["result"].as_array().with_context(|| format!("{query}: {response}"))?.len())
    };
    let field = |name| page.lines().filter_map(move |line| line.trim().strip_prefix(name));
    with_retries(TIMEOUT, "Prometheus sees a healthy cluster", async || {
        let scraped = matches("flotilla_raft_is_leader").await?;
        ensure!(scraped == NODES.len(), "{scraped} nodes were scraped");
        // A busy machine can have any warning. Without the node exporter, the backup counts as missing.
        for (alert, query) in field("- alert: ").zip(field("expr: ")).filter(|(alert, _)| *alert != "FlotillaProblem") {
            let is_raised = matches(query).await? > 0;
            ensure!(is_raised == (alert == "FlotillaBackupMissing"), "{alert}: {is_raised}");
        }
        Ok(())
    })
    .await?;
    // A rule with a misspelled problem would stay silent.
    let selectors = field("expr: ").filter_map(|query| query.split_once("flotilla_problems{")?.1.split('"').nth(1));
    for name in selectors.flat_map(|names| names.split('|')) {
        ensure!(matches(&format!("flotilla_problems{{name=\"{name}\"}}")).await? > 0, "there is no problem {name}");
    }
    Ok(())
}

fn read(file: &str) -> Result<String> {
    fs::read_to_string(Path::new(ROOT).join(file)).context(file.to_owned())
}

/// A fenced block, whose first line is `# On MACHINES` for commands, or `# On MACHINES: PATH` for a file.
struct Block<'a> {
    machines: &'static [&'static str],
    path: Option<&'a str>,
    text: &'a str,
}

fn blocks(page: &str) -> Result<Vec<Block<'_>>> {
    let mut blocks = Vec::new();
    for fenced in page.split("```").skip(1).step_by(2) {
        let head_and_text = fenced.split_once("\n# On ").and_then(|(_, rest)| rest.split_once('\n'));
        let (head, text) = head_and_text.with_context(|| format!("a block does not say where it belongs: {fenced}"))?;
        let (place, path) = head.split_once(": ").map_or((head, None), |(place, path)| (place, Some(path)));
        let machines: &[&str] = match place {
            "each node" => &NODES,
            "each node and the admin machine" => &["n1", "n2", "n3", ADMIN],
            "the admin machine" => &[ADMIN],
            "a client" => &[CLIENT],
            _ => bail!("unknown machines: {place}"),
        };
        blocks.push(Block { machines, path, text });
    }
    Ok(blocks)
}

/// The machines of the page.
struct Site {
    folder: PathBuf,
    /// The address of each node for clients.
    addresses: BTreeMap<&'static str, SocketAddr>,
    peer_port: u16,
    /// Texts of the page, and what takes their place on all machines.
    replacements: Vec<(String, String)>,
    prometheus: PathBuf,
    prometheus_address: String,
    /// The service that runs on each machine.
    services: BTreeMap<&'static str, Process>,
    /// Each command, with its output.
    transcript: Vec<(String, String)>,
}

impl Site {
    /// Uses the folder of `hub`, which is kept if the test fails.
    fn new(hub: &Cluster, prometheus: PathBuf) -> Result<Self> {
        let folder = hub.folder().join("site");
        let address = || anyhow::Ok(format!("127.0.0.1:{}", ports::free(1)?[0]));
        let mut addresses = BTreeMap::new();
        let ports = ports::free(2)?;
        let mut hosts = String::new();
        for (node, number) in NODES.into_iter().zip(1..) {
            let address = SocketAddr::from(([127, 0, 0, number], ports[0]));
            hosts += &format!("{} {node}.{DOMAIN} {DOMAIN}\n", address.ip());
            addresses.insert(node, address);
        }
        let replacements = vec![
            (format!("{DOMAIN}:5000"), format!("{DOMAIN}:{}", ports[0])),
            ("sso.example.com".to_owned(), address()?),
            ("localhost:9093".to_owned(), address()?),
            ("localhost:9100".to_owned(), address()?),
            (DOCKER_HUB.to_owned(), format!("{DOCKER_HUB}, url: \"{}\"", hub.node(0).url)),
        ];
        // What the packages create.
        for machine in NODES.into_iter().chain([ADMIN, CLIENT]) {
            for path in ["etc/flotilla", "etc/prometheus", "etc/systemd/system", "var/lib/prometheus/node-exporter"] {
                fs::create_dir_all(folder.join(machine).join(path))?;
            }
        }
        fs::write(folder.join("hosts"), hosts)?;
        fs::create_dir(folder.join("bin"))?;
        symlink(fs::canonicalize(binary()?)?, folder.join("bin/flotilla"))?;
        File::create(folder.join("registries.conf"))?;
        Ok(Self {
            folder,
            addresses,
            peer_port: ports[1],
            replacements,
            prometheus,
            prometheus_address: address()?,
            services: BTreeMap::new(),
            transcript: Vec::new(),
        })
    }

    async fn follow(&mut self, block: &Block<'_>) -> Result<()> {
        for &machine in block.machines {
            if let Some(path) = block.path {
                let mut text = self.localized(machine, block.text)?;
                if let Some(listen) = self.addresses.get(machine) {
                    ensure!(text.lines().count() <= 5, "the file of the nodes has grown: {text}");
                    // Here, they share one network.
                    text += &format!("listen = '{listen}'\npeer_listen = '{}:{}'\n", listen.ip(), self.peer_port);
                    text += "tls.enabled = true\n";
                }
                fs::write(self.root(machine).join(path.trim_start_matches('/')), text)?;
                continue;
            }
            if machine == CLIENT {
                fs::copy(self.root(ADMIN).join("ca.crt"), self.root(CLIENT).join("ca.crt"))?;
                self.run(CLIENT, &format!("export TOKEN={}", self.credential("robot add ci")?)).await?;
            }
            for line in block.text.lines() {
                self.command(machine, line).await.with_context(|| format!("on {machine}: {line}"))?;
            }
        }
        Ok(())
    }

    async fn command(&mut self, machine: &'static str, line: &str) -> Result<()> {
        match line {
            "systemctl enable --now flotilla" => self.start_node(machine)?,
            "systemctl enable --now flotilla-backup.timer" => {}
            "systemctl start flotilla-backup.service" => self.back_up().await?,
            "systemctl restart prometheus" => {
                let mut command = self.program(ADMIN, &self.prometheus);
                command.args(["--config.file=etc/prometheus/prometheus.yml", "--storage.tsdb.path=tsdb"]);
                command.args(["--web.listen-address", &self.prometheus_address]);
                self.start(ADMIN, command)?;
            }
            _ if line.starts_with("apt install ") || line.starts_with("chown ") => {}
            _ if line.contains(" scp -p /etc/flotilla/cluster.secret ") => {
                let secret = "etc/flotilla/cluster.secret";
                for node in NODES {
                    fs::copy(self.root(ADMIN).join(secret), self.root(node).join(secret))?;
                }
            }
            _ if line.ends_with(KILL) => self.drill(line).await?,
            _ => {
                let is_foreign = |word: &str| ["apt", "scp", "ssh", "sudo", "systemctl"].contains(&word);
                ensure!(!line.split(' ').any(is_foreign), "this test has nothing in place of the command");
                let printed = self.run(machine, &self.localized(machine, line)?).await?;
                self.transcript.push((line.to_owned(), printed));
            }
        }
        Ok(())
    }

    fn start_node(&mut self, node: &'static str) -> Result<()> {
        let unit = read("deploy/systemd/flotilla.service")?;
        let arguments = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/local/bin/flotilla "));
        let mut command = self.program(node, &self.folder.join("bin/flotilla"));
        command.args(self.localized(node, arguments.context("ExecStart")?)?.split(' '));
        command.env("FLOTILLA_SECRETS_DIR", self.root(node).join("etc/flotilla/secrets"));
        self.start(node, command)
    }

    /// Runs the commands of the page's unit, with nothing but the environment that it names.
    async fn back_up(&self) -> Result<()> {
        let unit = fs::read_to_string(self.root(ADMIN).join("etc/systemd/system/flotilla-backup.service"))?;
        let value = |key| unit.lines().find_map(|line| line.strip_prefix(key)).context(key);
        let environment = fs::read_to_string(value("EnvironmentFile=")?)?;
        for key in ["ExecStart=", "ExecStartPost=+"] {
            let mut command = self.program(ADMIN, Path::new("env"));
            command.envs(environment.lines().filter_map(|line| line.split_once('='))).args(value(key)?.split(' '));
            output(command).await?;
        }
        Ok(())
    }

    async fn drill(&mut self, line: &str) -> Result<()> {
        let mut n1 = self.services.remove("n1").context("n1 does not run")?;
        let drill = output(self.shell(ADMIN, &line.replace(KILL, &format!("sh -c 'kill -KILL {}'", n1.id()))));
        let restart = async {
            until(TIMEOUT, "the drill kills n1", async || n1.ended().ok().flatten()).await?;
            self.start_node("n1")
        };
        let (report, ()) = tokio::try_join!(drill, restart)?;
        self.transcript.push((line.to_owned(), report));
        Ok(())
    }

    fn start(&mut self, machine: &'static str, mut command: Command) -> Result<()> {
        let log = File::options().create(true).append(true).open(self.root(machine).join("log"))?;
        command.stdout(log.try_clone()?).stderr(log);
        self.services.insert(machine, Process::start(command)?);
        Ok(())
    }

    async fn run(&self, machine: &str, line: &str) -> Result<String> {
        output(self.shell(machine, line)).await
    }

    /// A shell that has the variables which earlier commands on this machine exported.
    fn shell(&self, machine: &str, line: &str) -> Command {
        let mut command = self.program(machine, Path::new("sh"));
        command.arg("-ec").arg(format!("[ ! -e exported ] || . ./exported\n{line}\nexport -p > exported"));
        command
    }

    fn program(&self, machine: &str, program: &Path) -> Command {
        let root = self.root(machine);
        let tools = tools::folder().unwrap_or_default();
        let inherited = std::env::var("PATH").unwrap_or_default();
        let path = format!("{}:{}:{inherited}", self.folder.join("bin").display(), tools.display());
        let mut command = Command::new("unshare");
        let enter = r#"hostname "$0" && mount --bind ../hosts /etc/hosts && exec "$@""#;
        command.args(["--map-root-user", "--uts", "--mount", "sh", "-c", enter, machine]).arg(program);
        command.current_dir(&root).stdin(Stdio::null()).env_clear().env("PATH", path);
        command.env("HOME", &root).env("XDG_RUNTIME_DIR", &root).env("CLIENT_SECRET", "from-the-provider");
        command.env("CONTAINERS_REGISTRIES_CONF", self.folder.join("registries.conf"));
        command
    }

    /// The text with the paths of this machine, and our addresses.
    fn localized(&self, machine: &str, text: &str) -> Result<String> {
        // skopeo also looks for certificates there. A mark stands for the root, whose own path must not be replaced.
        let mut text = text.replace("/etc/docker/", "\0/.config/containers/");
        for path in ["/etc/", "/var/lib/", "/mnt/"] {
            text = text.replace(path, &format!("\0{path}"));
        }
        for (theirs, ours) in &self.replacements {
            text = text.replace(theirs, ours);
        }
        let is_left = ["localhost:", "0.0.0.0"].iter().any(|address| text.contains(address));
        ensure!(!is_left, "an address was not replaced: {text}");
        Ok(text.replace('\0', &self.root(machine).to_string_lossy()))
    }

    fn root(&self, machine: &str) -> PathBuf {
        self.folder.join(machine)
    }

    fn printed(&self, command: &str) -> Result<&str> {
        let found = self.transcript.iter().find(|(line, _)| line.contains(command));
        Ok(&found.with_context(|| format!("the page lacks `{command}`"))?.1)
    }

    /// The password or token that a command printed.
    fn credential(&self, command: &str) -> Result<&str> {
        let mut lines = self.printed(command)?.lines();
        lines.find_map(|line| line.strip_prefix("password: ").or(line.strip_prefix("token: "))).context("no credential")
    }

    /// A client that only trusts the page's `ca.crt`, and verifies the names of the nodes.
    fn client(&self) -> Result<Client> {
        let authority = Certificate::from_pem(&fs::read(self.root(ADMIN).join("ca.crt"))?)?;
        let mut http = client::http().tls_certs_only([authority]);
        let mut urls = Vec::new();
        for (node, address) in &self.addresses {
            http = http.resolve(&format!("{node}.{DOMAIN}"), *address);
            urls.push(format!("https://{node}.{DOMAIN}:{}", address.port()));
        }
        Ok(Client::over(http.build()?, urls))
    }
}

/// The standard output of a command that must succeed.
async fn output(command: Command) -> Result<String> {
    let output = tokio::process::Command::from(command).kill_on_drop(true).output().await?;
    let printed = String::from_utf8(output.stdout)?;
    ensure!(output.status.success(), "{}: {printed}{}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(printed)
}
