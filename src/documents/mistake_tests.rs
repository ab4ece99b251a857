//! What people write by mistake, and what they are told.

use super::*;
use crate::values::text;

fn upstream(field: &str) -> String {
    format!("kind: settings\nupstreams: [{{images: quay.io/**, repositories: quay/**, {field}}}]")
}

fn access(rule: &str) -> String {
    format!("kind: access\nrules:\n- {{who: [anonymous], {rule}}}")
}

#[test]
fn what_can_have_no_effect_is_a_flaw_with_a_correction() {
    let quota = |limit| format!("kind: retention\nquotas: [{{repositories: ci/**, limit: {limit}}}]");
    let named = "kind: settings\nregistry_names: [r.example]\n";
    let mut cases = vec![
        (access("may: pull, repositories: [/public/**]"), "write \"public/**\""),
        (
            format!("{named}---\n{}", access("may: pull, repositories: [r.example/a/**]")),
            "this registry: write \"a/**\"",
        ),
        (
            format!("{named}replicas: [{{repositories: r.example/a, replicas: 1}}]"),
            "replicas[0].repositories: leave out",
        ),
        ("kind: settings\nworkloads: {argoproj.io/Rollout: /spec/template}".into(), "argoproj.io/rollouts"),
        (quota("50"), "quotas[0].limit: \"50\": this is a number of bytes: add a unit"),
        (quota("0"), "must be greater than 0"),
        (upstream("fresh_for: 5M"), "upstreams[0].fresh_for: \"5M\": M means months"),
    ];
    let sources = ["~/.docker/config.json", "env: HUB", "config.json", "me:password"];
    cases.extend(sources.map(|source| (upstream(&format!("credentials: '{source}'")), "or env:NAME")));
    for (text, said) in cases {
        let refusal = parse_all(&text).expect_err(&text).to_string();
        assert!(refusal.contains(said) && !refusal.contains("me:password"), "{text}: {refusal}");
        parse_stored(&text).expect(&text);
    }
}

#[test]
fn a_field_without_a_value_is_a_flaw() {
    let policy = |rule: &str| {
        format!("kind: policy\nname: p\nmode: enforce\ndefault: approve\nrules:\n- images: ['**']\n{rule}")
    };
    let required = |field: &str| policy(&format!("  verb:\n    require:\n      digest: true\n      {field}"));
    for (text, place) in [
        (required("signed:\n      # - release"), "rules[0].verb.require.signed"),
        (required("attested: ~"), "rules[0].verb.require.attested"),
        (required("max_age: null"), "rules[0].verb.require.max_age"),
        (required("attested: {type: vuln, by: [a], max_age: }"), "rules[0].verb.require.attested.max_age"),
        (upstream("ca: "), "upstreams[0].ca"),
        (format!("kind: robot\nname: ci\ntokens: [{{sha256: {}, expires: }}]", "0a".repeat(32)), "tokens[0].expires"),
        (required("signed: NULL"), "rules[0].verb.require.signed"),
        (required("<<: {signed: }"), "rules[0].verb.require.signed"),
    ] {
        let refusal = parse_all(&text).expect_err(&text).to_string();
        assert!(refusal.contains(&format!("{place}: has no value")), "{text}: {refusal}");
        parse_stored(&text).expect(&text);
    }
    for text in [policy("  verb: {require: }"), policy("  verb: {require: {digest: false}}"), required("exists:")] {
        parse_all(&text).expect_err(&text);
    }
    for text in [policy("  name:\n  verb: deny"), policy("  verb:\n    deny:")] {
        parse_all(&text).expect(&text);
    }
}

#[test]
fn errors_of_the_parser_name_their_cause() {
    for (text, said) in [
        ("kind: access\nrules: []\nkind: settings".to_owned(), "---: there is a second `kind` at line 3"),
        (access("may: pull, repositories: [**]"), "in quotes at line 3"),
        ("kind: access\nrules:\n- *\n".into(), "in quotes at line 3"),
        ("kind:\u{a0}access".into(), "no-break space with an ordinary one at line 1"),
        ("```yaml\nkind: access\n```".into(), "Markdown fence"),
        (access("may: [pull]"), "expected one of pull, push, manage, audit, admin, not a list at line 3"),
        ("kind: retention\nrules: [{repositories: a, keep_newest: all}]".into(), "expected a whole number"),
        ("kind: policy\nname: a\nnamespaces: prod".into(), "expected a list at line 3"),
        ("kind: policy\nname:\nmode: warn".into(), "a value is missing"),
        ("kind: policy\nname: [a]".into(), "expected a single value"),
        ("// ours\n{\"kind\": \"settings\"}".into(), "remove the comment at line 1"),
    ] {
        let refusal = parse_stored(&text).expect_err(&text).to_string();
        assert!(refusal.contains(said), "{text}: {refusal}");
    }
}

#[test]
fn spellings_that_older_nodes_cannot_read_need_a_higher_level() {
    let robot = |time| format!("kind: robot\nname: ci\ntokens: [{{sha256: {}, expires: '{time}'}}]", "0a".repeat(32));
    for (written, level) in [
        ("\u{feff}# ours\r---\rkind: settings\rhistory: 7 days", 1),
        ("kind: settings\nhistory: 7 Days", 5),
        ("kind: access\nrules:\n  # - {who: [anonymous], may: admin}", 5),
        ("kind: settings\nupstreams:\nworkloads:", 5),
        ("kind: retention\nrules: [{repositories: a, keep_tags: [' v*']}]", 5),
        ("kind: retention\nquotas: [{repositories: a, limit: '1GiB '}]", 5),
        (&robot("2027-01-31T00:00:00Z"), 1),
        (&robot("2027-01-31T00:00:00+01:00"), 5),
    ] {
        let documents = parse_all(&text::decode(written.as_bytes()).unwrap()).expect(written);
        assert_eq!(documents[0].level, level, "{written}");
    }
}
