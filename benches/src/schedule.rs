//! Runs the cases: each round on every registry in turn, so that a noisy machine troubles all alike.

use std::sync::Arc;

use anyhow::{Context, Result};

use crate::{
    registry::Registry,
    report::{CaseReport, Sample},
    workload::{Case, Plan},
};

/// Runs every case on every registry; hands over what there is to `keep` after each, so that a run cut short is not lost.
pub(crate) async fn run(
    plan: &Plan,
    registries: &[Arc<Registry>],
    cases: &[Box<dyn Case>],
    keep: impl Fn(&[CaseReport]) -> Result<()>,
) -> Result<Vec<CaseReport>> {
    let mut reports = Vec::new();
    for case in cases {
        eprintln!("{}", case.name());
        let report = run_case(plan, registries, case.as_ref()).await.with_context(|| case.name())?;
        reports.push(report);
        keep(&reports)?;
    }
    Ok(reports)
}

async fn run_case(plan: &Plan, registries: &[Arc<Registry>], case: &dyn Case) -> Result<CaseReport> {
    for registry in registries {
        registry.authorize(&case.repositories()).await?;
        case.prepare(registry).await.with_context(|| format!("preparing registry {}", registry.label))?;
    }
    let mut samples: Vec<Vec<Sample>> = registries.iter().map(|_| Vec::new()).collect();
    for round in 0..plan.args.warmup + plan.args.rounds {
        for (registry, samples) in registries.iter().zip(&mut samples) {
            registry.authorize(&case.repositories()).await?;
            let tally = case.round(registry, round).await.with_context(|| format!("registry {}", registry.label))?;
            let sample = Sample::of(&tally, case.unit());
            eprintln!("  {} {} {sample}", registry.label, if round < plan.args.warmup { "warm-up" } else { "timed" });
            if round >= plan.args.warmup {
                samples.push(sample);
            }
        }
    }
    Ok(CaseReport { case: case.name(), unit: case.unit(), samples })
}
