//! Tests how retention documents are read and merged.

use flotilla_raft::Tag;

use super::*;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

fn rules(text: &str) -> Result<RetentionRules, String> {
    RetentionRules::parse(&format!("kind: retention\nrules:\n{text}")).map_err(|error| error.to_string())
}

#[test]
fn retention_pauses_for_a_team_whose_copy_reaches_further_or_has_replaced_other_rules() {
    use flotilla_raft::second_site::FollowScope;

    use crate::documents::retention_copy::{CopyReach, copy};

    let default = "{kind: retention, delegations: [{name: pay, path: pay}], \
                   rules: [{repositories: '**', keep_newest: 1, history: 1h}]}";
    let team = "{kind: retention, name: pay, rules: [{repositories: 'pay/**', keep_newest: 5}]}";
    let other = &team.replace('5', "9");
    let is_paused = |text: &str| {
        let [default, copy] = [default, text].map(|text| RetentionRules::parse(text).unwrap());
        let merged = RetentionRules::merged(&[&default, &copy], &Teams::default()).except(Paths::default(), 0);
        let is_paused = merged.paused.iter().any(|team| team.name == "pay");
        assert_eq!(merged.looks_at("pay/app"), !is_paused);
        assert_eq!(merged.space.retained.contains(&Retained::full_history("pay/**")), is_paused);
        assert!(merged.looks_at("shop/app"));
        is_paused
    };
    let [all, one] = ["pay/**", "pay/app"].map(|pattern| FollowScope(vec![pattern.to_owned()]));

    assert!(!is_paused(&copy(team, None, false, &all)));
    assert!(is_paused(&copy(team, None, false, &one)));
    assert!(!is_paused(&copy(team, Some(team), false, &all)), "these rules were in force here");
    assert!(!is_paused(&copy(team, Some(other), true, &all)), "the primary has replaced that version");
    assert!(is_paused(&copy(team, Some(other), true, &one)), "the primary would decide about this site's own images");
    let everything = FollowScope(vec!["**".to_owned()]);
    assert!(is_paused(&copy(team, Some(&copy(team, None, false, &everything)), true, &one)), "it was narrowed");
    let replacing = copy(team, Some(other), false, &all);
    assert!(is_paused(&replacing));
    assert!(is_paused(&copy(other, Some(&replacing), true, &all)), "the primary cannot end the pause");
    assert!(!is_paused(&copy(other, Some(&CopyReach::Confirmed.added_to(&replacing)), true, &one)));
}

#[test]
fn until_the_upgrade_is_complete_own_rules_are_paused_instead_of_replaced() {
    use flotilla_raft::second_site::FollowScope;

    use crate::documents::merge::retention_before_upgrade;
    use crate::documents::retention_copy::{CopyReach, bare, copy};

    let own = "{kind: retention, name: pay, rules: [{repositories: 'pay/**', keep_newest: 9}]}";
    let theirs = &own.replace('9', "1");
    let [all, one] = ["pay/**", "pay/app"].map(|pattern| FollowScope(vec![pattern.to_owned()]));
    let stored = |own: &str, is_outdated: bool, scope: &FollowScope| {
        retention_before_upgrade(copy(theirs, Some(own), is_outdated, scope), Some(own))
    };

    let paused = stored(own, false, &all);
    assert_eq!(CopyReach::in_text(&paused), Some(CopyReach::Unconfirmed));
    assert_eq!(bare(&paused), bare(own));
    assert_eq!(stored(&paused, true, &all), paused, "a later round replaces nothing");
    assert_eq!(stored(own, true, &one), paused, "it also keeps images that are not replicated");
    assert_eq!(stored(own, true, &all), copy(theirs, None, false, &all));
    assert_eq!(stored(&copy(own, None, false, &one), true, &one), copy(theirs, None, false, &one));
}

#[test]
fn whatever_any_rule_keeps_stays() {
    let rules = rules(
        "- {repositories: 'ci/**', keep_newest: 20, keep_tags: ['v*']}
- {repositories: 'ci/web', keep_newest: 5, keep_for: 30d}",
    )
    .expect("valid");
    let name = |name: &str| name.parse::<RepositoryName>().expect("a name");
    let tag = |tag: &str| tag.parse::<Tag>().expect("a tag");
    assert!(rules.kept(&name("team/app")).is_none());
    let web = name("ci/web");
    let other = name("ci/other");
    let web = rules.kept(&web).expect("covered");
    assert!(web.reason().starts_with("not among the newest 20 tags"));
    assert!(web.keeps(&tag("v1"), DAY * 90) && web.keeps(&tag("main"), DAY * 29));
    assert!(!web.keeps(&tag("main"), DAY * 30));
    assert!(!rules.kept(&other).expect("covered").keeps(&tag("main"), DAY));
}

#[test]
fn a_rule_that_would_delete_everything_is_refused() {
    for (rule, said) in [
        ("{repositories: a}", "rules[0].keep_newest: this rule would keep nothing"),
        ("{repositories: a, keep_newest: 0}", "rules[0].keep_newest: this rule would keep nothing"),
        ("{repositories: a, keep_newest: 20000}", "rules[0].keep_newest: at most"),
        ("{repositories: 'a**', keep_newest: 1}", "rules[0].repositories: ** must be"),
        ("{repositories: a, keep_for: soon}", "expected a duration"),
        ("{repositories: a, keep_for: 0s}", "rules[0].keep_for: must be"),
        ("{repositories: a, keep_tags: ['x/*']}", "rules[0].keep_tags: \"x/*\" matches nothing"),
        ("{repositories: a, keep_tags: ['v*, latest']}", "write \"{v*,latest}\""),
        ("{repositories: A, keep_newest: 1}", "rules[0].repositories: \"A\" matches nothing"),
    ] {
        let text = format!("kind: retention\nrules:\n- {rule}");
        let refused = RetentionRules::read(&text, true).expect_err(rule).to_string();
        assert!(refused.contains(said), "{rule}: {refused}");
    }
}

#[test]
fn a_stored_rule_keeps_what_its_impossible_patterns_were_meant_for() {
    let keeps = |patterns: &str, tag: &str| {
        let rules = rules(&format!("- {{repositories: '**', keep_newest: 1, keep_tags: [{patterns}]}}"));
        let rules = rules.expect("still valid");
        let name = "a".parse().expect("a name");
        rules.kept(&name).expect("covered").keeps(&tag.parse().expect("a tag"), DAY)
    };
    for tag in ["v1", "v2", "latest"] {
        assert!(keeps("'v*, latest'", tag), "{tag}");
    }
    assert!(!keeps("'v*, latest'", "main"));
    assert!(keeps("' v*'", "v1") && !keeps("' v*'", "main"));
    for unclear in ["'^v.*$'", "'web:v*'", "''"] {
        assert!(keeps(unclear, "main"), "{unclear}");
    }
}

#[test]
fn a_quota_is_for_a_repository_or_all_below_a_path() {
    let quotas = |pattern: &str| {
        let text = format!("kind: retention\nquotas:\n- {{repositories: '{pattern}', limit: 20GiB}}");
        RetentionRules::parse(&text).map_err(|error| error.to_string())
    };
    for pattern in ["a", "a/b/c/d", "a/**", "a/b/c/**"] {
        let quota = quotas(pattern).expect(pattern).space.quotas.remove(0);
        assert_eq!((quota.repositories.as_str(), quota.bytes), (pattern, 20 << 30));
    }
    for pattern in ["**", "a/*", "a/b/c/d/**", "A/**", "a/**/b"] {
        let refused = quotas(pattern).expect_err(pattern);
        assert!(refused.contains("quotas[0].repositories"), "{refused}");
    }
}

#[test]
fn the_reason_names_everything_that_could_have_kept_a_tag() {
    let rules = rules(
        "- {repositories: 'ci/**', keep_newest: 20, keep_pulled: 30d}
- {repositories: 'ci/web', keep_for: 7d, keep_tags: ['v*']}",
    )
    .expect("valid");
    let reason = |name: &str| rules.kept(&name.parse().expect("a name")).expect("covered").reason();
    assert_eq!(reason("ci/api"), "not among the newest 20 tags and not pulled for 30d");
    assert_eq!(
        reason("ci/web"),
        "not among the newest 20 tags and not pushed for 7d and not pulled for 30d and not named v*"
    );
}
