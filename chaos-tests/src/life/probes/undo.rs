//! Runs `flotilla undo` and `flotilla repository restore`. Their plans must come true.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, anyhow, ensure};

use super::forecasts;
use crate::life::inventory::{Inventory, Place};
use crate::life::model::Model;
use crate::life::names::{Manifest, Reference, Repository, Tag};
use crate::life::observed::Life;
use crate::life::operation::Actor;
use crate::life::rules::Rule;
use crate::life::rules::undone::{self, Incident, Remarks};
use crate::life::world::{Ended, rfc3339};
use crate::undo::{Reversal, UndoOutput, UndoneTag};

const NOT_CACHED: [&str; 4] = ["--repository", "team/**", "--repository", "signatures"];

/// Undoes what an account did in the last `steps` steps, except in the last `spared` of them, and before a reset of the time.
pub(in crate::life) async fn recent(life: &mut Life, by: Actor, steps: usize, spared: usize) -> Result<()> {
    let journal = &life.model.past.journal;
    let first = journal.current().saturating_sub(steps).max(journal.first_after_reset());
    let steps = first..journal.current().saturating_sub(spared);
    if steps.is_empty() {
        return Ok(());
    }
    let account = by.to_string();
    let since = rfc3339(journal.steps[steps.start].began_ms);
    let until = rfc3339(journal.steps[steps.end].began_ms - 1);
    let mut options = vec!["--by", &account, "--since", &since];
    if spared > 0 {
        options.extend(["--until", &until]);
    }
    undo(life, &Incident { by, steps }, &options).await
}

/// Undoes the last undo, with the options that it has printed.
pub(in crate::life) async fn reverse(life: &mut Life) -> Result<()> {
    let Some((step, Reversal { by, since, until })) = life.model.past.last_undo.clone() else { return Ok(()) };
    let incident = Incident { by: Actor::Client, steps: step..step + 1 };
    undo(life, &incident, &["--by", &by, "--since", &since, "--until", &until]).await
}

/// Takes back the last deletion of a repository.
pub(in crate::life) async fn restore_repository(life: &mut Life, repository: Repository) -> Result<()> {
    let before = life.model.clone();
    let journal = &before.past.journal;
    let deletion = journal.deletions_of(repository).last();
    let ended = life.world.registry.command(&["repository", "restore", &repository.to_string(), "--json"], "").await?;
    life.look().await?;
    let is_promised = deletion.is_some_and(|step| {
        before.is_within(Some(&journal.steps[step].hour), before.documents.history())
            && !journal.may_be_undone(step)
            && before.past.withheld.iter().any(|place| place.0 == repository && before.held.keeps(*place))
    });
    if ended.status == Some(1) && !is_promised {
        return check_unchanged(&before, &life.model);
    }
    // Once the last deletion has been taken back, an earlier one is next.
    if deletion.is_some_and(|step| journal.may_be_undone(step)) {
        for step in journal.deletions_of(repository) {
            if check_result(life, &before, &Incident { by: Actor::Client, steps: step..step + 1 }, &ended).is_ok() {
                return Ok(());
            }
        }
    }
    let incident = Incident { by: Actor::Client, steps: deletion.map_or(0..0, |step| step..step + 1) };
    check_result(life, &before, &incident, &ended).map(drop)
}

async fn undo(life: &mut Life, incident: &Incident, options: &[&str]) -> Result<()> {
    let before = life.model.clone();
    let command = |last: &[&'static str]| [&["undo"], options, &NOT_CACHED, last].concat();
    let plan: UndoOutput = life.world.registry.ask(&command(&["--dry-run"])).await?;
    life.look().await?;
    check_unchanged(&before, &life.model)?;
    let ended = life.world.registry.command(&command(&["--yes", "--json"]), "").await?;
    life.look().await?;
    let may_be_refused = incident.by == Actor::Retention && before.documents.untagged_for().is_some();
    if may_be_refused && plan.refusal.is_some() && ended.status == Some(1) {
        return check_unchanged(&before, &life.model);
    }
    let output = check_result(life, &before, incident, &ended)?;
    check_listed(&plan, &before.held, &life.model.held).context("in the dry run").context(Rule::Forecast)?;
    if incident.by == Actor::Retention {
        let mut again = forecasts::planned_tags(life).await?;
        again.retain(|key| !key.0.is_cached() && !before.held.tags.contains_key(key));
        if !again.is_empty() {
            return Err(anyhow!("it was not refused, but retention would delete {again:?} again"))
                .context(Rule::Undone);
        }
    }
    if !output.changes_nothing() {
        let reversal = output.reversal.context("it does not say how to undo it").context(Rule::Undone)?;
        life.model.past.last_undo = Some((before.past.journal.current(), reversal));
    }
    Ok(())
}

fn check_unchanged(before: &Model, after: &Model) -> Result<()> {
    let nothing = Incident { by: Actor::Client, steps: 0..0 };
    undone::check(before, &nothing, &Remarks::default(), after).context("in a refusal or dry run").context(Rule::Undone)
}

fn check_result(life: &mut Life, before: &Model, incident: &Incident, ended: &Ended) -> Result<UndoOutput> {
    if ended.status != Some(0) {
        return Err(anyhow!("the command failed: {ended:?}")).context(Rule::Undone);
    }
    let output: UndoOutput = serde_json::from_str(&ended.out).with_context(|| format!("{ended:?}"))?;
    undone::check(before, incident, &remarks(&output)?, &life.model)
        .map_err(|error| anyhow!("{error}; the command printed {}", ended.out))
        .context(Rule::Undone)?;
    check_listed(&output, &before.held, &life.model.held).context(Rule::Forecast)?;
    life.model.past.withheld_blobs.retain(|(of, _)| !output.repositories.contains(&of.to_string()));
    Ok(output)
}

fn remarks(output: &UndoOutput) -> Result<Remarks> {
    let conflicts = output.conflicts.iter().map(|conflict| {
        if let Some((repository, digest)) = conflict.name.split_once('@') {
            return Ok(Reference::by_digest(repository.parse()?, Manifest::with_digest(digest)?));
        }
        let (repository, tag) = conflict.name.split_once(':').context("a conflict has neither a tag nor a digest")?;
        Ok(Reference::by_tag(repository.parse()?, Tag::with_text(tag)?))
    });
    let pushed = output.pushed.iter().map(|one| Ok((one.repository.parse()?, Manifest::with_digest(&one.digest)?)));
    Ok(Remarks { conflicts: conflicts.collect::<Result<_>>()?, pushed: pushed.collect::<Result<_>>()? })
}

/// The output lists exactly what has changed.
fn check_listed(output: &UndoOutput, before: &Inventory, after: &Inventory) -> Result<()> {
    ensure!(output.refusal.is_none(), "it was carried out despite {:?}", output.refusal);
    let keys = before.tags.keys().chain(after.tags.keys()).filter(|(repository, _)| !repository.is_cached());
    let tags = keys.map(|&(repository, tag)| {
        let digest = |held: &Inventory| held.tag(repository, tag).map(|manifest| manifest.digest().to_owned());
        UndoneTag { repository: repository.to_string(), tag: tag.text(), from: digest(before), to: digest(after) }
    });
    let moved: BTreeSet<_> = tags.filter(|tag| tag.from != tag.to).collect();
    let listed = output.tags.iter().filter(|tag| tag.from != tag.to);
    ensure!(listed.eq(&moved), "it lists {:?}, but the changes are {moved:?}", output.tags);
    for (listed, with, without) in [(&output.restored, after, before), (&output.removed, before, after)] {
        let changed: Vec<&Place> =
            with.manifests.difference(&without.manifests).filter(|place| !place.0.is_cached()).collect();
        let names = changed.iter().map(|(repository, manifest)| format!("{repository}@{}", manifest.digest()));
        ensure!(*listed == names.collect(), "it lists {listed:?}, but the changes are {changed:?}");
    }
    Ok(())
}
