//! What people write by mistake, and what they are told.

use super::*;
use crate::values::text;

fn upstream(field: &str) -> String {
    format!("kind: settings\nupstreams: [{{images: quay.io/**, repositories: quay/**, {field}}}]")
}

fn access(rule: &str) -> String {
    format!("kind: access\nrules:\n- {{who: [anonymous], {rule}}}")
}

fn scanned(limit: &str, finding: &str) -> String {
    format!(
        "kind: policy\nname: a\nmode: warn\ndefault: approve\nrules:\n- images: ['**']\n  verb: {{require: {{scanned: {limit}}}}}\n  \
         except: [{{findings: [{finding}], images: ['**/a'], reason: a test, until: 2099-01-01}}]"
    )
}

#[test]
fn scans_and_tags_are_read_as_people_write_them() {
    for id in [
        "CVE-2026-1234",
        "GHSA-jfhx-cxjp-xvxq",
        "DSA-123-1",
        "RHSA-2026:0001",
        "openSUSE-SU-2026:0001-1",
        "end-of-life",
    ] {
        parse_all(&scanned("{deny: critical}", id)).expect(id);
    }
    assert_eq!(
        parse_all(&scanned("{deny: high}", "end-of-life")).unwrap()[0].level,
        flotilla_raft::level::PROVEN_SCANS
    );
    let refusal = parse_all(&scanned("true", "CVE-2026-1234")).unwrap_err().to_string();
    assert!(refusal.contains("{deny: critical}"), "{refusal}");
    let text = "kind: retention\nrules: [{repositories: a, tags: [1.10, on], keep_newest: 1}]";
    parse_all(text).unwrap();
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
        (access("may: pull, repositories: ['/**']"), "as from an empty variable, add it"),
        (
            format!("{named}---\nkind: retention\nquotas: [{{path: r.example/ci, limit: 1GiB}}]"),
            "quotas[0].path: leave out the name of this registry: write \"ci\"",
        ),
        ("kind: settings\nscanning: {cached_platforms: [linux/aarch64]}".into(), "write linux/arm64"),
        (scanned("{deny: high}", "log4j-core"), "expected one id such as"),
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
        ("kind: access\nrules:\n\t- who: [a]\n\t  may: admin".into(), "indent with spaces"),
        ("kind: access\nrules: []\nrules: []".into(), "merge the two lists into one"),
        ("```yaml\nkind: access\n```".into(), "Markdown fence"),
        (
            access("may: [pull]"),
            "expected one of pull, push, manage, follow, follow-accounts, report, audit, admin, not a list at line 3",
        ),
        ("kind: retention\nrules: [{repositories: a, keep_newest: all}]".into(), "expected a whole number"),
        ("kind: policy\nname: a\nnamespaces: prod".into(), "expected a list at line 3"),
        ("kind: policy\nname:\nmode: warn".into(), "a value is missing"),
        ("kind: policy\nname: [a]".into(), "expected a single value"),
        ("// ours\n{\"kind\": \"settings\"}".into(), "remove the comment at line 1"),
        ("kind: signer\nname: a\nkey: |\n-----BEGIN PUBLIC KEY-----\nAA==".into(), "indent every line of the key"),
        (access("may: pull, repositories: *our"), "no anchor &our is defined earlier in this document"),
        (format!("kind: settings\nregistry_names: &a []\n---\n{}", access("repositories: *a")), "no anchor &a is"),
        ("- kind: settings\n- kind: access".into(), "---: expected a document, not a list at line 1"),
        ("{kind: settings}\n{kind: access}".into(), "---: unexpected text at line 2"),
        ("kind: settings\n--- {kind: access}".into(), "--- on a line of its own"),
        ("[{\"kind\": \"settings\"},\n{\"kind\": \"polcy\"}]".into(), "at line 2"),
        ("%YAML 1.2\nkind: settings".into(), "remove the directive (%YAML or %TAG) at line 1"),
        ("kind: Policy\napiVersion: v1\nmetadata: {name: p}".into(), "`metadata` and `spec` at line 2"),
        ("{\"apiVersion\": \"v1\", \"kind\": \"policy\"}".into(), "not objects of Kubernetes"),
        ("kind: policy\nmetadata: {name: p}".into(), "not objects of Kubernetes"),
        (format!("a: &a [{}]\nb: [{}]", "x,".repeat(600), "*a,".repeat(600)), "once its anchors are expanded"),
    ] {
        let refusal = parse_stored(&text).expect_err(&text).to_string();
        assert!(refusal.contains(said), "{text}: {refusal}");
    }
}

#[test]
fn text_that_looks_like_a_number_stays_as_it_was_written() {
    for tag in ["12e4567", "1234567", "0123456", "0x1f", "1.10", "1e3", "1_000", "123456789012345678901234567890", "no"]
    {
        let text = format!("kind: settings\nimmutable_tags: [{{name: {tag}, repositories: {tag}, tags: {tag}}}]");
        let content = parse_all(&text).expect(tag).remove(0).content;
        let super::content::DocumentContent::Settings(rules) = content else { panic!("{content:?}") };
        let rule = &rules.immutable_tags[0];
        assert_eq!([&rule.name, &rule.repositories, &rule.tags], [tag; 3]);
    }
    parse_all("kind: retention\nquotas: [{repositories: a, limit: 12e4567}]").expect_err("not a size");
}

#[test]
fn the_prefix_of_another_tool_is_refused_by_its_name() {
    for scheme in ["docker://", "docker-pullable://", "oci://", "https://"] {
        for text in [
            "kind: policy\nname: p\nmode: warn\ndefault: deny\nrules: [{images: ['@quay.io/**'], verb: deny}]",
            "kind: block\nname: b\nimage: '@quay.io/a:v1'\nreason: r\ndigests: []",
            "kind: settings\nupstreams: [{images: '@quay.io/**', repositories: quay/**}]",
            "kind: settings\naliases: [{images: '@quay.io/**', repositories: quay/**}]",
            "kind: settings\nregistry_names: ['@r.example']",
        ] {
            let refusal = parse_all(&text.replace('@', scheme)).expect_err(text).to_string();
            assert!(refusal.ends_with(&format!("leave out {scheme}")), "{text}: {refusal}");
        }
    }
    for pattern in ["oci://r.example/team/**", "docker://team/**"] {
        let refusal = parse_all(&access(&format!("may: pull, repositories: ['{pattern}']"))).expect_err(pattern);
        assert!(refusal.to_string().ends_with("write \"team/**\""), "{refusal}");
    }
}

#[test]
fn the_extension_of_a_file_may_have_capitals() {
    let folder = tempfile::tempdir().expect("a folder");
    std::fs::write(folder.path().join("access.YAML"), access("may: pull, repositories: [a]")).expect("a file");
    assert_eq!(files::read(folder.path()).expect("a document").len(), 1);
}

#[test]
fn unusual_spellings_are_read() {
    let robot = |time| format!("kind: robot\nname: ci\ntokens: [{{sha256: {}, expires: '{time}'}}]", "0a".repeat(32));
    let anchored = |uses| {
        let first = "kind: access\nrules:\n- {who: &ci [anonymous], may: pull, repositories: [a]}\n";
        format!("{first}{}", "- {who: *ci, may: pull, repositories: [b]}\n".repeat(uses))
    };
    for written in [
        "\u{feff}# ours\r---\rkind: settings\rhistory: 7 days",
        "kind: settings\nhistory: 7 Days",
        "kind: access\nrules:\n  # - {who: [anonymous], may: admin}",
        "kind: settings\nupstreams:\nworkloads:",
        "kind: retention\nrules: [{repositories: a, keep_tags: [' v*']}]",
        "kind: retention\nquotas: [{repositories: a, limit: '1GiB '}]",
        &robot("2027-01-31T00:00:00Z"),
        &robot("2027-01-31T00:00:00+01:00"),
        "kind: retention\nrules: [{repositories: a, keep_tags: ['12e4567', 1e3, 0123456]}]",
        "kind: retention\nrules: [{repositories: a, keep_tags: [12e4567]}]\nquotas:",
        &anchored(99),
        &anchored(150),
        "%YAML 1.2\n---\n[{\"kind\": \"settings\"}]",
    ] {
        parse_all(&text::decode(written.as_bytes()).unwrap()).expect(written);
    }
}
