//! Each rule must reject a state that breaks it.

use super::*;
use crate::life::documents::{Clause, Policy, Retention};
use crate::life::inventory::{Inventory, Tagged};
use crate::life::names::Reference;
use crate::life::operation::Actor;
use crate::life::world::Review;

fn name(text: &str) -> Reference {
    text.parse().expect("a name")
}

/// A registry with these whole images, pushed in this order.
fn holding(names: &[&str]) -> Inventory {
    let mut held = Inventory::default();
    for (revision, Reference { repository, tag, manifest }) in (0..).zip(names.iter().copied().map(name)) {
        let manifest = manifest.expect("a manifest");
        let tag = tag.or(manifest.own_tag());
        held.tags.extend(
            tag.map(|tag| {
                ((repository, tag), Tagged { pushed: Some(format!("{revision}")), rank: revision, manifest })
            }),
        );
        for part in manifest.tree() {
            held.manifests.insert((repository, part));
            held.blobs.extend(part.blobs().into_iter().map(|blob| (repository, blob)));
        }
    }
    held
}

/// A model under `keep_newest: 1`, long after these images were pushed.
fn model(names: &[&str]) -> Model {
    let mut model = Model::new();
    model.documents.retention = Some(Retention { newest: 1, clauses: Vec::new() });
    model.observe(holding(names));
    model.now = 240;
    model.observe(holding(names));
    model
}

/// The rule that is broken if an operation leaves these images. What a collection deletes can be restored.
fn broken(before: &Model, operation: &str, left: &[&str]) -> Option<Rule> {
    let mut held = holding(left);
    if operation == "gc" {
        held.former = &before.held.manifests - &held.manifests;
        for &(repository, manifest) in &held.former {
            held.blobs.extend(manifest.blobs().into_iter().map(|blob| (repository, blob)));
        }
    }
    broken_by(before, operation, held)
}

fn broken_by(before: &Model, operation: &str, held: Inventory) -> Option<Rule> {
    let operation = operation.parse().expect("an operation");
    let mut after = before.clone();
    after.begin(&operation, 0);
    after.observe(held);
    let error = check(before, &operation, &after).err()?;
    Some(*error.downcast_ref().expect("a rule"))
}

#[test]
fn retention_must_delete_the_older_tag_and_only_that() {
    let both = ["team/app:v1@amd1", "team/app:v2@amd2"];
    assert_eq!(broken(&model(&both), "retain", &["team/app@amd1", "team/app:v2@amd2"]), None);
    assert_eq!(broken(&model(&both), "retain", &["team/app@amd1", "team/app@amd2"]), Some(Rule::Protected));
    assert_eq!(broken(&model(&both), "retain", &both), Some(Rule::Deleted));
}

#[test]
fn collection_must_keep_the_signature_of_a_tagged_image_and_delete_an_untagged_one() {
    let all = ["team/app:v1@nested1", "team/app@arm1.bundle", "team/app@amd2"];
    let mut before = model(&all);
    before.held.blobs = holding(&all[..2]).blobs;
    assert_eq!(broken(&before, "gc", &all[..2]), None);
    assert_eq!(broken(&before, "gc", &all[..1]), Some(Rule::Protected));
    assert_eq!(broken(&before, "gc", &all), Some(Rule::Deleted));
}

#[test]
fn a_blocked_platform_must_not_be_served_admitted_or_forgotten() {
    let mut model = model(&["team/app:v1@nested1"]);
    let tag = name("team/app:v1");
    let platform = name("team/app@arm1");
    model.held.blocks.insert(platform.in_block(), platform.manifest.into_iter().collect());
    assert!(blocked::check_served(&model, platform, platform.manifest.as_slice()).is_err());
    assert!(blocked::check_review(&model, tag, &Review { spec: name("team/app:v1@nested1"), refusal: None }).is_err());
    assert_eq!(broken(&model, "import", &["team/app:v1@nested1"]), Some(Rule::Blocked));
    assert_eq!(broken(&model, "unblock team/app@arm1", &["team/app:v1@nested1"]), None);
}

#[test]
fn retention_must_delete_nothing_while_a_cluster_is_silent() {
    let both = ["team/app:v1@amd1", "team/app:v2@amd2"];
    let mut before = model(&both);
    before.documents.expects_remote = true;
    assert_eq!(broken(&before, "retain", &both), None);
    assert_eq!(broken(&before, "retain", &["team/app@amd1", "team/app:v2@amd2"]), Some(Rule::Paused));
}

#[test]
fn keep_pulled_must_not_count_days_without_power_and_keep_for_must() {
    let both = ["team/app:v1@amd1", "team/app:v2@amd2"];
    let newest = ["team/app@amd1", "team/app:v2@amd2"];
    let after_an_outage = |clause| {
        let mut model = Model::new();
        model.documents.retention = Some(Retention { newest: 1, clauses: vec![clause] });
        model.past.first_retention = Some(0);
        model.observe(holding(&both));
        model.pass_without_power(40);
        model
    };
    assert_eq!(broken(&after_an_outage(Clause::For), "retain", &both), Some(Rule::Deleted));
    let mut before = after_an_outage(Clause::Pulled);
    assert_eq!(broken(&before, "retain", &newest), Some(Rule::Protected));
    before.pass(3);
    assert_eq!(broken(&before, "retain", &both), Some(Rule::Deleted));
}

#[test]
fn an_image_from_the_future_must_be_kept_for_its_time_after_a_reset_and_no_longer() {
    let all = ["team/app:v1@amd1", "team/app@amd2"];
    let mut before = model(&all[..1]);
    before.pass_without_power(30);
    before.observe(holding(&all));
    before.reset_time();
    assert_eq!(broken(&before, "gc", &all[..1]), Some(Rule::Protected));
    before.pass(1);
    assert_eq!(broken(&before, "gc", &all), Some(Rule::Deleted));
}

#[test]
fn a_pull_must_keep_an_untagged_image_for_history_and_no_longer() {
    let image = ["team/app@amd1"];
    let mut before = model(&image);
    let place = *before.held.manifests.first().expect("a manifest");
    before.past.pulled.insert(place, before.now);
    before.past.requested.insert(place, before.now);
    before.pass(3);
    assert_eq!(broken(&before, "gc", &[]), Some(Rule::Protected));
    before.pass(1);
    assert_eq!(broken(&before, "gc", &image), Some(Rule::Deleted));
}

#[test]
fn only_erasing_may_lose_a_manifest_that_never_had_a_tag() {
    let before = model(&["team/app@amd1"]);
    assert_eq!(broken(&before, "gc", &[]), None);
    assert_eq!(broken_by(&before, "gc", holding(&[])), Some(Rule::Protected));
    assert_eq!(broken(&before, "delete team/app@amd1", &[]), Some(Rule::Protected));
    assert_eq!(broken(&before, "delete-repository team/app", &[]), Some(Rule::Protected));
    assert_eq!(broken(&before, "erase-repository team/app", &[]), None);
}

#[test]
fn an_undo_must_return_a_tag_to_its_image_and_its_place_and_remove_a_referrer() {
    let [first, second, referrer] = ["team/app:v1@amd1", "team/app:v2@amd2", "team/app@amd2.bundle"];
    let harmed = ["team/app@amd1", second, "team/app:v1@amd2", referrer];
    let mut before = model(&[first, second]);
    before.begin(&Operation::Import, 0);
    before.observe(holding(&harmed));
    before.begin(&Operation::Reverse, 1);
    let is_accepted = |by, left: &[&str]| {
        let mut after = before.clone();
        after.observe(holding(left));
        undone::check(&before, &undone::Incident { by, steps: 0..1 }, &undone::Remarks::default(), &after).is_ok()
    };
    assert!(is_accepted(Actor::Client, &[first, second]));
    assert!(!is_accepted(Actor::Client, &[second, first]));
    assert!(!is_accepted(Actor::Client, &[first, second, referrer]));
    assert!(!is_accepted(Actor::Client, &harmed[..3]));
    assert!(is_accepted(Actor::Retention, &harmed));
    assert!(!is_accepted(Actor::Retention, &[first, second]));
}

#[test]
fn exactly_the_signed_image_must_be_admitted() {
    let mut model = model(&["team/app@multi1", "team/app@multi1.sig", "team/app@amd2"]);
    (model.documents.has_signer, model.documents.policy) = (true, Policy::Signed);
    for (spec, is_signed) in [(name("team/app@amd1"), true), (name("team/app@amd2"), false)] {
        assert_eq!(admitted::check(&model, spec, &Review { spec, refusal: None }).is_ok(), is_signed);
        assert_eq!(admitted::check(&model, spec, &Review { spec, refusal: Some(String::new()) }).is_ok(), !is_signed);
    }
}
