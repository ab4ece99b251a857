//! A node that listens on `[::]`, with and without IPv6 in the kernel.

use std::fs::{self, File};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::plain_http;
use chaos_tests::cluster::binary;
use chaos_tests::ports;
use chaos_tests::process::Process;
use chaos_tests::wait::until_ok;

use crate::fixture::{SOON, block_on};

/// Starts a node that logs every request to the file `log`, and returns its client port.
fn start(mut command: Command, folder: &Path) -> Result<(Process, u16)> {
    let ports = ports::free(2)?;
    command.args(["serve", "--tls-enabled=false", "--log-level=info,flotilla::requests=info", "--log-format=json"]);
    command.args([format!("--listen=[::]:{}", ports[0]), format!("--peer-listen=127.0.0.1:{}", ports[1])]);
    command.current_dir(folder).stderr(File::create(folder.join("log"))?);
    Ok((Process::start(command)?, ports[0]))
}

/// Waits until the node has answered at this host, and has logged the client with the same address.
fn is_reached(host: &str, port: u16, folder: &Path) -> Result<()> {
    let logged = format!(r#""client":"{}""#, host.trim_matches(['[', ']']));
    block_on(until_ok(SOON, "the node answers", async || {
        plain_http(SOON).get(format!("http://{host}:{port}/v2/")).send().await?;
        let log = fs::read_to_string(folder.join("log"))?;
        ensure!(log.contains(&logged), "{log}");
        Ok(())
    }))
}

#[test]
#[ignore = "needs test tools"]
fn the_wildcard_of_ipv6_accepts_both_families() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (_node, port) = start(Command::new(binary()?), folder.path())?;
    is_reached("127.0.0.1", port, folder.path())?;
    TcpListener::bind("[::1]:0").context("this test needs a loopback address for IPv6")?;
    is_reached("[::1]", port, folder.path())
}

#[test]
#[ignore = "needs test tools"]
fn without_ipv6_in_the_kernel_it_accepts_ipv4() -> Result<()> {
    chaos_tests::tools::require(&["strace"])?;
    // The node asks for an IPv6 socket twice: the first call checks the address, and the fourth opens the client port.
    // With -D, the node is the child of this process.
    let mut command = Command::new("strace");
    command.args(["-D", "-o/dev/null", "-etrace=socket", "-einject=socket:error=EAFNOSUPPORT:when=1..4+3"]);
    command.arg(binary()?);
    let folder = tempfile::tempdir()?;
    let (_node, port) = start(command, folder.path())?;
    is_reached("127.0.0.1", port, folder.path())?;
    ensure!(TcpStream::connect(("::1", port)).is_err(), "the node got a socket for IPv6");
    Ok(())
}
