//! `flotilla completions`: lets a shell complete commands and options.

use std::process::ExitCode;

use clap_complete::Shell;

use super::output::say_lines;

/// Print a script with which a shell completes commands and options.
///
/// Example: `source <(flotilla completions bash)`
#[derive(Debug, clap::Args)]
pub(super) struct Completions {
    /// The shell
    shell: Shell,
}

impl Completions {
    pub(super) fn run(self, mut program: clap::Command) -> anyhow::Result<ExitCode> {
        // The generator would panic if standard output were closed.
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut program, "flotilla", &mut script);
        say_lines(String::from_utf8(script)?.trim_end());
        Ok(ExitCode::SUCCESS)
    }
}
