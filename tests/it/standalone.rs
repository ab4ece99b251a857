//! `deploy/systemd` and `deploy/compose`: the program accepts what they start it with.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use chaos_tests::cluster::binary;

use crate::fixture::ROOT;

fn read(file: &str) -> Result<String> {
    fs::read_to_string(Path::new(ROOT).join(file)).context(file.to_owned())
}

#[test]
#[ignore = "needs test tools"]
fn the_unit_starts_the_node_that_the_documentation_configures() -> Result<()> {
    let unit = read("deploy/systemd/flotilla.service")?;
    let start =
        unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/local/bin/flotilla ")).context("ExecStart")?;
    let documented = read("docs/production.md")?;
    let config =
        documented.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next()).context("a block of TOML")?;

    let folder = tempfile::tempdir()?;
    let secret = folder.path().join("cluster.secret");
    let file = folder.path().join("flotilla.toml");
    fs::write(&secret, Command::new(binary()?).args(["secret", "new"]).output()?.stdout)?;
    fs::write(&file, config.replace("/etc/flotilla/cluster.secret", &secret.to_string_lossy()))?;
    let arguments = start.replace("/etc/flotilla/flotilla.toml", &file.to_string_lossy());
    let arguments = arguments.strip_prefix("serve ").context("the unit runs another command")?.split(' ');
    let output = Command::new(binary()?).arg("check-config").args(arguments).env_clear().output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
#[ignore = "needs test tools"]
fn the_compose_file_runs_this_release_with_valid_settings() -> Result<()> {
    let compose = read("deploy/compose/compose.yaml")?;
    let image = concat!("image: localhost/flotilla:", env!("CARGO_PKG_VERSION"), "\n");
    ensure!(compose.contains(image), "expected {image}");
    let lines = compose.lines().filter_map(|line| line.trim().split_once(": "));
    let settings: BTreeMap<_, _> = lines.filter(|(key, _)| key.starts_with("FLOTILLA_")).collect();
    ensure!(!settings.is_empty(), "no settings");
    // The image sets the data directory, in which the node creates its secret.
    let image = [("FLOTILLA_DATA_DIR", "/var/lib/flotilla"), ("FLOTILLA_LISTEN", "0.0.0.0:5000")];
    let output = Command::new(binary()?).arg("check-config").env_clear().envs(settings).envs(image).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// The commands use port 5000, so they get a network of their own.
#[test]
#[ignore = "needs test tools"]
fn on_a_node_commands_need_no_options_but_keep_a_stored_login() -> Result<()> {
    let script = r#"
        ip link set lo up
        printf 'domain = "localhost"\nname = "n1"\nsecret_file = "secret"\n' >flotilla.toml
        (umask 077; "$0" secret new --name localhost >secret)
        "$0" serve 2>log &
        trap "kill $!; wait" EXIT
        "$0" status --wait 2m >/dev/null
        "$0" ca >ca.crt
        password=$("$0" user add bob | sed -n 's/^password: //p')
        printf '{"auths": {"127.0.0.1:5000": {"auth": "%s"}}}' "$(printf "bob:$password" | base64 -w0)" >config.json
        "$0" whoami --node-ca ca.crt
    "#;
    let folder = tempfile::tempdir()?;
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "sh", "-ec", script]).arg(fs::canonicalize(binary()?)?);
    command.current_dir(folder.path()).env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    command.env("HOME", folder.path()).env("DOCKER_CONFIG", folder.path()).env("FLOTILLA_CONFIG", "flotilla.toml");
    let output = command.output()?;
    ensure!(String::from_utf8_lossy(&output.stdout).contains("user:bob"), "{output:?}");
    Ok(())
}
