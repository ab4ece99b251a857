//! Properties of decisions.

use std::cell::Cell;

use proptest::prelude::*;

use super::*;

/// A registry with two images, and a tag that moved from one to the other.
struct Two(ImageRules);

fn digest(letter: char) -> Digest {
    format!("sha256:{}", letter.to_string().repeat(64)).parse().unwrap()
}

impl Facts for Two {
    fn revision(&self) -> u64 {
        7
    }

    fn rules(&self) -> &ImageRules {
        &self.0
    }

    fn tag(&self, _: &RepositoryName, tag: &Tag) -> Result<Option<Digest>, StorageError> {
        Ok(match tag.as_str() {
            "v1" => Some(digest('a')),
            "live" => Some(digest('b')),
            _ => None,
        })
    }

    fn manifest(&self, _: &RepositoryName, asked: &Digest) -> Result<Option<u64>, StorageError> {
        Ok(match () {
            () if *asked == digest('a') => Some(0),
            () if *asked == digest('b') => Some(50_000),
            () => None,
        })
    }

    fn tag_was(&self, _: &RepositoryName, tag: &Tag, asked: &Digest) -> Result<bool, StorageError> {
        Ok(tag.as_str() == "live" && *asked == digest('a') || self.tag(&"r".parse().unwrap(), tag)? == Some(*asked))
    }
}

fn facts() -> Two {
    let settings =
        r#"{"registry_names":["reg.example"],"immutable_tags":[{"name":"v","repositories":"**","tags":"v*"}]}"#;
    Two(ImageRules::parse(settings).unwrap())
}

fn subject(images: Vec<String>, is_template: bool) -> Subject {
    let images = images.into_iter().enumerate();
    let image = |(number, text): (usize, String)| Image {
        field: format!("spec.containers[{number}].image"),
        pointer: format!("/spec/containers/{number}/image"),
        container: "c".into(),
        text,
    };
    Subject {
        namespace: "prod".into(),
        is_template,
        is_fixed: false,
        system: PodSystem::Linux,
        now_ms: 100_000,
        account: None,
        images: images.map(image).collect(),
    }
}

#[test]
fn a_template_whose_pods_get_digests_may_name_tags() {
    let denied = |pin: &str, image: &str, is_template| {
        let text = format!(
            "kind: policy\nname: p\nmode: enforce\ndefault: approve\npin: {pin}\ntemplates: enforce\nrules:\n- images: ['**']\n  verb: {{require: {{digest: true}}}}\n"
        );
        let policies = [Policy::parse(&text, 1).unwrap()];
        let found = decide(&facts(), &policies, &subject(vec![image.into()], is_template)).unwrap().findings;
        found.iter().any(|finding| finding.effect == Effect::Deny)
    };
    assert!(!denied("pods", "reg.example/app:v1", true));
    assert!(denied("off", "reg.example/app:v1", true));
    assert!(denied("pods", "reg.example/app:gone", true), "there is no digest for it");
    assert!(denied("pods", "reg.example/app:v1", false), "the webhook that pins has not seen it");
}

#[test]
fn whatever_a_pattern_approves_gets_the_denials_and_requirements_with_that_pattern() {
    let a = digest('a');
    let b = digest('b');
    let endings = ["", ":v1", ":v9", ":live"].map(|tag| [tag.to_owned(), format!("{tag}@{a}"), format!("{tag}@{b}")]);
    let names = ["reg.example/app", "quay.io/app"];
    let texts =
        Vec::from_iter(names.iter().flat_map(|name| endings.iter().flatten().map(move |end| format!("{name}{end}"))));
    for pattern in ["**:v*", "**:live", "**:*", "**:latest", "**:live@sha256:a*", "**@sha256:*"] {
        for verb in ["deny", "{require: {signed: [release]}}"] {
            let rules = ["approve", verb].map(|verb| format!("- images: ['{pattern}']\n  verb: {verb}\n"));
            let policies = policies(&[("mode: enforce\ndefault: deny\ntemplates: enforce\n".into(), rules.into())]);
            for text in &texts {
                let (pod, _) = decide_pod(&facts(), &policies, Subject::pod("prod", text, 0)).unwrap();
                let as_written =
                    [false, true].map(|is_template| verdict(&policies, &subject(vec![text.clone()], is_template)).0);
                assert!(!pod.is_allowed() && as_written == [false; 2], "{text} passes {verb} for {pattern}");
            }
        }
    }
}

/// Whether a pod is admitted with one rule, and how many exceptions apply.
fn with_rule(default: &str, rule: &str, pod: Subject) -> (bool, usize) {
    let policies = policies(&[(format!("mode: enforce\ndefault: {default}\n"), vec![format!("- {rule}\n")])]);
    let (decision, _) = decide_pod(&facts(), &policies, pod).unwrap();
    (decision.is_allowed(), decision.images[0].exceptions.len())
}

#[test]
fn an_exception_needs_its_image_its_namespace_and_its_time() {
    let a = digest('a');
    let b = digest('b');
    for verb in ["deny", "{require: {signed: [release]}}"] {
        let except = "[{images: ['reg.example/app:v1', 'quay.io/app:v1'], namespaces: [prod], until: 1970-01-02}]";
        let rule = format!("{{images: ['**'], verb: {verb}, except: {except}}}");
        for (namespace, image, now_ms, is_excepted) in [
            ("prod", "reg.example/app:v1".to_owned(), 0, true),
            ("prod", format!("reg.example/app:v1@{a}"), 86_399_999, true),
            ("prod", "quay.io/app:v1".to_owned(), 0, true),
            ("prod", "reg.example/app:v1".to_owned(), 86_400_000, false),
            ("dev", "reg.example/app:v1".to_owned(), 0, false),
            ("prod", "reg.example/app:live".to_owned(), 0, false),
            ("prod", format!("reg.example/app:v1@{b}"), 0, false),
            ("prod", format!("quay.io/app:v1@{a}"), 0, false),
        ] {
            let decided = with_rule("approve", &rule, Subject::pod(namespace, &image, now_ms));
            assert_eq!(decided, (is_excepted, usize::from(is_excepted)), "{verb}: {image} in {namespace} at {now_ms}");
        }
        assert!(!with_rule("deny", &rule, Subject::pod("prod", "reg.example/app:v1", 0)).0, "it approves nothing");
    }
}

#[test]
fn an_exception_to_an_approval_needs_no_proof_of_the_tag() {
    let rule = "{images: ['**'], verb: approve, except: [{images: ['**:live']}]}";
    let is_allowed = |image: &str| with_rule("deny", rule, Subject::pod("prod", image, 0)).0;
    assert!(is_allowed("reg.example/app:v1") && !is_allowed("reg.example/app:live"));
    assert!(!is_allowed(&format!("quay.io/app:live@{}", digest('a'))));
}

#[test]
fn pods_of_a_listed_account_stay_unpinned_unless_another_policy_pins_them() {
    let head = |rest: &str| (format!("mode: enforce\ndefault: approve\n{rest}"), Vec::new());
    let lenient = head("pin: templates\nunpinned: [db/cnpg-*]\n");
    let is_pinned = |heads: &[(String, Vec<String>)], account: Option<&str>, is_template| {
        let object =
            Subject { account: account.map(Into::into), ..subject(vec!["reg.example/app:v1".into()], is_template) };
        !pin(&facts(), &policies(heads), &object).unwrap().0.is_empty()
    };
    let alone = std::slice::from_ref(&lenient);
    assert!(!is_pinned(alone, Some("db/cnpg-manager"), false) && !is_pinned(alone, Some("db/cnpg-manager"), true));
    assert!(is_pinned(alone, Some("prod/cnpg-manager"), false) && is_pinned(alone, None, false));
    assert!(is_pinned(&[lenient, head("")], Some("db/cnpg-manager"), false));
}

#[test]
fn a_tag_before_a_digest_brings_its_requirements_and_its_denials() {
    for verb in ["{require: {signed: [release]}}", "deny"] {
        for name in ["quay.io/app", "reg.example/app"] {
            let pod = Subject::pod("prod", &format!("{name}:v1@{}", digest('a')), 0);
            assert!(!with_rule("approve", &format!("{{images: ['**:v*'], verb: {verb}}}"), pod).0, "{verb}: {name}");
        }
    }
}

#[test]
fn exact_names_stand_for_each_other_but_localhost_only_shares_denials() {
    let facts =
        Two(ImageRules::parse(r#"{"registry_names":["a.example","b.example:5000","localhost:5000"]}"#).unwrap());
    let is_allowed = |default: &str, pattern: &str, verb: &str, host: &str| {
        let rule = format!("- {{images: ['{pattern}/**'], verb: {verb}}}\n");
        let policies = policies(&[(format!("mode: enforce\ndefault: {default}\n"), vec![rule])]);
        decide_pod(&facts, &policies, Subject::pod("prod", &format!("{host}/app:v1"), 0)).unwrap().0.is_allowed()
    };
    for (pattern, host, is_approved, is_denied) in [
        ("a.example", "b.example:5000", true, true),
        ("b.example:5000", "A.example:443", true, true),
        ("a.example", "b.example", false, false),
        ("a.example", "localhost:5000", false, true),
        ("localhost:5000", "a.example", false, true),
        ("localhost:5000", "localhost:5000", true, true),
    ] {
        assert_eq!(is_allowed("deny", pattern, "approve", host), is_approved, "{pattern} {host}");
        assert_eq!(is_allowed("approve", pattern, "deny", host), !is_denied, "{pattern} {host}");
    }
}

#[test]
fn a_checked_tag_that_has_stayed_unpinned_is_denied_unless_it_is_exempt() {
    let reasons = |head: &str, requirement: &str, subject: Subject| {
        let rule = format!("- {{images: ['**'], verb: {{require: {requirement}}}}}\n");
        let policies =
            policies(&[(format!("mode: enforce\ndefault: approve\ntemplates: enforce\n{head}"), vec![rule])]);
        Vec::from_iter(verdict(&policies, &subject).1.into_iter().map(|(.., reason)| reason))
    };
    let pod = Subject { account: Some("db/cnpg".into()), ..Subject::pod("prod", "reg.example/app:v1", 0) };
    let young = "{max_age: 1d}";
    assert_eq!(reasons("", young, pod.clone()), [Reason::Unpinned]);
    for (head, requirement, subject) in [
        ("", "{exists: true}", pod.clone()),
        ("pin: off\n", young, pod.clone()),
        ("unpinned: [db/cnpg]\n", young, pod.clone()),
        ("", young, Subject { is_template: true, ..pod.clone() }),
        ("", young, Subject { is_fixed: true, ..pod.clone() }),
    ] {
        assert_eq!(reasons(head, requirement, subject), [], "{head} {requirement}");
    }
    let strict = "{digest: true, signed: [release]}";
    assert!(matches!(reasons("", strict, pod).as_slice(), [Reason::Unsigned(..)]));
    assert_eq!(reasons("", strict, Subject::pod("prod", "reg.example/app:typo", 0)), [Reason::NoSuchTag]);
}

fn images() -> impl Strategy<Value = Vec<String>> {
    let a = digest('a');
    let b = digest('b');
    let texts = [
        "reg.example/app:v1".to_owned(),
        "reg.example/app:live".to_owned(),
        "reg.example/app:gone".to_owned(),
        format!("reg.example/app:live@{a}"),
        format!("reg.example/app:live@{b}"),
        format!("reg.example/app@{a}"),
        "nginx".to_owned(),
        "quay.io/x/y:1".to_owned(),
        "auto".to_owned(),
    ];
    prop::collection::vec(prop::sample::select(texts.to_vec()), 1..4)
}

/// A rule in YAML with one of these verbs.
fn rule(verbs: &'static [&'static str]) -> impl Strategy<Value = String> {
    let images = ["**", "reg.example/**", "**:live", "**:v*", "docker.io/**", "**@sha256:a*", "quay.io/x/y:1"];
    (prop::sample::select(images.to_vec()), prop::sample::select(verbs))
        .prop_map(|(images, verb)| format!("- images: ['{images}']\n  verb: {verb}\n"))
}

const DENY: &[&str] = &["deny"];
const APPROVE: &[&str] = &["approve"];
const REQUIRE: &[&str] = &[
    "{require: {exists: true}}",
    "{require: {digest: true}}",
    "{require: {immutable_tag: true}}",
    "{require: {max_age: 60s}}",
];
const ALL: &[&str] =
    &["deny", "approve", "{require: {exists: true}}", "{require: {digest: true}}", "{require: {max_age: 60s}}"];

/// The fields of a policy, and its rules.
fn written() -> impl Strategy<Value = (String, Vec<String>)> {
    let head = (
        prop::sample::select(&["enforce", "enforce", "warn", "audit"]),
        prop::sample::select(&["deny", "approve"]),
        prop::sample::select(&["warn", "enforce", "off"]),
    );
    let head = head
        .prop_map(|(mode, default, templates)| format!("mode: {mode}\ndefault: {default}\ntemplates: {templates}\n"));
    (head, prop::collection::vec(rule(ALL), 0..4))
}

fn policies(written: &[(String, Vec<String>)]) -> Vec<Policy> {
    let policy = |(number, (head, rules)): (usize, &(String, Vec<String>))| {
        let rules = if rules.is_empty() { String::new() } else { format!("rules:\n{}", rules.concat()) };
        Policy::parse(&format!("kind: policy\nname: p{number}\n{head}{rules}"), 3).unwrap()
    };
    written.iter().enumerate().map(policy).collect()
}

/// The result of a decision, without the names of rules, which depend on their order.
fn verdict(policies: &[Policy], subject: &Subject) -> (bool, BTreeSet<(Effect, Image, Reason)>) {
    let decision = decide(&facts(), policies, subject).unwrap();
    let findings = decision.findings.iter();
    let findings = findings.map(|finding| (finding.effect, finding.image.clone(), finding.reason.clone()));
    (decision.is_allowed(), findings.collect())
}

/// Counts how often a tag is looked up.
struct Counting(Two, Cell<usize>);

impl Facts for Counting {
    fn revision(&self) -> u64 {
        self.0.revision()
    }

    fn rules(&self) -> &ImageRules {
        self.0.rules()
    }

    fn tag(&self, repository: &RepositoryName, tag: &Tag) -> Result<Option<Digest>, StorageError> {
        self.1.update(|count| count + 1);
        self.0.tag(repository, tag)
    }

    fn manifest(&self, repository: &RepositoryName, digest: &Digest) -> Result<Option<u64>, StorageError> {
        self.0.manifest(repository, digest)
    }

    fn tag_was(&self, repository: &RepositoryName, tag: &Tag, digest: &Digest) -> Result<bool, StorageError> {
        self.0.tag_was(repository, tag, digest)
    }
}

#[test]
fn an_image_in_many_containers_is_checked_once_and_reported_for_each() {
    let facts = Counting(facts(), Cell::new(0));
    let policies = policies(&[("mode: enforce\ndefault: deny\n".into(), vec![])]);
    let subject = subject(vec!["reg.example/app:v1".to_owned(); 9], false);
    let decision = decide(&facts, &policies, &subject).unwrap();
    assert_eq!(facts.1.get(), 1);
    assert!(decision.findings.iter().map(|finding| &finding.image).eq(&subject.images));
    assert!(decision.images.iter().map(|judged| &judged.image).eq(&subject.images));
}

proptest! {
    #[test]
    fn a_policy_that_warns_reports_what_it_would_deny_and_changes_nothing_else(
        written in prop::collection::vec(written(), 1..5), images in images(),
    ) {
        let all = policies(&written);
        let subject = subject(images, false);
        let objections = |policies: &[Policy], name: &str| {
            let found = decide(&facts(), policies, &subject).unwrap().findings.into_iter();
            // Whether a tag is pinned depends on the enforced policies.
            let found = found.filter(|one| !one.reason.is_lack_of_digest());
            BTreeSet::from_iter(found.filter(|one| one.policy == name).map(|one| (one.image, one.rule, one.reason)))
        };
        for policy in &all {
            let together = all.iter().filter(|other| other.mode == Mode::Enforce || other.name == policy.name).cloned();
            let mut enforced = Vec::from_iter(together);
            enforced.iter_mut().for_each(|other| other.mode = Mode::Enforce);
            prop_assert_eq!(objections(&all, &policy.name), objections(&enforced, &policy.name));
        }
    }

    #[test]
    fn order_and_duplicates_never_count(
        written in prop::collection::vec(written(), 0..4), images in images(), template in any::<bool>(), turn in 0..4usize,
    ) {
        let subject = subject(images, template);
        let expected = verdict(&policies(&written), &subject);
        let mut turned = written.clone();
        if !turned.is_empty() {
            let by = turn % turned.len();
            turned.rotate_left(by);
        }
        for (_, rules) in &mut turned {
            rules.reverse();
            rules.extend(rules.first().cloned());
        }
        turned.extend(turned.first().cloned());
        prop_assert_eq!(verdict(&policies(&turned), &subject), expected);
    }

    #[test]
    fn one_more_denial_or_requirement_never_approves_more(
        written in prop::collection::vec(written(), 1..4), images in images(), template in any::<bool>(),
        more in prop_oneof![rule(DENY), rule(REQUIRE)], at in 0..3usize,
    ) {
        let subject = subject(images, template);
        let before = verdict(&policies(&written), &subject).0;
        let mut stricter = written;
        let at = at % stricter.len();
        stricter[at].1.push(more);
        prop_assert!(before || !verdict(&policies(&stricter), &subject).0);
    }

    #[test]
    fn one_more_approval_never_denies_more(
        written in prop::collection::vec(written(), 1..4), images in images(), template in any::<bool>(),
        more in rule(APPROVE), at in 0..3usize,
    ) {
        let subject = subject(images, template);
        let before = verdict(&policies(&written), &subject).0;
        let mut milder = written;
        let at = at % milder.len();
        milder[at].1.push(more);
        prop_assert!(!before || verdict(&policies(&milder), &subject).0);
    }
}
