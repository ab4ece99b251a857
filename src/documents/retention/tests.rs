//! Tests how retention documents are read and merged.

use flotilla_raft::Tag;

use super::*;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

fn rules(text: &str) -> Result<RetentionRules, String> {
    RetentionRules::parse(&format!("kind: retention\nrules:\n{text}")).map_err(|error| error.to_string())
}

#[test]
fn a_copy_keeps_tags_and_history_everywhere_but_only_deletes_where_it_was_followed() {
    let default = "{kind: retention, delegations: [{name: pay, path: pay}], rules: [\
                   {repositories: 'pay/new', tags: 'v*', keep_newest: 1}, \
                   {repositories: 'pay/app', keep_newest: 1, history: 1h}], \
                   scans: [{repositories: 'pay/new', keep_newest: 1}]}";
    let team = "{kind: retention, name: pay, rules: [{repositories: 'pay/**', keep_tags: ['v1'], history: 2h}], \
                scans: [{repositories: 'pay/**', keep_newest: 5}]}";
    let copy = crate::documents::retention_copy::marked(team, &FollowScope(vec!["pay/app".to_owned()]));
    let [default, copy] = [default, &copy].map(|text| RetentionRules::parse(text).unwrap());
    let merged = RetentionRules::merged(&[&default, &copy], &Teams::default());

    let tag = |tag: &str| tag.parse::<Tag>().unwrap();
    let unfollowed = merged.kept(&"pay/new".parse().unwrap()).unwrap();
    assert!(unfollowed.for_tag(&tag("v1")).unwrap().includes(&tag("v1"), DAY));
    assert!(unfollowed.for_tag(&tag("main")).is_none());
    assert!(merged.space.retained.ends_with(&[Retained::new("pay/app", &[], None), Retained::full_history("pay/**")]));
    let scans = ["pay/app", "pay/new", "pay/other"].map(|name| merged.kept_scans(&name.parse().unwrap()));
    assert_eq!(scans, [Some(5), Some(5), None]);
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
    assert!(web.includes(&tag("v1"), DAY * 90) && web.includes(&tag("main"), DAY * 29));
    assert!(!web.includes(&tag("main"), DAY * 30));
    assert!(!rules.kept(&other).expect("covered").includes(&tag("main"), DAY));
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
        rules.kept(&name).expect("covered").includes(&tag.parse().expect("a tag"), DAY)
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
