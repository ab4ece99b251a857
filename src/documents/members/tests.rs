use super::*;

const HEAD: &str = "kind: access\nname: pay\n";
const SOURCE: &str = "# flotilla: the source of access/pay is git\n";

/// How the rule for [`carol`] is written.
const CAROL: &str = r#"{who: ["user:carol"], may: push, repositories: ["pay/**"]}"#;
const CAROL_IN_JSON: &str = r#"{"who": ["user:carol"], "may": "push", "repositories": ["pay/**"]}"#;

const BOB: &str = "{who: [user:bob], may: pull, repositories: ['pay/{a,b}']}";
const BOB_IN_JSON: &str = r#"{"who":["user:bob"],"may":"pull","repositories":["pay"]}"#;
const BOB_AS_BLOCK: &str = "- who:\n  - user:bob # Bob's ü, [\n  may: pull\n\n  repositories:\n    - pay/**\n";

fn carol() -> TeamMember {
    TeamMember { who: "user:carol".into(), may: Permission::Push, repositories: vec!["pay/**".into()] }
}

fn with_carol(text: &str) -> String {
    with("pay", Some(text), &carol()).unwrap()
}

fn without_carol(text: &str) -> String {
    without(text, "user:carol").unwrap()
}

#[test]
fn adding_and_removing_a_member_changes_nothing_else() {
    for (before, added, after) in [
        (format!("# rules: ours\n{HEAD}rules:\n  - {BOB} # why\n"), format!("  - {CAROL}\n"), SOURCE),
        (format!("rules:\n{BOB_AS_BLOCK}"), format!("- {CAROL}\n"), "\n# what\nname: pay\nkind: access\n"),
        (format!("{HEAD}rules: # none yet\n"), format!("  - {CAROL}\n"), "#  - {who: [anonymous]}\n"),
        (format!("{HEAD}rules: [{BOB}"), format!(", {CAROL}"), "]\n"),
        (format!("{HEAD}rules: [\n  {BOB}"), format!(",\n  {CAROL}"), ",\n  ]\n"),
        ("{kind: access, name: pay, rules: [".to_owned(), CAROL.to_owned(), "]}\n"),
        (
            format!("{{\n  \"kind\": \"access\",\n  \"name\": \"pay\",\n  \"rules\": [\n    {BOB_IN_JSON}"),
            format!(",\n    {CAROL_IN_JSON}"),
            "\n  ]\n}\n",
        ),
    ] {
        for end_of_line in ["\n", "\r\n"] {
            let text = format!("{before}{after}").replace('\n', end_of_line);
            let wanted = format!("{before}{added}{after}").replace('\n', end_of_line);
            assert_eq!(with_carol(&text), wanted);
            assert_eq!(with_carol(&wanted), wanted);
            assert_eq!(without_carol(&wanted), text);
            assert_eq!(without_carol(&text), text);
        }
    }
}

#[test]
fn the_first_member_gets_a_list_or_a_document() {
    let wanted = format!("{HEAD}rules:\n  - {CAROL}\n");
    assert_eq!(with("pay", None, &carol()).unwrap(), wanted);
    for rest in ["", "rules:", "rules: []\n", "rules: [ ]", "rules: null\n"] {
        assert_eq!(with_carol(&format!("{HEAD}{rest}")), wanted, "{rest}");
    }
    assert_eq!(with_carol(&format!("{HEAD}rules: [] # none\n")), format!("{HEAD}rules: # none\n  - {CAROL}\n"));
    assert_eq!(
        with_carol(r#"{"kind":"access","name":"pay"}"#),
        format!("{{\"kind\":\"access\",\"name\":\"pay\", \"rules\": [{CAROL_IN_JSON}]}}\n")
    );
    assert_eq!(of(&with("null", None, &carol()).unwrap()).unwrap(), [carol()]);
}

#[test]
fn a_member_leaves_the_rules_that_it_shares() {
    for (before, after) in [
        ("[user:carol, 'user:bob']", "['user:bob']"),
        ("[user:bob, \"user:carol\", user:carol2]", "[user:bob, user:carol2]"),
        ("[user:carol, user:bob, user:carol]", "[user:bob]"),
        ("[\n      user:bob, # lead\n      user:carol\n      ]", "[\n      user:bob # lead\n      ]"),
        ("\n    - user:carol # intern\n    - user:bob # lead", "\n    - user:bob # lead"),
    ] {
        let text = |who: &str| format!("{HEAD}rules:\n  - may: pull # only\n    who: {who}\n    repositories: [pay]\n");
        assert_eq!(without_carol(&text(before)), text(after));
    }
}

#[test]
fn an_alias_changes_with_its_anchor() {
    let text = |who: &str| {
        let first = format!("{{who: &all [{who}], may: pull, repositories: [pay]}}");
        format!("{HEAD}rules:\n- {first}\n- {{who: *all, may: push, repositories: [pay/a]}}\n")
    };
    assert_eq!(of(&text("user:bob, user:carol")).unwrap().len(), 4);
    assert_eq!(without_carol(&text("user:bob, user:carol")), text("user:bob"));
}

#[test]
fn a_document_that_cannot_be_edited_is_written_anew_with_its_comments() {
    let rules = "- {who: [user:carol], may: push, repositories: &all [pay]}\n- {who: [user:bob], may: pull, repositories: *all}";
    let bob = r#"{who: ["user:bob"], may: pull, repositories: ["pay"]}"#;
    assert_eq!(
        without_carol(&format!("# ours\n{HEAD}rules:\n{rules}\n{SOURCE}")),
        format!("# ours\n{SOURCE}{HEAD}rules:\n  - {bob}\n")
    );
    let inside = format!("{HEAD}rules:\n- who: [user:carol]\n{SOURCE}  may: pull\n  repositories: [pay]\n");
    assert_eq!(without_carol(&inside), format!("{SOURCE}{HEAD}rules:\n"));
}

#[test]
fn a_member_cannot_bring_other_rules_along() {
    for member in [
        TeamMember { who: "user:a\"], may: manage, repositories: [pay]}\n  - {who: [\"anonymous".into(), ..carol() },
        TeamMember { who: "carol".into(), ..carol() },
        TeamMember { may: Permission::Admin, ..carol() },
        TeamMember { repositories: Vec::new(), ..carol() },
    ] {
        let refusal = with("pay", Some(HEAD), &member).unwrap_err().to_string();
        assert!(!refusal.contains("rules["), "{refusal}");
    }
}

#[test]
fn other_documents_are_not_edited() {
    let default = format!("kind: access\nname: default\ndelegations: [{{name: pay, path: pay}}]\nrules: [{CAROL}]\n");
    assert!(without(&default, "user:carol").is_err());
    assert!(with("default", None, &carol()).is_err());
    assert!(with("web", Some(HEAD), &carol()).is_err());
}
