//! Image policies: parses and checks the document, and compiles its patterns.

use std::fmt;
use std::sync::Arc;

use flotilla_raft::level;
use flotilla_raft::rules::{GlobMatcher, glob};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::demand::{Attested, Demand, short_type};
use super::exception::{Exception, WrittenException};
use super::image_pattern::{Pattern, namespace};
use super::invalid;
use super::protection::{Protection, by_field};
use super::scan_limit::{END_OF_LIFE, ScanLimit, WrittenScanLimit, written_limit};
#[cfg(test)]
use super::stand_ins;
use super::{InvalidDocument, yaml};
use crate::values::duration;
use crate::values::patterns::compile_pattern;
use crate::values::syntax::or_empty;

/// The maximum number of rules and namespaces in a policy, and of patterns in a rule.
const LIST_MAX: usize = 1000;

/// The maximum length of a rule's name, in characters. Warnings contain the name.
const NAME_MAX: usize = 60;

/// The most warnings about one policy.
const WARNINGS_MAX: usize = 20;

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
    /// The ServiceAccounts whose pods and workloads this policy does not pin, as `NAMESPACE/NAME`. Both parts are globs. This
    /// is for operators that restart a pod if its image is not exactly what they wrote.
    #[cfg_attr(test, schema(value_type = Option<Vec<stand_ins::Glob>>))]
    unpinned: Option<Vec<String>>,
    /// What an enforced policy does if it objects to the pod template of a Deployment, Job or other workload. The pods
    /// themselves are checked in any case.
    #[serde(default)]
    #[cfg_attr(test, schema(default = Templates::default))]
    templates: Templates,
    /// The rules. Their order does not matter: a denial always wins, and all requirements must be met.
    #[serde(default, deserialize_with = "or_empty")]
    rules: Vec<Rule>,
}

/// The fields of a policy that can be weaker or stronger. Unlike a whole policy, they can also be read from the empty document
/// with which a deletion is compared.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct PolicyStrictness {
    pin: Pin,
    templates: Templates,
}

impl ImagePolicy {
    /// The fields that would no longer protect as much if the version `new` changed them.
    pub(super) fn protection(&self, new: &PolicyStrictness) -> Protection {
        if self.mode != Mode::Enforce {
            return Protection::Nothing;
        }
        by_field! {
            name: false,
            mode: true,
            namespaces: true,
            default: self.default == Otherwise::Deny,
            pin: new.pin < self.pin,
            unpinned: true,
            templates: match self.templates {
                Templates::Enforce => true,
                Templates::Warn => new.templates == Templates::Off,
                Templates::Off => false,
            },
            rules: true,
        }
    }

    /// The defaults of optional fields. Adding one of these fields can weaken a policy, too.
    pub(super) fn defaults() -> [(&'static str, Value); 3] {
        [
            ("namespaces", json!(everywhere())),
            ("templates", json!(Templates::default())),
            ("pin", json!(Pin::default())),
        ]
    }
}

fn everywhere() -> Vec<String> {
    vec!["**".into()]
}

/// The effect of a policy's objections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum Mode {
    /// Deny the image.
    Enforce,
    /// Allow the image with a warning.
    Warn,
    /// Allow the image, and record the objection in the audit log.
    Audit,
}

impl fmt::Display for Mode {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Enforce => "enforce",
            Self::Warn => "warn",
            Self::Audit => "audit",
        })
    }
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
    /// The images and namespaces that the rule leaves out. Other rules and blocks still apply to them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    except: Option<Vec<WrittenException>>,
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
    /// Flotilla's scanner must have scanned each platform of the image, without such findings.
    #[serde(deserialize_with = "written_limit", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(default = json!(null)))]
    scanned: Option<WrittenScanLimit>,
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
    /// The ServiceAccounts whose objects it does not pin, as patterns for `NAMESPACE/NAME`.
    pub(crate) unpinned: Arc<[GlobMatcher]>,
    namespaces: Arc<[GlobMatcher]>,
}

#[derive(Debug, Clone)]
pub(crate) struct CompiledRule {
    pub(crate) name: String,
    pub(crate) images: Vec<Pattern>,
    pub(crate) verb: CompiledVerb,
    /// The requirement `scanned`.
    pub(crate) scanned: Option<ScanLimit>,
    pub(crate) exceptions: Vec<Exception>,
}

#[derive(Debug, Clone)]
pub(crate) enum CompiledVerb {
    Deny,
    Approve,
    Require { exists: bool, digest: bool, immutable_tag: bool, max_age_ms: Option<u64>, demands: Vec<Demand> },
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
    pub(super) fn read(document: &str, revision: u64, is_new: bool) -> Result<Self, InvalidDocument> {
        let policy: ImagePolicy = yaml(document)?;
        at_most(policy.namespaces.len(), "namespaces")?;
        at_most(policy.rules.len(), "rules")?;
        if policy.namespaces.is_empty() {
            return Err(invalid("namespaces", "is empty, so the policy would apply to no namespace"));
        }
        let namespaces = policy.namespaces.iter().enumerate();
        let namespaces = namespaces
            .map(|(number, pattern)| {
                namespace(pattern, is_new).map_err(|error| invalid(format_args!("namespaces[{number}]"), error))
            })
            .collect::<Result<_, _>>()?;
        let unpinned = policy.unpinned.unwrap_or_default();
        at_most(unpinned.len(), "unpinned")?;
        let unpinned = unpinned.iter().enumerate().map(|(number, pattern)| {
            service_accounts(pattern).map_err(|error| invalid(format_args!("unpinned[{number}]"), error))
        });
        let unpinned = unpinned.collect::<Result<_, _>>()?;
        let rules = policy.rules.into_iter().enumerate();
        Ok(Self {
            name: policy.name,
            revision,
            mode: policy.mode,
            default: policy.default,
            pin: policy.pin,
            templates: policy.templates,
            rules: rules.map(|(number, rule)| CompiledRule::new(number, rule, is_new)).collect::<Result<_, _>>()?,
            unpinned,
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
            images: vec![Pattern::all()],
            exceptions: Vec::new(),
            verb: CompiledVerb::Deny,
            scanned: None,
        };
        Self {
            name: name.to_owned(),
            revision,
            mode: reach.mode,
            default: Otherwise::Deny,
            pin: Pin::Off,
            templates: Templates::Enforce,
            rules: [rule].into(),
            unpinned: [].into(),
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

    /// The level of the state from which on all nodes understand it.
    pub(super) fn level(&self) -> u32 {
        if self.exceptions().any(|(_, exception)| exception.accepts(END_OF_LIFE)) {
            level::PROVEN_SCANS
        } else {
            level::FLOOR
        }
    }

    /// Whether a rule has the requirement `scanned`.
    pub(crate) fn requires_scans(&self) -> bool {
        self.rules.iter().any(|rule| rule.scanned.is_some())
    }

    /// The exceptions of all rules, each after its rule.
    pub(crate) fn exceptions(&self) -> impl Iterator<Item = (&CompiledRule, &Exception)> {
        self.rules.iter().flat_map(|rule| rule.exceptions.iter().map(move |exception| (rule, exception)))
    }

    /// Warnings about the parts that stop less than they seem to.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (rule, exception) in self.exceptions() {
            let names_tag =
                exception.images.iter().flatten().any(|image| image.tag.is_some() && image.digest.is_none());
            if names_tag && matches!(rule.verb, CompiledVerb::Approve) {
                warnings.push(format!(
                    "{}, {exception}: an exception for a tag does not stop the same image under its digest or another \
                     tag; to stop the image itself, except its digest, or block it",
                    rule_in_words(&rule.name)
                ));
            }
        }
        if self.requires_scans() && (self.pin == Pin::Off || !self.unpinned.is_empty()) {
            let field = if self.pin == Pin::Off { "pin" } else { "unpinned" };
            warnings.push(format!(
                "{field}: a pod whose tag is not pinned may run another image than the one that was scanned"
            ));
        }
        for rule in self.rules.iter() {
            if !self.requires_scans() && rule.demands().iter().any(|demand| short_type(&demand.kind) == "vuln") {
                warnings.push(format!(
                    "{}: `attested` accepts a scan with any findings, and of any one platform; to deny vulnerable \
                     images, require `scanned`",
                    rule_in_words(&rule.name)
                ));
            }
        }
        warnings.truncate(WARNINGS_MAX);
        warnings
    }

    /// The name of one of its exceptions in reports.
    pub(crate) fn name_of(&self, rule: &CompiledRule, exception: &Exception) -> String {
        format!("policy {}, {}, {exception}", self.name, rule_in_words(&rule.name))
    }

    /// Whether it leaves the objects of a ServiceAccount (`NAMESPACE/NAME`) as they are written.
    pub(crate) fn leaves_unpinned(&self, account: &str) -> bool {
        self.unpinned.iter().any(|pattern| pattern.is_match(account))
    }

    /// The patterns for the namespaces that it applies to.
    pub(crate) fn namespaces(&self) -> &[GlobMatcher] {
        &self.namespaces
    }

    pub(crate) fn selects(&self, namespace: &str) -> bool {
        self.namespaces.iter().any(|pattern| pattern.is_match(namespace))
    }
}

/// How a sentence calls a rule: `rule NAME`, or `rules[N]` if it has no name.
pub(crate) fn rule_in_words(name: &str) -> String {
    if name.starts_with("rules[") { name.to_owned() } else { format!("rule {name}") }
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
            return Err(invalid(format_args!("{place}.images"), "is empty, so the rule would apply to no image"));
        }
        at_most(rule.images.len(), format_args!("{place}.images"))?;
        let images = rule.images.iter().enumerate();
        let images = images
            .map(|(number, text)| {
                Pattern::parse(text, is_new).map_err(|error| invalid(format_args!("{place}.images[{number}]"), error))
            })
            .collect::<Result<_, _>>()?;
        let mut scanned = None;
        let verb = match rule.verb {
            Verb::Deny => CompiledVerb::Deny,
            Verb::Approve => CompiledVerb::Approve,
            Verb::Require(required) => {
                if let Some(written) = &required.scanned {
                    scanned = Some(written.compiled(&format!("{place}.verb.require.scanned"))?);
                }
                let max_age_ms = required.max_age.as_deref().map(duration::parse).transpose();
                let max_age_ms =
                    max_age_ms.map_err(|error| invalid(format_args!("{place}.verb.require.max_age"), error))?;
                let Requirements { exists, digest, immutable_tag, signed, attested, .. } = required;
                let demands = signed.map(Demand::signed).into_iter().chain(attested.map(Demand::attested));
                let demands: Vec<_> = demands
                    .collect::<Result<_, _>>()
                    .map_err(|error| InvalidDocument(format!("{place}.verb.require.{error}")))?;
                if !exists
                    && !digest
                    && !immutable_tag
                    && max_age_ms.is_none()
                    && demands.is_empty()
                    && scanned.is_none()
                {
                    return Err(invalid(format_args!("{place}.verb.require"), "must contain at least one requirement"));
                }
                let max_age_ms = max_age_ms.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
                if max_age_ms == Some(0) {
                    return Err(invalid(format_args!("{place}.verb.require.max_age"), "must be greater than 0"));
                }
                CompiledVerb::Require { exists, digest, immutable_tag, max_age_ms, demands }
            }
        };
        let name = rule.name.filter(|name| !name.trim().is_empty());
        if name.as_ref().is_some_and(|name| name.chars().count() > NAME_MAX || name.chars().any(char::is_control)) {
            return Err(invalid(
                format_args!("{place}.name"),
                format_args!("must be a single line of at most {NAME_MAX} characters"),
            ));
        }
        let except = rule.except.unwrap_or_default();
        at_most(except.len(), format_args!("{place}.except"))?;
        let exceptions = except.into_iter().enumerate();
        let exceptions = exceptions.map(|(number, written)| Exception::new(number, written, is_new));
        let exceptions: Vec<Exception> =
            exceptions.collect::<Result<_, _>>().map_err(|error| InvalidDocument(format!("{place}.{error}")))?;
        if scanned.is_none()
            && let Some(number) = exceptions.iter().position(|exception| exception.findings.is_some())
        {
            return Err(invalid(
                format_args!("{place}.except[{number}].findings"),
                "is only for a rule that requires `scanned`",
            ));
        }
        Ok(Self { name: name.unwrap_or(place), images, verb, scanned, exceptions })
    }
}

/// Compiles a pattern for ServiceAccounts.
fn service_accounts(pattern: &str) -> Result<GlobMatcher, String> {
    let short = pattern.trim_start_matches("system:").trim_start_matches("serviceaccount:").replace(':', "/");
    match short.split_once('/').filter(|(_, name)| !name.contains('/')) {
        None => Err("expected NAMESPACE/NAME of a ServiceAccount, such as cnpg-system/cnpg-manager".to_owned()),
        Some(_) if short != pattern => Err(format!("write {short}")),
        Some((first, name)) => {
            namespace(first, true)?;
            if name.is_empty() || name.contains(|letter: char| letter.is_uppercase() || letter.is_whitespace()) {
                return Err(format!("{pattern:?} would match nothing: a name has lower-case letters, digits, - and ."));
            }
            compile_pattern(pattern)
        }
    }
}

fn at_most(count: usize, place: impl fmt::Display) -> Result<(), InvalidDocument> {
    if count > LIST_MAX { Err(invalid(place, format_args!("has more than {LIST_MAX} entries"))) } else { Ok(()) }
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
            (rules("- {images: ['**'], verb: deny, except: [{reason: why}]}\n"), "rules[0].except[0]: name the"),
            (rules("- {images: ['**'], verb: deny, except: [{images: [nginx]}]}\n"), "except[0].images[0]"),
            (rules("- {images: ['**'], verb: deny, except: [{namespaces: [a], images: }]}\n"), "images: must have 1 to"),
            (rules("- {images: ['**'], verb: deny, except: [{namespaces: [a], until: 7d}]}\n"), "until: expected a date"),
            (rules("unpinned: [cnpg]\n"), "unpinned[0]: expected NAMESPACE/NAME"),
            (rules("unpinned: ['system:serviceaccount:db:cnpg']\n"), "write db/cnpg"),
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
    fn an_exception_to_an_approval_gets_a_warning_if_it_names_a_tag() {
        for (verb, image, count) in [
            ("approve", "reg.example/app:broken", 1),
            ("approve", "reg.example/app", 0),
            ("approve", "**@sha256:0a*", 0),
            ("deny", "reg.example/app:fine", 0),
        ] {
            let rule = format!("{{images: ['**'], verb: {verb}, except: [{{images: ['{image}']}}]}}");
            let text = format!("{{kind: policy, name: a, mode: enforce, default: deny, rules: [{rule}]}}");
            assert_eq!(crate::documents::parse_all(&text).unwrap()[0].warnings.len(), count, "{rule}");
        }
    }

    #[test]
    fn a_stored_policy_stays_in_force_with_a_pattern_that_matches_nothing() {
        let text = "kind: policy\nname: a\nmode: enforce\ndefault: approve\nrules:\n\
                    - {images: ['quay.io/evil/', 'quay.io/bad/**'], verb: deny}\n";
        let policy = Policy::parse(text, 7).expect("understood");
        assert!(policy.rules[0].images.iter().any(|pattern| pattern.matches_name("quay.io/bad/app")));
        assert!(refusal(text).contains("rules[0].images[0]"), "{}", refusal(text));
    }
}
