//! An inspection in plain words, for the pages and the command line alike.

use super::description::{Attachment, AttachmentRole, Inspection};
use crate::trust::scans::Build;

/// How many digits of a commit are shown where there is little room.
const COMMIT_DIGITS: usize = 7;

/// How much a statement is worth.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Assurance {
    /// A signer of this registry vouches for it.
    Verified,
    /// Anybody who may push could have written it.
    Unverified,
    /// The registry knows it itself.
    Known,
    /// Nothing is known.
    Missing,
}

impl Assurance {
    /// The word that marks a statement; empty if it needs none.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Verified => "verified",
            Self::Unverified => "unverified",
            Self::Known | Self::Missing => "",
        }
    }
}

/// One answer about an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Fact {
    /// Such as `Signed`. Several facts can have the same.
    pub(crate) topic: &'static str,
    pub(crate) text: String,
    /// A few words that stand without the topic, for lists; empty if a list can do without it.
    pub(crate) brief: String,
    /// The time that follows the text, in RFC 3339 format.
    pub(crate) time: Option<String>,
    /// Whether that is only when a report was attached, which may be long after it was made.
    pub(crate) is_undated: bool,
    pub(crate) assurance: Assurance,
    /// Whether it is bad news.
    pub(crate) is_alarming: bool,
}

impl Fact {
    fn new(topic: &'static str, text: impl Into<String>, brief: impl Into<String>, assurance: Assurance) -> Self {
        Self {
            topic,
            text: text.into(),
            brief: brief.into(),
            time: None,
            is_undated: false,
            assurance,
            is_alarming: false,
        }
    }

    fn at(self, time: &str) -> Self {
        Self { time: Some(time.to_owned()), ..self }
    }
}

impl Attachment {
    pub(crate) fn assurance(&self) -> Assurance {
        if self.signers.is_empty() { Assurance::Unverified } else { Assurance::Verified }
    }

    /// Who vouches for it, as in `by release`.
    pub(crate) fn author(&self) -> String {
        let signers = self.signers.join(" and ");
        match (&self.identity, signers.is_empty()) {
            (Some(identity), false) if self.is_certified => format!("by {signers} as {identity}"),
            (_, false) if self.is_signed => format!("by {signers}"),
            (_, false) => format!("in a manifest signed by {signers}"),
            (Some(identity), true) if self.is_certified => format!("by {identity}, who is not a signer here"),
            (Some(identity), true) => format!("by somebody who claims to be {identity}"),
            (None, true) if self.is_signed => "with an unknown key".to_owned(),
            (None, true) => "not signed".to_owned(),
        }
    }

    /// Where a report comes from, as in `trivy, attested by scanner`.
    fn origin(&self) -> String {
        let author = if self.is_signed { format!("attested {}", self.author()) } else { self.author() };
        if self.tool.is_empty() { author } else { format!("{}, {author}", self.tool) }
    }

    fn suffix(&self) -> String {
        if self.about.is_empty() { String::new() } else { format!(" for {}", self.about) }
    }
}

impl Inspection {
    /// The answers to what people ask before they run an image.
    pub(crate) fn facts(&self) -> Vec<Fact> {
        let mut facts = [self.signed(), self.built(), self.scanned(), self.listed()].concat();
        // Charts and models rarely have any of these, and nobody misses them.
        facts.retain(|fact| {
            self.kind == "image"
                || fact.assurance != Assurance::Missing
                || fact.topic == "Signed"
                || (fact.topic == "Scanned" && self.findings_gap.is_some())
        });
        facts.push(match &self.blocked {
            Some(reason) => {
                Fact { is_alarming: true, ..Fact::new("Blocked", format!("yes: {reason}"), "", Assurance::Known) }
            }
            None => Fact::new("Blocked", "no", "", Assurance::Known),
        });
        facts.extend(match (self.used_by.as_deref(), &self.use_unknown) {
            (Some([]), _) => {
                Some(Fact::new("Runs", "in no Kubernetes cluster that this registry knows", "", Assurance::Known))
            }
            (Some(all @ [first, others @ ..]), _) => {
                let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
                Some(Fact::new("Runs", all.join(", "), format!("runs: {first}{more}"), Assurance::Known))
            }
            (None, Some(reason)) => Some(Fact::new("Runs", format!("unknown: {reason}"), "", Assurance::Missing)),
            (None, None) => None,
        });
        facts.push(match &self.last_pulled {
            Some(time) => Fact::new("Last pulled", "", "pulled", Assurance::Known).at(time),
            None => Fact::new("Last pulled", "no pull is recorded", "not pulled", Assurance::Missing),
        });
        facts
    }

    fn valid(&self, role: AttachmentRole) -> impl Iterator<Item = &Attachment> {
        self.attachments.iter().filter(move |one| one.role == role && one.objection.is_none())
    }

    /// The fact that there is nothing, unless something could not be read.
    fn lack(&self, topic: &'static str, text: &str, [none, unknown]: [&str; 2]) -> Fact {
        match &self.unread {
            Some(reason) => Fact::new(topic, format!("unknown: {reason}"), unknown, Assurance::Missing),
            None => Fact::new(topic, text, none, Assurance::Missing),
        }
    }

    /// Who has signed it, the verified signatures first. There is always at least one fact.
    pub(crate) fn signed(&self) -> Vec<Fact> {
        let mut signatures = Vec::from_iter(self.valid(AttachmentRole::Signature));
        signatures.sort_by_key(|one| (one.signers.is_empty(), !one.about.is_empty()));
        let mut facts = Vec::<Fact>::new();
        let mut whole = Vec::new();
        for one in signatures {
            let author = one.author();
            // `cosign sign --recursive` signs each platform as well.
            if whole.contains(&author) {
                continue;
            }
            let (text, brief) = match (one.about.as_str(), one.signers.join(" and ")) {
                ("", signers) if !signers.is_empty() => (author.clone(), format!("signed by {signers}")),
                (part, signers) if !signers.is_empty() => {
                    (format!("{part}, {author}"), format!("{part} signed by {signers}"))
                }
                ("", _) => (author.clone(), "signed".to_owned()),
                (part, _) => (format!("{part}, {author}"), format!("{part} signed")),
            };
            if facts.iter().all(|fact| fact.text != text) {
                facts.push(Fact::new(
                    "Signed",
                    text,
                    if facts.is_empty() { brief } else { String::new() },
                    one.assurance(),
                ));
            }
            whole.extend(one.about.is_empty().then_some(author));
        }
        if facts.is_empty() {
            let mut invalid = self.attachments.iter().filter(|one| one.role == AttachmentRole::Signature);
            let text = invalid
                .find_map(|one| one.objection.as_ref())
                .map(|why| format!("no: a signature does not count, because {why}"));
            facts.push(self.lack("Signed", text.as_deref().unwrap_or("no"), ["not signed", "signature unknown"]));
        }
        facts
    }

    fn built(&self) -> Vec<Fact> {
        let attested = self.attachments.iter().filter(|one| one.objection.is_none()).filter_map(|one| {
            let origin = match one.role {
                AttachmentRole::Signature => format!("certificate of the signature {}", one.author()),
                _ => format!("provenance, {}", one.origin()),
            };
            Some((one.build.as_ref()?, origin, one.assurance()))
        });
        let labelled = self.labelled_build.iter().map(|build| (build, "label".to_owned(), Assurance::Unverified));
        let mut facts = Vec::new();
        let mut known = Vec::<&Build>::new();
        for (build, origin, assurance) in attested.chain(labelled) {
            let Build { source, commit, workflow } = build;
            // Only what adds something, or contradicts the others.
            let has = |other: &&Build| {
                if commit.is_empty() { !other.source.is_empty() } else { other.commit.starts_with(commit) }
            };
            if known.iter().any(has) {
                continue;
            }
            let from = match (commit.is_empty(), source.is_empty()) {
                (false, false) => format!("from commit {commit} of {source} "),
                (false, true) => format!("from commit {commit} "),
                (true, false) => format!("from an unstated commit of {source} "),
                (true, true) => "from an unstated commit ".to_owned(),
            };
            let by = if workflow.is_empty() { String::new() } else { format!("by {workflow} ") };
            let file = workflow.split('@').next().unwrap_or_default().rsplit('/').next().unwrap_or_default();
            let of =
                if file.ends_with(".yml") || file.ends_with(".yaml") { format!(" by {file}") } else { String::new() };
            let is_first = !commit.is_empty() && known.iter().all(|other| other.commit.is_empty());
            let brief = if is_first { format!("commit {commit:.COMMIT_DIGITS$}{of}") } else { String::new() };
            facts.push(Fact::new("Built", format!("{from}{by}({origin})"), brief, assurance));
            known.push(build);
        }
        if facts.is_empty() {
            facts.push(self.lack("Built", "no provenance or label names a commit", ["", ""]));
        }
        facts
    }

    fn scanned(&self) -> Vec<Fact> {
        let mut facts = Vec::new();
        let mut has_findings = false;
        for (one, counts) in
            self.valid(AttachmentRole::Scan).filter(|one| one.is_current).filter_map(|one| Some((one, one.findings?)))
        {
            let result = match (one.is_partial, counts.each().next()) {
                (true, None) => "no readable findings".to_owned(),
                (true, Some(_)) => format!("at least {counts}"),
                (false, _) => counts.to_string(),
            };
            let worst = Vec::from_iter(counts.each().take(2).map(|(severity, count)| format!("{count} {severity}")));
            let brief =
                if counts.each().count() > 2 { format!("{} and more", worst.join(", ")) } else { result.clone() };
            let text = format!("{result}{} ({})", one.suffix(), one.origin());
            let fact = Fact::new("Scanned", text, format!("{brief}{}", one.suffix()), one.assurance());
            has_findings |= counts.each().next().is_some();
            let is_alarming = counts.critical + counts.high > 0;
            facts.push(Fact { is_alarming, is_undated: one.is_undated, ..fact.at(&one.time) });
        }
        let mut unreadable = self
            .attachments
            .iter()
            .filter(|one| one.role == AttachmentRole::Scan && (one.findings.is_none() || one.objection.is_some()));
        let is_newer = |one: &&Attachment| {
            let mut rivals =
                facts.iter().filter(|fact| one.signers.is_empty() || fact.assurance == Assurance::Verified);
            rivals.all(|fact| fact.time.as_ref() < Some(&one.time))
        };
        let has_scans = !facts.is_empty();
        // A node of an earlier release only sends the second.
        let gap = self.findings_gap.as_ref().or(self.unread.as_ref());
        if gap.is_none()
            && let Some(one) = unreadable.find(is_newer)
        {
            let reason = one.objection.as_deref().unwrap_or("it has no result that can be read");
            let text = format!("unknown: the last scan does not count, because {reason}");
            facts.push(Fact::new("Scanned", text, "last scan unusable", Assurance::Missing));
        }
        if let Some(reason) = gap {
            if has_findings {
                let text = format!("there may be more: {reason}");
                facts.push(Fact::new("Scanned", text, "scans incomplete", Assurance::Missing));
            } else {
                // First, so that nobody stops reading at "no findings".
                facts.insert(0, Fact::new("Scanned", format!("unknown: {reason}"), "scan unknown", Assurance::Missing));
            }
        } else if facts.is_empty() {
            facts.push(Fact::new("Scanned", "unknown: no scan is attached", "not scanned", Assurance::Missing));
        } else if has_scans && !self.unscanned.is_empty() {
            let names = self.unscanned.join(", ");
            facts.push(Fact::new(
                "Scanned",
                format!("unknown for {names}"),
                format!("unknown for {names}"),
                Assurance::Missing,
            ));
        }
        facts
    }

    fn listed(&self) -> Vec<Fact> {
        let mut facts = Vec::new();
        // A scan can list all packages, too.
        let is_needed = |scan: &&Attachment| {
            self.valid(AttachmentRole::Sbom).all(|sbom| sbom.signers.is_empty() && !scan.signers.is_empty())
        };
        let lists = self.valid(AttachmentRole::Scan).filter(is_needed).chain(self.valid(AttachmentRole::Sbom));
        for one in lists.filter(|one| one.is_current && one.packages.is_some()) {
            let count = one.packages.unwrap_or_default();
            let least = if one.is_partial { "at least " } else { "" };
            let text = format!(
                "{least}{count} package{}{} ({})",
                if count == 1 { "" } else { "s" },
                one.suffix(),
                one.origin()
            );
            facts.push(Fact::new("SBOM", text, "", one.assurance()));
        }
        if let Some(reason) = &self.packages_gap {
            let text = if facts.is_empty() { "unknown" } else { "there may be more" };
            facts.push(Fact::new("SBOM", format!("{text}: {reason}"), "", Assurance::Missing));
        } else if facts.is_empty() {
            facts.push(self.lack("SBOM", "none", ["", ""]));
        }
        facts
    }
}
