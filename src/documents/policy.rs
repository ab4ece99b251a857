//! Image policies: parses and checks the document, and compiles its patterns.

use std::fmt;
use std::sync::Arc;

use flotilla_raft::rules::{GlobMatcher, glob};
use flotilla_storage::Digest;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::demand::{Attested, Demand};
use super::image_reference::{lone_digest, misread_digest};
#[cfg(test)]
use super::stand_ins;
use super::{InvalidDocument, yaml};
use crate::values::duration;
use crate::values::name::check_no_scheme;
use crate::values::patterns::{self, Names, check_stars};
use crate::values::registry_host::{self, DOCKER_HUB};
use crate::values::syntax::or_empty;

/// The maximum number of rules and namespaces in a policy, and of patterns in a rule.
const LIST_MAX: usize = 1000;

/// The maximum length of a rule's name, in characters. Warnings contain the name.
const NAME_MAX: usize = 60;

/// Which images may run in which namespaces of a Kubernetes cluster.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct ImagePolicy {
    /// Every document has this field. The caller has already checked it.
    #[serde(rename = "kind")]
    #[cfg_attr(test, schema(ignore))]
    _kind: IgnoredAny,
    /// The name of the policy.
    #[cfg_attr(test, schema(value_type = stand_ins::Name))]
    name: String,
    /// What happens to an image that the policy objects to: `enforce` denies it, `warn` allows it with a warning, and
    /// `audit` allows it and records the objection.
    mode: Mode,
    /// The namespaces that the policy applies to.
    #[serde(default = "everywhere")]
    #[cfg_attr(test, schema(value_type = Vec<stand_ins::Glob>, default = everywhere, min_items = 1))]
    namespaces: Vec<String>,
    /// The decision on images that no rule approves.
    default: Otherwise,
    /// Where tags of this registry are replaced with digests: in `pods`, in `templates` and pods, or nowhere. Only
    /// enforced policies do this.
    #[serde(default)]
    #[cfg_attr(test, schema(default = Pin::default))]
    pin: Pin,
    /// What an enforced policy does if it objects to the pod template of a Deployment, Job or other workload. The pods
    /// themselves are checked in any case.
    #[serde(default)]
    #[cfg_attr(test, schema(default = Templates::default))]
    templates: Templates,
    /// The rules. Their order does not matter: a denial always wins, and all requirements must be met.
    #[serde(default, deserialize_with = "or_empty")]
    rules: Vec<Rule>,
}

fn everywhere() -> Vec<String> {
    vec!["**".into()]
}

/// The effect of a policy's objections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Mode {
    /// Deny the image.
    Enforce,
    /// Allow the image with a warning.
    Warn,
    /// Allow the image, and record the objection in the audit log.
    Audit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum Otherwise {
    Deny,
    Approve,
}

/// Where tags of this registry are replaced with digests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum Pin {
    Off,
    #[default]
    Pods,
    /// In templates and pods.
    Templates,
}

/// The effect of an enforced policy's objections to a pod template.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum Templates {
    #[default]
    Warn,
    Enforce,
    Off,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Rule {
    /// The name of the rule in messages. Without it, the rule is called `rules[N]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    /// The images that the rule applies to, as `REGISTRY/REPOSITORY[:TAG][@DIGEST]`. Each part is a glob.
    #[cfg_attr(test, schema(value_type = Vec<stand_ins::Glob>, min_items = 1))]
    pub(crate) images: Vec<String>,
    /// What the rule does: `deny` these images, `approve` them, or `require` something of them. Meeting a requirement
    /// does not approve an image.
    pub(crate) verb: Verb,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum Verb {
    Deny,
    Approve,
    Require(Requirements),
}

/// The requirements that an image must meet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Requirements {
    /// The image must be in this registry.
    pub(crate) exists: bool,
    /// The image must be named by its digest.
    pub(crate) digest: bool,
    /// The image must be named by its digest, or by an immutable tag of this registry.
    pub(crate) immutable_tag: bool,
    /// The image must have been pushed to this registry within this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Option<stand_ins::DurationText>))]
    pub(crate) max_age: Option<String>,
    /// One of these signers must have signed the image.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Option<Vec<stand_ins::Name>>))]
    signed: Option<Vec<String>>,
    /// The image must have a signed statement, such as a scan or an SBOM.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(default = json!(null)))]
    attested: Option<Attested>,
}

/// A policy with compiled patterns. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Policy {
    pub(crate) name: String,
    /// The revision at which it was applied.
    pub(crate) revision: u64,
    pub(crate) mode: Mode,
    pub(crate) default: Otherwise,
    pub(crate) pin: Pin,
    pub(crate) templates: Templates,
    pub(crate) rules: Arc<[CompiledRule]>,
    namespaces: Arc<[GlobMatcher]>,
}

#[derive(Debug, Clone)]
pub(crate) struct CompiledRule {
    pub(crate) name: String,
    pub(crate) images: Vec<Pattern>,
    pub(crate) verb: CompiledVerb,
}

#[derive(Debug, Clone)]
pub(crate) enum CompiledVerb {
    Deny,
    Approve,
    Require { exists: bool, digest: bool, immutable_tag: bool, max_age_ms: Option<u64>, demands: Vec<Demand> },
}

/// A pattern that selects images.
#[derive(Debug, Clone)]
pub(crate) struct Pattern {
    name: GlobMatcher,
    pub(crate) tag: Option<GlobMatcher>,
    pub(crate) digest: Option<GlobMatcher>,
}

impl Policy {
    /// Reads a stored policy.
    ///
    /// # Errors
    /// The text is not YAML, a field is unknown or missing, a pattern is invalid, or a limit is exceeded. The message
    /// contains the place.
    pub(crate) fn parse(document: &str, revision: u64) -> Result<Self, InvalidDocument> {
        Self::read(document, revision, false)
    }

    /// Reads a policy. If it `is_new`, each pattern must be able to match an image. Earlier releases accepted more, and a
    /// stored policy that is not understood would deny everything.
    ///
    /// # Errors
    /// As [`Policy::parse`].
    pub(super) fn read(document: &str, revision: u64, is_new: bool) -> Result<Self, InvalidDocument> {
        let policy: ImagePolicy = yaml(document)?;
        at_most(policy.namespaces.len(), "namespaces")?;
        at_most(policy.rules.len(), "rules")?;
        if policy.namespaces.is_empty() {
            return Err(refused("namespaces", "is empty, so the policy would apply to no namespace"));
        }
        let namespaces = policy.namespaces.iter().enumerate();
        let namespaces = namespaces
            .map(|(number, pattern)| {
                namespace(pattern, is_new).map_err(|error| refused(format_args!("namespaces[{number}]"), error))
            })
            .collect::<Result<_, _>>()?;
        let rules = policy.rules.into_iter().enumerate();
        Ok(Self {
            name: policy.name,
            revision,
            mode: policy.mode,
            default: policy.default,
            pin: policy.pin,
            templates: policy.templates,
            rules: rules.map(|(number, rule)| CompiledRule::new(number, rule, is_new)).collect::<Result<_, _>>()?,
            namespaces,
        })
    }

    /// Takes the place of a stored policy that cannot be read, and objects to every image. If not even its mode and its
    /// namespaces can be read, it is enforced everywhere.
    pub(super) fn stand_in(name: &str, document: &str, revision: u64) -> Self {
        #[derive(Deserialize)]
        struct Reach {
            mode: Mode,
            #[serde(default = "everywhere")]
            namespaces: Vec<String>,
        }
        let all = glob("**").expect("a valid pattern");
        let reach = yaml(document).unwrap_or_else(|_| Reach { mode: Mode::Enforce, namespaces: everywhere() });
        let namespaces =
            reach.namespaces.iter().map(|pattern| namespace(pattern, false).unwrap_or_else(|_| all.clone()));
        let rule = CompiledRule {
            name: "this release cannot read the policy".to_owned(),
            images: vec![Pattern { name: all.clone(), tag: None, digest: None }],
            verb: CompiledVerb::Deny,
        };
        Self {
            name: name.to_owned(),
            revision,
            mode: reach.mode,
            default: Otherwise::Deny,
            pin: Pin::Off,
            templates: Templates::Enforce,
            rules: [rule].into(),
            namespaces: namespaces.collect(),
        }
    }

    /// `signer:NAME` for each signer that a rule names, after the name of the rule.
    pub(super) fn signers(&self) -> Vec<(String, String)> {
        let of_rule = |rule: &CompiledRule| {
            let signers = rule.demands().iter().flat_map(|demand| &demand.signers);
            signers.map(|signer| (rule.name.clone(), format!("signer:{signer}"))).collect::<Vec<_>>()
        };
        self.rules.iter().flat_map(of_rule).collect()
    }

    pub(crate) fn selects(&self, namespace: &str) -> bool {
        self.namespaces.iter().any(|pattern| pattern.is_match(namespace))
    }
}

impl CompiledRule {
    /// The signed statements that it requires.
    pub(crate) fn demands(&self) -> &[Demand] {
        match &self.verb {
            CompiledVerb::Require { demands, .. } => demands,
            CompiledVerb::Deny | CompiledVerb::Approve => &[],
        }
    }

    fn new(number: usize, rule: Rule, is_new: bool) -> Result<Self, InvalidDocument> {
        let place = format!("rules[{number}]");
        if rule.images.is_empty() {
            return Err(refused(format_args!("{place}.images"), "is empty, so the rule would apply to no image"));
        }
        at_most(rule.images.len(), format_args!("{place}.images"))?;
        let images = rule.images.iter().enumerate();
        let images = images
            .map(|(number, text)| {
                Pattern::parse(text, is_new).map_err(|error| refused(format_args!("{place}.images[{number}]"), error))
            })
            .collect::<Result<_, _>>()?;
        let verb = match rule.verb {
            Verb::Deny => CompiledVerb::Deny,
            Verb::Approve => CompiledVerb::Approve,
            Verb::Require(required) => {
                let max_age_ms = required.max_age.as_deref().map(duration::parse).transpose();
                let max_age_ms =
                    max_age_ms.map_err(|error| refused(format_args!("{place}.verb.require.max_age"), error))?;
                let Requirements { exists, digest, immutable_tag, signed, attested, .. } = required;
                let demands = signed.map(Demand::signed).into_iter().chain(attested.map(Demand::attested));
                let demands: Vec<_> = demands
                    .collect::<Result<_, _>>()
                    .map_err(|error| InvalidDocument(format!("{place}.verb.require.{error}")))?;
                if !exists && !digest && !immutable_tag && max_age_ms.is_none() && demands.is_empty() {
                    return Err(refused(format_args!("{place}.verb.require"), "must contain at least one requirement"));
                }
                let max_age_ms = max_age_ms.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
                if max_age_ms == Some(0) {
                    return Err(refused(format_args!("{place}.verb.require.max_age"), "must be greater than 0"));
                }
                CompiledVerb::Require { exists, digest, immutable_tag, max_age_ms, demands }
            }
        };
        let name = rule.name.filter(|name| !name.trim().is_empty());
        if name.as_ref().is_some_and(|name| name.chars().count() > NAME_MAX || name.chars().any(char::is_control)) {
            return Err(refused(
                format_args!("{place}.name"),
                format_args!("must be a single line of at most {NAME_MAX} characters"),
            ));
        }
        Ok(Self { name: name.unwrap_or(place), images, verb })
    }
}

impl Pattern {
    /// Reads `NAME[:TAG][@DIGEST]`.
    fn parse(text: &str, is_new: bool) -> Result<Self, InvalidDocument> {
        check_no_scheme(text).map_err(|reason| InvalidDocument(format!("{text:?} would match nothing: {reason}")))?;
        if is_new {
            check_digest(text).map_err(|reason| InvalidDocument(format!("{text:?} would match nothing: {reason}")))?;
        }
        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) => (rest, Some(digest)),
            None => (text, None),
        };
        // A colon before the last slash separates a port, and one within brackets at the beginning is part of an IPv6
        // address.
        let is_tags = |(name, tag): &(&str, &str)| !tag.contains('/') && (!name.starts_with('[') || name.contains(']'));
        let (name, tag) = match rest.rsplit_once(':').filter(is_tags) {
            Some((name, tag)) => (name, Some(tag)),
            None => (rest, None),
        };
        if [Some(name), tag, digest].contains(&Some("")) {
            return Err(InvalidDocument(format!("{text:?} has an empty part")));
        }
        check_name(name).map_err(|reason| InvalidDocument(format!("{text:?} would match nothing: {reason}")))?;
        let is_digest = |text: &str| is_pattern(text) || text.parse::<Digest>().is_ok();
        if digest.is_some_and(|digest| !is_digest(digest)) {
            return Err(InvalidDocument(format!("{text:?} would match nothing: the part after @ is not a digest")));
        }
        if is_new {
            // The brackets of an IPv6 address are not a character class.
            let path = name.strip_prefix('[').and_then(|name| name.split_once(']')).map_or(name, |(_, path)| path);
            patterns::check(Names::Images, path).map_err(InvalidDocument)?;
            tag.map_or(Ok(()), |tag| patterns::check(Names::Tags, tag)).map_err(InvalidDocument)?;
        }
        let name = match name.strip_prefix('[').and_then(|name| name.split_once(']')) {
            Some((address, rest)) => format!("\\[{address}\\]{rest}"),
            None => name.to_owned(),
        };
        let compiled = |pattern: &str| glob(pattern).map_err(|error| InvalidDocument(error.to_string()));
        Ok(Self {
            name: compiled(&name)?,
            tag: tag.map(compiled).transpose()?,
            digest: digest.map(compiled).transpose()?,
        })
    }

    /// Whether the pattern matches this name (`REGISTRY/REPOSITORY`), for at least some tags or digests.
    pub(crate) fn matches_name(&self, name: &str) -> bool {
        self.name.is_match(name)
    }
}

/// Whether a text contains wildcards.
fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '[', '{'])
}

/// Checks that a pattern has its digest after the `@`, and that a digest can begin like it.
fn check_digest(pattern: &str) -> Result<(), String> {
    if let Some(digest) = lone_digest(misread_digest(pattern).unwrap_or(pattern)) {
        return Err(format!("write \"**@{digest}\" for this digest under any name"));
    }
    let Some((_, digest)) = pattern.split_once('@').filter(|(_, digest)| is_pattern(digest)) else { return Ok(()) };
    let start = digest.split(['*', '?', '[', '{', '\\']).next().unwrap_or_default();
    let is_digits = |text: &str| text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let fits = |prefix: &str| prefix.starts_with(start) || start.strip_prefix(prefix).is_some_and(is_digits);
    if fits("sha256:") || fits("sha512:") {
        return Ok(());
    }
    Err("a digest is sha256: or sha512:, followed by hexadecimal digits in lower case".to_owned())
}

/// Checks whether the full name of any image could match a pattern.
fn check_name(name: &str) -> Result<(), String> {
    let (host, path) = name.split_once('/').map_or((name, None), |(host, path)| (host, Some(path)));
    let is_bracketed = host.starts_with('[') && host.contains(']');
    let may_be_host = host == "localhost" || is_pattern(host) || host.contains(['.', ':']);
    if !may_be_host || (path.is_none() && !name.contains("**")) {
        return Err("a name must begin with its registry, as in docker.io/library/nginx or **/nginx".into());
    }
    if path.is_some_and(|path| path.chars().any(|letter| letter.is_ascii_uppercase())) {
        return Err("names of repositories must be in lower case".into());
    }
    if path.is_some_and(|path| path.contains(':')) {
        return Err("the name of a repository cannot contain a colon".into());
    }
    check_stars(name)?;
    if is_pattern(host) && !is_bracketed {
        return Ok(());
    }
    let canonical = registry_host::registry_of(host).map_err(|invalid| invalid.to_string())?;
    if canonical != host {
        return Err(format!("write {host} as {canonical}"));
    }
    match path {
        Some(path) if host == DOCKER_HUB && !path.contains('/') && !path.contains("**") => {
            Err(format!("write {name} as {DOCKER_HUB}/library/{path}"))
        }
        _ => Ok(()),
    }
}

/// Compiles a pattern for the names of namespaces (RFC 1123 labels).
fn namespace(pattern: &str, is_new: bool) -> Result<GlobMatcher, String> {
    let may_be = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || "-*?[]{},!".contains(letter);
    match pattern.chars().all(may_be) && !pattern.is_empty() {
        true => {
            if is_new {
                patterns::check(Names::Namespaces, pattern)?;
            }
            glob(pattern).map_err(|error| error.to_string())
        }
        false => Err(format!("{pattern:?} would match nothing: namespaces have lower-case letters, digits and -")),
    }
}

fn at_most(count: usize, place: impl fmt::Display) -> Result<(), InvalidDocument> {
    if count > LIST_MAX { Err(refused(place, format_args!("has more than {LIST_MAX} entries"))) } else { Ok(()) }
}

fn refused(place: impl fmt::Display, reason: impl fmt::Display) -> InvalidDocument {
    InvalidDocument(format!("{place}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(document: &str) -> String {
        Policy::read(document, 0, true).map_or_else(|error| error.to_string(), |_| "taken".into())
    }

    #[test]
    fn a_policy_is_read_as_yaml_or_json() {
        let yaml = "kind: policy\nname: prod\nmode: enforce\nnamespaces: [prod-*]\ndefault: deny\nrules:\n- name: ours\n  images: ['reg.example/**']\n  verb: approve\n- images: ['**:latest']\n  verb: deny\n- images: ['reg.example/**']\n  verb: {require: {exists: true, max_age: 30d}}\n";
        let policy = Policy::parse(yaml, 7).unwrap();
        assert!(policy.selects("prod-a") && !policy.selects("dev"));
        assert_eq!((policy.pin, policy.templates, policy.revision), (Pin::Pods, Templates::Warn, 7));
        let names: Vec<_> = policy.rules.iter().map(|rule| rule.name.as_str()).collect();
        assert_eq!(names, ["ours", "rules[1]", "rules[2]"]);
        let json = r#"{"kind":"policy","name":"prod","mode":"audit","default":"approve"}"#;
        assert!(Policy::parse(json, 0).unwrap().selects("anything"));
    }

    #[test]
    fn a_class_of_characters_in_a_tag_is_one() {
        for (pattern, name, tag) in [
            ("docker.io/library/nginx:1.[0-9]*", "docker.io/library/nginx", "1.2"),
            ("**:[0-9]*", "reg.example/app", "7"),
            ("[::1]:5000/app:v[0-9]", "[::1]:5000/app", "v1"),
        ] {
            let pattern = Pattern::parse(pattern, true).unwrap();
            assert!(pattern.matches_name(name), "{name}");
            assert!(pattern.tag.unwrap().is_match(tag), "{tag}");
        }
        let port = Pattern::parse("[::1]:5000/app", true).unwrap();
        assert!(port.matches_name("[::1]:5000/app") && port.tag.is_none());
    }

    #[test]
    fn what_is_not_understood_is_refused_with_its_place() {
        let rules = |rules: &str| format!("kind: policy\nname: a\nmode: warn\ndefault: deny\nrules:\n{rules}");
        for (document, said) in [
            ("kind: policy\nname: a\nmode: warn\ndefault: deny\nmodes: x\n".into(), "modes"),
            ("kind: policy\nname: a\nmode: warn\n".into(), "default"),
            ("kind: policy\nname: a\nmode: war\ndefault: deny\n".into(), "war"),
            ("kind: policy\nname: a\nmode: warn\ndefault: deny\nnamespaces: ['[']\n".into(), "namespaces[0]"),
            (rules("- images: ['reg.example/[']\n  verb: deny\n"), "rules[0].images[0]"),
            (rules("- images: [nginx]\n  verb: deny\n"), "docker.io/library/nginx"),
            (rules("- images: ['*']\n  verb: deny\n"), "would match nothing"),
            (rules("- images: ['docker.io/evil**']\n  verb: deny\n"), "a whole path segment"),
            (rules("- images: ['registry.evil.example**']\n  verb: deny\n"), "a whole path segment"),
            (rules("- images: ['**nginx:latest']\n  verb: deny\n"), "a whole path segment"),
            (rules("- images: ['docker.io/a:b/c']\n  verb: deny\n"), "a colon"),
            (rules("- images: []\n  verb: deny\n"), "rules[0].images"),
            (rules("- images: ['**:']\n  verb: deny\n"), "empty part"),
            (rules("- images: ['**']\n  verb: allow\n"), "allow"),
            (rules("- images: ['**']\n  verb: {require: {}}\n"), "rules[0].verb.require"),
            (rules("- images: ['**']\n  verb: {require: {max_age: soon}}\n"), "max_age"),
            (rules("- images: ['**']\n  verb: {require: {exist: true}}\n"), "exist"),
            ("".into(), "line 1"),
            ("[policy, a, warn, ['**'], deny]\n".into(), "line 1"),
            ("kind: policy\nname: a\nmode: warn\ndefault: deny\nname: b\n".into(), "name"),
            ("kind: policy\nname: a\nmode: warn\ndefault: deny\nnamespaces: []\n".into(), "namespaces: is empty"),
            ("kind: policy\nname: a\nmode: warn\ndefault: deny\nnamespaces: [Prod]\n".into(), "namespaces[0]"),
            (
                "kind: policy\nname: a\nmode: warn\ndefault: deny\nrules: [{name: \"a\\nb\", images: ['**'], verb: deny}]\n".into(),
                "rules[0].name",
            ),
            (
                "kind: policy\nname: a\nmode: warn\ndefault: deny\nrules: [{images: ['**'], verb: {require: {max_age: 0s}}}]\n"
                    .into(),
                "max_age",
            ),
        ] {
            let refusal = refusal(&document);
            assert!(refusal.contains(said), "{document:.80}: {refusal}");
        }
    }

    #[test]
    fn patterns_have_name_tag_and_digest() {
        let matches = |pattern: &str, name: &str| Pattern::parse(pattern, true).unwrap().matches_name(name);
        let nginx = "docker.io/library/nginx";
        assert!(matches("docker.io/library/*", nginx) && !matches("docker.io/other/*", nginx));
        assert!(matches("docker.io/**", nginx) && !matches("docker.io/**", "docker.io.evil.example/nginx"));
        assert!(matches("**", "[::1]:5000/a") && matches("[::1]:5000/**", "[::1]:5000/a"));
        assert!(matches("reg:5000/a:v*", "reg:5000/a") && matches("**:latest", nginx));
        assert!(!matches("reg.example/bla/**", "reg.example/blatest/x"), "a path ends at its boundary");
        let both = Pattern::parse("reg:5000/a:v*@sha256:*", true).unwrap();
        assert!(both.tag.is_some_and(|tag| tag.is_match("v1")) && both.digest.is_some());
    }

    #[test]
    fn a_stored_policy_stays_in_force_with_a_pattern_that_matches_nothing() {
        let text = "kind: policy\nname: a\nmode: enforce\ndefault: approve\nrules:\n\
                    - {images: ['quay.io/evil/', 'quay.io/bad/**'], verb: deny}\n";
        let policy = Policy::parse(text, 7).expect("understood");
        assert!(policy.rules[0].images.iter().any(|pattern| pattern.matches_name("quay.io/bad/app")));
        assert!(refusal(text).contains("rules[0].images[0]"), "{}", refusal(text));
    }

    #[test]
    fn a_digest_in_another_place_than_after_a_name_is_refused_with_a_correction() {
        let digits = "0a".repeat(32);
        for start in ["", "sha256:", "@sha256:", "**/sha256:", "docker.io/library/sha256:"] {
            let refused = Pattern::parse(&format!("{start}{digits}"), true).unwrap_err().to_string();
            assert!(refused.contains(&format!("write \"**@sha256:{digits}\"")), "{refused}");
        }
        for stored in [format!("**/sha256:{digits}"), "**@0a0a*".into(), "**@sha256:0A*".into()] {
            assert!(Pattern::parse(&stored, true).is_err() && Pattern::parse(&stored, false).is_ok(), "{stored}");
        }
        for pattern in ["**@*", "**@sha*", "**@sha512:0a*", "**@{sha256,sha512}:*"] {
            assert!(Pattern::parse(pattern, true).is_ok(), "{pattern}");
        }
    }

    #[test]
    fn what_can_match_no_image_is_refused() {
        for (pattern, said) in [
            ("nginx", "begin with its registry"),
            ("docker.io/nginx", "docker.io/library/nginx"),
            ("index.docker.io/library/nginx", "write index.docker.io as docker.io"),
            ("Quay.IO/evil/**", "write Quay.IO as quay.io"),
            ("quay.io:0443/evil/**", "as quay.io"),
            ("docker.io/Library/nginx", "lower case"),
            ("docker.io/library/nginx@sha256:xyz", "not a digest"),
            ("quay..io/a", "HOST"),
            ("quay.io/evil/", "write \"quay.io/evil/**\""),
            ("quay.io//evil/**", "write \"quay.io/evil/**\""),
            ("quay.io/evil /app", "' '"),
            ("quay.io/evil/app:v1 ", "write \"v1\""),
            ("quay.io/evil/app:v1,v2", "write \"{v1,v2}\""),
        ] {
            let refused = Pattern::parse(pattern, true).map_or_else(|error| error.to_string(), |_| "taken".into());
            assert!(refused.contains(said), "{pattern}: {refused}");
        }
        for pattern in
            ["**", "**/nginx", "*.example.com/**", "docker.io/**", "localhost/a", "**@sha256:*", "[::1]:5000/**"]
        {
            assert!(Pattern::parse(pattern, true).is_ok(), "{pattern}");
        }
    }
}
