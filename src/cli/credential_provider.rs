//! `flotilla credential-provider`

use std::io::{IsTerminal as _, stdin};

use anyhow::ensure;

use crate::terminal::output::say;
use crate::tools::credential_provider::respond;
use crate::values::text;

/// Let the kubelet log in with the ServiceAccount token of the pod whose image it pulls.
///
/// The kubelet runs this command: it reads a CredentialProviderRequest from standard input, and prints the response.
/// `flotilla node-setup --credentials-for` installs it. Needs Kubernetes 1.34 or later.
#[derive(Debug, clap::Args)]
pub(super) struct CredentialProvider {}

impl CredentialProvider {
    pub(super) fn run(self) -> anyhow::Result<()> {
        ensure!(
            !stdin().is_terminal(),
            "this command is for the kubelet. To install it, run flotilla node-setup with --credentials-for"
        );
        say(respond(&text::read_stdin()?)?);
        Ok(())
    }
}
