//! Measures OCI registries from outside, side by side in one run, and the machine's physical limits.
//!
//! Trace of a comparison: `cli` → [`schedule::run`] → a [`workload::Case`] → [`measure::drive`] →
//! [`registry::Session`] → [`report`]. Nothing here knows how any registry works inside.

mod cli;
mod content;
mod jobs;
mod limits;
mod measure;
mod process;
mod registry;
mod report;
mod scale;
mod schedule;
mod workload;

use std::{process::ExitCode, sync::Arc};

use anyhow::{Context, Result};
use clap::Parser;

use crate::{
    cli::{Cli, Command, LimitsArgs, Name, PlanArgs},
    registry::Registry,
    report::CaseReport,
    workload::{Plan, cases},
};

/// Exit status when requests failed and `--tolerate-errors` was not given.
const REQUESTS_FAILED: u8 = 3;

fn main() -> ExitCode {
    let outcome = match Cli::parse().command {
        Command::Limits(args) => measure_limits(&args),
        Command::Scale(growth) => tokio::runtime::Runtime::new()
            .map_err(anyhow::Error::from)
            .and_then(|runtime| runtime.block_on(scale::run(growth)))
            .map(|()| ExitCode::SUCCESS),
        Command::Jobs(args) => tokio::runtime::Runtime::new()
            .map_err(anyhow::Error::from)
            .and_then(|runtime| runtime.block_on(jobs::run(args))),
        Command::List => {
            list();
            Ok(ExitCode::SUCCESS)
        }
        Command::Run(args) => {
            let plan = args.plan;
            Registry::new("A", &args.target, &args.pid, args.user.as_deref(), plan.rotate, plan.insecure)
                .and_then(|registry| measure(plan, vec![registry]))
        }
        Command::Compare(args) => {
            let plan = args.plan;
            let a = Registry::new("A", &args.a, &args.pid_a, args.user_a.as_deref(), plan.rotate, plan.insecure);
            let b = Registry::new("B", &args.b, &args.pid_b, args.user_b.as_deref(), plan.rotate, plan.insecure);
            a.and_then(|a| measure(plan, vec![a, b?]))
        }
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("registry-bench: {error:#}");
        ExitCode::FAILURE
    })
}

fn measure(args: PlanArgs, registries: Vec<Registry>) -> Result<ExitCode> {
    let plan = Arc::new(Plan { run: new_run(), args });
    let registries: Vec<Arc<Registry>> = registries.into_iter().map(Arc::new).collect();
    let cases = cases(&plan.args.workload, &plan);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(plan.args.client_threads.max(1))
        .enable_all()
        .build()?;
    let labels: Vec<String> = registries.iter().map(|registry| registry.label.clone()).collect();
    let json_to_standard_output = plan.args.json.as_deref().is_some_and(|path| path.as_os_str() == "-");
    let keep = |reports: &[CaseReport]| match &plan.args.json {
        Some(path) if !json_to_standard_output => std::fs::write(path, report::json(&plan.run, &labels, reports)?)
            .with_context(|| format!("writing {}", path.display())),
        _ => Ok(()),
    };
    let reports = runtime.block_on(schedule::run(&plan, &registries, &cases, keep))?;
    if json_to_standard_output {
        println!("{}", report::json(&plan.run, &labels, &reports)?);
    } else {
        println!("{}", report::table(&reports, &labels));
    }
    match report::errors(&reports) {
        0 => Ok(ExitCode::SUCCESS),
        _ if plan.args.tolerate_errors => Ok(ExitCode::SUCCESS),
        errors => {
            eprintln!("registry-bench: {errors} requests failed");
            Ok(ExitCode::from(REQUESTS_FAILED))
        }
    }
}

fn measure_limits(args: &LimitsArgs) -> Result<ExitCode> {
    let limits = limits::measure(args)?;
    println!("{}", limits::table(&limits));
    if let Some(path) = &args.json {
        std::fs::write(path, serde_json::to_string_pretty(&limits)?)
            .with_context(|| format!("writing {}", path.display()))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn list() {
    use clap::ValueEnum;
    for name in Name::value_variants() {
        if let Some(value) = name.to_possible_value() {
            println!("{:<14} {}", value.get_name(), value.get_help().map(ToString::to_string).unwrap_or_default());
        }
    }
}

fn new_run() -> String {
    let mut bytes = [0; 4];
    rand::fill(&mut bytes);
    hex::encode(bytes)
}
