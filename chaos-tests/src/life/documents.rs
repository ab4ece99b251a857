//! The documents that a sequence can change, and what they say.

use serde_json::{Value, json};

use super::content::{CONTENT, REGISTRY, UPSTREAM};
use super::names::{Layout, Reference, Repository, Tag, words};

/// Time only passes in whole days, and every limit lies between two of them. So the seconds that a run takes decide nothing.
pub(super) type Hours = u32;

pub(super) const GRACE: Hours = 12;
pub(super) const KEEP: Hours = 60;
const UNTAGGED: Hours = 36;
pub(super) const HISTORY: Hours = 84;
const SHORT_HISTORY: Hours = 36;

words! {
    /// What is either on or off.
    Switch {
        /// `collect_untagged` for all repositories.
        Untagged = "collect-untagged",
        /// The tags `v*` are immutable.
        Immutable = "immutable",
        /// The signer exists.
        Signer = "signer",
    }
}

words! {
    /// What the enforced policy requires.
    Policy {
        Off = "off",
        Signed = "signed",
        /// A signature, but only for the tags `v*`.
        SignedVersions = "signed-versions",
        /// A signature, with an exception for the tag `v1`.
        SignedExceptV1 = "signed-except-v1",
        Scanned = "scanned",
    }
}

words! {
    /// What a retention rule has besides `keep_newest`.
    Clause {
        For = "keep-for",
        Pulled = "keep-pulled",
        V1 = "keep-v1",
        ShortHistory = "short-history",
        Images = "count-images",
        /// It only selects the tags `v*`. Such a rule cannot have a short history.
        Versions = "only-versions",
    }
}

/// A retention rule for all repositories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Retention {
    pub(super) newest: usize,
    pub(super) clauses: Vec<Clause>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Documents {
    pub(super) retention: Option<Retention>,
    pub(super) collects_untagged: bool,
    pub(super) has_immutable_tags: bool,
    pub(super) has_signer: bool,
    /// The second Kubernetes cluster has a document.
    pub(super) expects_remote: bool,
    pub(super) policy: Policy,
}

impl Documents {
    pub(super) const NONE: Self = Self {
        retention: None,
        collects_untagged: false,
        has_immutable_tags: false,
        has_signer: false,
        expects_remote: false,
        policy: Policy::Off,
    };

    pub(super) fn has(&self, clause: Clause) -> bool {
        self.retention.as_ref().is_some_and(|rule| rule.clauses.contains(&clause))
    }

    /// Whether the retention rule decides about a tag.
    pub(super) fn selects(&self, tag: Tag) -> bool {
        tag.is_version() || !self.has(Clause::Versions)
    }

    /// Whether it depends on its last tag whether a manifest is deleted.
    pub(super) fn collects_by_last_tag(&self) -> bool {
        self.has(Clause::Versions) && !self.collects_untagged
    }

    pub(super) fn is_immutable(&self, tag: Tag) -> bool {
        self.has_immutable_tags && tag.is_version()
    }

    pub(super) fn history(&self) -> Hours {
        if self.has(Clause::ShortHistory) && !self.has(Clause::Versions) { SHORT_HISTORY } else { HISTORY }
    }

    /// After which time a manifest without a tag is deleted, if at all.
    pub(super) fn untagged_for(&self) -> Option<Hours> {
        if self.collects_untagged { Some(UNTAGGED) } else { self.retention.as_ref().map(|_| GRACE) }
    }

    /// The attachments of which the policy requires one. It is empty if the policy requires nothing of this name.
    pub(super) fn required_of(&self, reference: Reference) -> &'static [Layout] {
        match self.policy {
            Policy::Off => &[],
            Policy::SignedVersions if !reference.tag.is_some_and(Tag::is_version) => &[],
            Policy::Signed | Policy::SignedVersions | Policy::SignedExceptV1 => &[Layout::Sig, Layout::Bundle],
            Policy::Scanned => &[Layout::Att, Layout::Scan],
        }
    }

    /// Whether the policy has an exception for a tag.
    pub(super) fn excepts(&self, tag: Tag) -> bool {
        self.policy == Policy::SignedExceptV1 && tag == Tag::Release("v1")
    }

    /// These documents after `import --everything` of a backup with those, which deletes none.
    pub(super) fn after_import(&self, backup: &Self) -> Self {
        let policy = if backup.policy == Policy::Off { self.policy } else { backup.policy };
        Self {
            has_signer: self.has_signer || backup.has_signer,
            expects_remote: self.expects_remote || backup.expects_remote,
            policy,
            ..backup.clone()
        }
    }

    pub(super) fn settings(&self, upstream_url: &str) -> Value {
        let upstream = json!({"images": format!("{UPSTREAM}/**"), "repositories": "hub/**", "url": upstream_url, "fresh_for": "1s"});
        let mut settings = json!({
            "kind": "settings", "registry_names": [REGISTRY], "upstreams": [upstream],
            "history": hours(HISTORY), "garbage_grace": hours(GRACE),
        });
        if self.collects_untagged {
            settings["collect_untagged"] = json!([{"repositories": "**", "after": hours(UNTAGGED)}]);
        }
        if self.has_immutable_tags {
            settings["immutable_tags"] = json!([{"name": "versions", "repositories": "**", "tags": "v*"}]);
        }
        settings
    }

    pub(super) fn retention(&self) -> Value {
        let rule = self.retention.as_ref().map(|Retention { newest, clauses }| {
            let mut rule = json!({"repositories": "**", "keep_newest": newest});
            for clause in clauses {
                match clause {
                    Clause::For => rule["keep_for"] = hours(KEEP),
                    Clause::Pulled => rule["keep_pulled"] = hours(KEEP),
                    Clause::V1 => rule["keep_tags"] = json!(["v1"]),
                    Clause::Images => rule["count"] = json!("images"),
                    Clause::Versions => rule["tags"] = json!("v*"),
                    Clause::ShortHistory if self.has(Clause::Versions) => {}
                    Clause::ShortHistory => rule["history"] = hours(SHORT_HISTORY),
                }
            }
            rule
        });
        json!({"kind": "retention", "rules": Vec::from_iter(rule)})
    }

    pub(super) fn signer(&self) -> Option<String> {
        self.has_signer.then(|| format!("{}repository: {}\n", CONTENT.key.signer("release"), Repository::Signatures))
    }

    pub(super) fn policy(&self) -> Option<String> {
        let signed = json!({"signed": ["release"], "digest": true});
        let (tags, require) = match self.policy {
            Policy::Off => return None,
            Policy::Signed | Policy::SignedExceptV1 => ("", signed),
            Policy::SignedVersions => (":v*", signed),
            Policy::Scanned => ("", json!({"attested": {"type": "vuln", "by": ["release"]}, "digest": true})),
        };
        let images = |tags: &str| [REGISTRY, UPSTREAM].map(|host| format!("{host}/**{tags}"));
        let except = (self.policy == Policy::SignedExceptV1).then(|| json!({"images": images(":v1")}));
        let rules = json!([{"images": images(tags), "verb": {"require": require}, "except": Vec::from_iter(except)}]);
        Some(
            json!({"kind": "policy", "name": "life", "mode": "enforce", "default": "approve", "rules": rules})
                .to_string(),
        )
    }
}

fn hours(hours: Hours) -> Value {
    format!("{hours}h").into()
}
