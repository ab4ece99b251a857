//! The arguments of `flotilla drill`.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};

use crate::client::api::Node;
use crate::terminal::output::{complain, say_json, say_lines};
use crate::tools::drill::failover::Mode;
use crate::tools::drill::objectives::{self, Objective};
use crate::tools::drill::run;

/// Exit status if the drill could not be run.
const EXIT_NOT_RUN: u8 = 2;

const SHORTEST: Duration = Duration::from_secs(1);
const LONGEST: Duration = Duration::from_secs(300);

/// Test failover: put load on a cluster, run a command that causes a failure, and report what clients saw
///
/// The drill waits up to 60 s until the cluster is healthy, pushes and pulls images in repositories named `drill/…`,
/// runs the command, waits until the cluster is healthy again, and reads everything back. At the end it deletes its
/// images.
///
/// Exit status: 0 if all objectives are met, 1 if one is not met or the command or the recovery failed, 2 if the drill
/// could not be run.
///
/// Examples:
///
/// flotilla drill -- flotilla dev node kill leader --for 5s
///
/// flotilla drill --url http://registry.example:5000 --objective push-gap=5s -- kubectl delete pod -n flotilla flotilla-0
///
/// flotilla drill --url https://registry.example --through-url -- ./power-off-for-a-minute
#[derive(Debug, clap::Args)]
pub(super) struct Drill {
    #[command(flatten)]
    node: Node,

    /// Use only the address in --url, such as a Service or a load balancer, as clients do. Each request opens a new
    /// connection and is not retried. The report says how many requests failed, and for how long
    #[arg(long)]
    through_url: bool,

    /// How long to run the load before the command, and again after the cluster has recovered: 1s to 5m
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration)]
    duration: Duration,

    /// An upper limit, such as push-gap=5s. push-gap, pull-gap, push-p99 and pull-p99 take a duration; lost, stale and
    /// failed-pulls take a number. May be repeated. lost=0 and stale=0 always apply unless they are changed. With
    /// --through-url, there are also failed-requests (a number) and failing-for (a duration; default: 5s)
    #[arg(long = "objective", value_name = "NAME=VALUE")]
    objectives: Vec<Objective>,

    /// Print the report as JSON
    #[arg(long)]
    json: bool,

    /// The command that causes the failure, and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl Drill {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        Ok(self.report().unwrap_or_else(|error| {
            complain(format_args!("{error:#}"));
            ExitCode::from(EXIT_NOT_RUN)
        }))
    }

    fn report(self) -> anyhow::Result<ExitCode> {
        if let Some(name) = objectives::repeated(&self.objectives) {
            bail!("--objective {name} is given twice");
        }
        let mode = if self.through_url { Mode::ThroughUrl } else { Mode::Members };
        if self.through_url {
            ensure!(
                self.node.urls().len() == 1,
                "--through-url needs exactly one address in --url: that of the Service or load balancer that clients use"
            );
        } else if let Some(name) = objectives::about_requests(&self.objectives) {
            bail!("--objective {name} is only measured with --through-url");
        }
        let objectives = objectives::with_defaults(self.objectives, mode);
        let order = run::Order { mode, command: self.command, duration: self.duration, objectives };
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        let report = runtime.block_on(run::run(&self.node, &order))?;
        if self.json {
            say_json(&report)?;
        } else {
            say_lines(report.to_string().trim_end());
        }
        Ok(if report.passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

fn duration(text: &str) -> anyhow::Result<Duration> {
    let duration = crate::terminal::input::duration(text).ok().context("expected a duration such as 10s")?;
    ensure!((SHORTEST..=LONGEST).contains(&duration), "must be from 1s to 5m");
    Ok(duration)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_has_a_unit_and_bounds() {
        assert_eq!(duration("90s").expect("valid"), Duration::from_secs(90));
        for odd in ["5", "0s", "999ms", "6m", "", "1x"] {
            assert!(duration(odd).is_err(), "{odd}");
        }
    }
}
