//! Puts an inspection into plain words, for both the pages and the command line.

use flotilla_raft::named_enum;

use super::description::{Attachment, AttachmentRole, Inspection};
use crate::trust::scans::{Build, SeverityCounts};
use crate::values::timestamp::last_days;

/// How many digits of a commit are shown where there is little room.
const COMMIT_DIGITS: usize = 7;

/// How many severities the brief form of a scan names.
const BRIEF_SEVERITIES: usize = 2;

/// How far a statement can be trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Assurance {
    /// A signer of this registry vouches for the statement.
    Verified,
    /// Anybody who may push could have written the statement.
    Unverified,
    /// The statement comes from the registry itself.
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

named_enum! {
    /// The question that a fact answers.
    /// Its name is the heading of its facts.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(crate) enum Topic {
        Signed = "Signed",
        Built = "Built",
        Base = "Base",
        Scanned = "Scanned",
        Sbom = "SBOM",
        Blocked = "Blocked",
        Runs = "Runs",
        LastPulled = "Last pulled",
        Pulls = "Pulls",
    }
}

/// One answer about an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Fact {
    /// Several facts can have the same topic.
    pub(crate) topic: Topic,
    pub(crate) text: String,
    /// A few words that make sense without the topic, for lists; empty if lists leave the fact out.
    pub(crate) brief: String,
    /// The time that follows the text, in RFC 3339 format.
    pub(crate) time: Option<String>,
    /// Whether `time` is only when a report was attached, which may be long after the report was made.
    pub(crate) is_undated: bool,
    pub(crate) assurance: Assurance,
    /// Whether the fact is bad news.
    pub(crate) is_alarming: bool,
}

impl Fact {
    fn new(topic: Topic, text: impl Into<String>, brief: impl Into<String>, assurance: Assurance) -> Self {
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

/// What an attachment or a label says about how an image was built.
struct BuildClaim<'a> {
    build: &'a Build,
    /// Where the claim comes from, such as `label`.
    origin: String,
    assurance: Assurance,
}

impl Attachment {
    pub(crate) fn assurance(&self) -> Assurance {
        if self.signers.is_empty() { Assurance::Unverified } else { Assurance::Verified }
    }

    /// Who vouches for the attachment, as in `by release`.
    pub(crate) fn author(&self) -> String {
        let signers = self.signers.join(" and ");
        let is_verified = !signers.is_empty();
        match &self.identity {
            Some(identity) if is_verified && self.is_certified => format!("by {signers} as {identity}"),
            _ if is_verified && self.is_signed => format!("by {signers}"),
            _ if is_verified => format!("in a manifest signed by {signers}"),
            Some(identity) if self.is_certified => format!("by {identity}, who is not a signer here"),
            Some(identity) => format!("by somebody who claims to be {identity}"),
            None if self.is_signed => "with an unknown key".to_owned(),
            None => "not signed".to_owned(),
        }
    }

    /// Where a report comes from, as in `trivy, attested by scanner`.
    fn origin(&self) -> String {
        let author = if self.is_signed { format!("attested {}", self.author()) } else { self.author() };
        if self.tool.is_empty() { author } else { format!("{}, {author}", self.tool) }
    }

    /// Names the part of the image that the attachment describes, as in ` for linux/arm64`; empty for the whole image.
    fn suffix(&self) -> String {
        if self.about.is_empty() { String::new() } else { format!(" for {}", self.about) }
    }
}

impl Inspection {
    /// Answers the questions that people ask before they run an image.
    pub(crate) fn facts(&self) -> Vec<Fact> {
        let mut facts = [self.signed(), self.built(), self.base(), self.scanned(), self.listed()].concat();
        // Charts and models rarely have provenance, scans or SBOMs, so their absence is not worth a mention.
        facts.retain(|fact| {
            self.kind == "image"
                || fact.assurance != Assurance::Missing
                || fact.topic == Topic::Signed
                || (fact.topic == Topic::Scanned && self.findings_gap.is_some())
        });
        facts.push(match &self.blocked {
            Some(reason) => {
                Fact { is_alarming: true, ..Fact::new(Topic::Blocked, format!("yes: {reason}"), "", Assurance::Known) }
            }
            None => Fact::new(Topic::Blocked, "no", "", Assurance::Known),
        });
        facts.extend(self.runs());
        facts.extend(self.pulled());
        facts
    }

    /// When the image was last pulled, and how often.
    fn pulled(&self) -> Vec<Fact> {
        let Some(time) = &self.last_pulled else {
            return vec![Fact::new(Topic::LastPulled, "no pull is recorded", "not pulled", Assurance::Missing)];
        };
        let pulls = self.pulls;
        let brief = if pulls == 1 { "1 pull".to_owned() } else { format!("{pulls} pulls") };
        vec![
            Fact::new(Topic::LastPulled, "", "pulled", Assurance::Known).at(time),
            Fact::new(Topic::Pulls, format!("{pulls} in {}", last_days(self.counted_days)), brief, Assurance::Known),
        ]
    }

    /// Where the image runs; `None` if that was not looked up.
    fn runs(&self) -> Option<Fact> {
        let Some(workloads) = &self.used_by else {
            let reason = self.use_unknown.as_ref()?;
            return Some(Fact::new(Topic::Runs, format!("unknown: {reason}"), "", Assurance::Missing));
        };
        let Some((first, others)) = workloads.split_first() else {
            return Some(Fact::new(
                Topic::Runs,
                "in no Kubernetes cluster that this registry knows",
                "",
                Assurance::Known,
            ));
        };
        let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        Some(Fact::new(Topic::Runs, workloads.join(", "), format!("runs: {first}{more}"), Assurance::Known))
    }

    fn base(&self) -> Vec<Fact> {
        let Some(lineage) = &self.lineage else { return Vec::new() };
        vec![match &lineage.base {
            Some(base) => Fact::new(Topic::Base, base.in_words(), "", Assurance::Known),
            None => Fact::new(Topic::Base, format!("unknown: {}", lineage.why_no_base()), "", Assurance::Missing),
        }]
    }

    /// The attachments with this role that count.
    fn valid(&self, role: AttachmentRole) -> impl Iterator<Item = &Attachment> {
        self.attachments.iter().filter(move |attachment| attachment.role == role && attachment.objection.is_none())
    }

    /// The fact that nothing was found for a topic. If some attachments could not be read, the fact says instead that
    /// the answer is unknown, and has the brief form `brief_if_unknown`.
    fn nothing_found(&self, topic: Topic, text: &str, brief: &str, brief_if_unknown: &str) -> Fact {
        match &self.unread {
            Some(reason) => Fact::new(topic, format!("unknown: {reason}"), brief_if_unknown, Assurance::Missing),
            None => Fact::new(topic, text, brief, Assurance::Missing),
        }
    }

    /// Who has signed the image, with the verified signatures first. There is always at least one fact.
    pub(crate) fn signed(&self) -> Vec<Fact> {
        let mut signatures = Vec::from_iter(self.valid(AttachmentRole::Signature));
        signatures.sort_by_key(|signature| (signature.signers.is_empty(), !signature.about.is_empty()));
        let mut facts = Vec::<Fact>::new();
        let mut authors_of_whole_image = Vec::new();
        for signature in signatures {
            let author = signature.author();
            // `cosign sign --recursive` signs each platform as well.
            if authors_of_whole_image.contains(&author) {
                continue;
            }
            let part = &signature.about;
            let text = if part.is_empty() { author.clone() } else { format!("{part}, {author}") };
            if facts.iter().all(|fact| fact.text != text) {
                let brief = if facts.is_empty() { brief_signature(signature) } else { String::new() };
                facts.push(Fact::new(Topic::Signed, text, brief, signature.assurance()));
            }
            if part.is_empty() {
                authors_of_whole_image.push(author);
            }
        }

        if facts.is_empty() {
            let mut invalid = self.attachments.iter().filter(|attachment| attachment.role == AttachmentRole::Signature);
            let text = match invalid.find_map(|signature| signature.objection.as_ref()) {
                Some(objection) => format!("no: a signature does not count, because {objection}"),
                None => "no".to_owned(),
            };
            facts.push(self.nothing_found(Topic::Signed, &text, "not signed", "signature unknown"));
        }
        facts
    }

    /// From which commit, and by which workflow, the image was built.
    fn built(&self) -> Vec<Fact> {
        let mut facts = Vec::new();
        let mut known = Vec::<&Build>::new();
        for BuildClaim { build, origin, assurance } in self.build_claims() {
            let commit = &build.commit;
            // A claim is only shown if it adds something, or contradicts the earlier claims.
            let is_repeated = if commit.is_empty() {
                known.iter().any(|other| !other.source.is_empty())
            } else {
                known.iter().any(|other| other.commit.starts_with(commit))
            };
            if is_repeated {
                continue;
            }
            let is_first_commit = !commit.is_empty() && known.iter().all(|other| other.commit.is_empty());
            let brief = if is_first_commit { brief_build(build) } else { String::new() };
            facts.push(Fact::new(Topic::Built, format!("{} ({origin})", describe_build(build)), brief, assurance));
            known.push(build);
        }
        if facts.is_empty() {
            facts.push(self.nothing_found(Topic::Built, "no provenance or label names a commit", "", ""));
        }
        facts
    }

    /// What the valid attachments say about the build, followed by what the labels say.
    fn build_claims(&self) -> Vec<BuildClaim<'_>> {
        let mut claims = Vec::new();
        for attachment in self.attachments.iter().filter(|attachment| attachment.objection.is_none()) {
            let Some(build) = &attachment.build else { continue };
            let origin = match attachment.role {
                AttachmentRole::Signature => format!("certificate of the signature {}", attachment.author()),
                _ => format!("provenance, {}", attachment.origin()),
            };
            claims.push(BuildClaim { build, origin, assurance: attachment.assurance() });
        }
        if let Some(build) = &self.labelled_build {
            claims.push(BuildClaim { build, origin: "label".to_owned(), assurance: Assurance::Unverified });
        }
        claims
    }

    /// What the current scans have found, and why that may be incomplete.
    fn scanned(&self) -> Vec<Fact> {
        let mut facts = Vec::new();
        let mut has_findings = false;
        for scan in self.valid(AttachmentRole::Scan).filter(|scan| scan.is_current) {
            let Some(counts) = scan.findings else { continue };
            let is_empty = counts.each().next().is_none();
            has_findings |= !is_empty;
            // With an unknown distribution or an outdated database, Trivy reports no findings, too.
            if !(is_empty && scan.database.is_some() && self.findings_gap.is_some()) {
                facts.push(scan_fact(scan, counts));
            }
        }
        let has_scans = !facts.is_empty();

        if let Some(reason) = self.findings_gap.as_ref().or(self.unread.as_ref()) {
            if has_findings {
                let text = format!("there may be more: {reason}");
                facts.push(Fact::new(Topic::Scanned, text, "scans incomplete", Assurance::Missing));
            } else {
                // This fact comes first, so that nobody stops reading at "no findings".
                facts.insert(
                    0,
                    Fact::new(Topic::Scanned, format!("unknown: {reason}"), "scan unknown", Assurance::Missing),
                );
            }
            return facts;
        }

        facts.extend(self.unusable_scan());
        if facts.is_empty() {
            facts.push(Fact::new(Topic::Scanned, "unknown: no scan is attached", "not scanned", Assurance::Missing));
        } else if has_scans && !self.unscanned.is_empty() {
            let text = format!("unknown for {}", self.unscanned.join(", "));
            facts.push(Fact::new(Topic::Scanned, text.clone(), text, Assurance::Missing));
        }
        facts
    }

    /// Says that the last scan does not count, if that is so. The findings may then be out of date.
    pub(crate) fn unusable_scan(&self) -> Option<Fact> {
        let current = self.valid(AttachmentRole::Scan).filter(|scan| scan.is_current);
        let usable = Vec::from_iter(current.filter_map(|scan| Some(scan_fact(scan, scan.findings?))));
        let scan = self.newer_unusable_scan(&usable)?;
        let reason = scan.objection.as_deref().unwrap_or("it has no result that can be read");
        let text = format!("unknown: the last scan does not count, because {reason}");
        Some(Fact::new(Topic::Scanned, text, "last scan unusable", Assurance::Missing))
    }

    /// Finds a scan that does not count, and that is newer than the scans in `usable`. A verified scan is only compared
    /// with verified scans.
    fn newer_unusable_scan(&self, usable: &[Fact]) -> Option<&Attachment> {
        let is_unusable = |attachment: &&Attachment| {
            attachment.role == AttachmentRole::Scan && (attachment.findings.is_none() || attachment.objection.is_some())
        };
        let is_newer = |scan: &&Attachment| {
            let mut compared =
                usable.iter().filter(|fact| scan.signers.is_empty() || fact.assurance == Assurance::Verified);
            compared.all(|fact| fact.time.as_ref() < Some(&scan.time))
        };
        self.attachments.iter().filter(is_unusable).find(is_newer)
    }

    /// How many packages the current reports list.
    fn listed(&self) -> Vec<Fact> {
        let mut facts = Vec::new();
        // A scan can list all packages, too. It is shown if there is no SBOM, or if it is verified and no SBOM is.
        let is_needed = |scan: &&Attachment| {
            self.valid(AttachmentRole::Sbom).all(|sbom| sbom.signers.is_empty() && !scan.signers.is_empty())
        };
        let lists = self.valid(AttachmentRole::Scan).filter(is_needed).chain(self.valid(AttachmentRole::Sbom));
        for report in lists.filter(|report| report.is_current) {
            let Some(count) = report.packages else { continue };
            let at_least = if report.is_partial { "at least " } else { "" };
            let noun = if count == 1 { "package" } else { "packages" };
            let text = format!("{at_least}{count} {noun}{} ({})", report.suffix(), report.origin());
            facts.push(Fact::new(Topic::Sbom, text, "", report.assurance()));
        }
        if let Some(reason) = &self.packages_gap {
            let text = if facts.is_empty() { "unknown" } else { "there may be more" };
            facts.push(Fact::new(Topic::Sbom, format!("{text}: {reason}"), "", Assurance::Missing));
        } else if facts.is_empty() {
            facts.push(self.nothing_found(Topic::Sbom, "none", "", ""));
        }
        facts
    }
}

/// The brief form of a signature, as in `linux/arm64 signed by release`.
fn brief_signature(signature: &Attachment) -> String {
    let signers = signature.signers.join(" and ");
    let signed = if signers.is_empty() { "signed".to_owned() } else { format!("signed by {signers}") };
    if signature.about.is_empty() { signed } else { format!("{} {signed}", signature.about) }
}

/// Describes a build, as in `from commit COMMIT of SOURCE by WORKFLOW`.
fn describe_build(build: &Build) -> String {
    let Build { source, commit, workflow } = build;
    let commit = if commit.is_empty() { "an unstated commit".to_owned() } else { format!("commit {commit}") };
    let of_source = if source.is_empty() { String::new() } else { format!(" of {source}") };
    let by_workflow = if workflow.is_empty() { String::new() } else { format!(" by {workflow}") };
    format!("from {commit}{of_source}{by_workflow}")
}

/// The brief form of a build, as in `commit 0123abc by release.yml`.
fn brief_build(build: &Build) -> String {
    let Build { commit, workflow, .. } = build;
    let path = workflow.split('@').next().unwrap_or_default();
    let file = path.rsplit('/').next().unwrap_or_default();
    let is_yaml = file.ends_with(".yml") || file.ends_with(".yaml");
    let by_file = if is_yaml { format!(" by {file}") } else { String::new() };
    format!("commit {commit:.COMMIT_DIGITS$}{by_file}")
}

/// Describes one current scan. `counts` are its findings.
fn scan_fact(scan: &Attachment, counts: SeverityCounts) -> Fact {
    let severities = Vec::from_iter(counts.each().map(|(severity, count)| format!("{count} {severity}")));
    let result = if !scan.is_partial {
        counts.to_string()
    } else if severities.is_empty() {
        "no readable findings".to_owned()
    } else {
        format!("at least {counts}")
    };
    let brief = if severities.len() > BRIEF_SEVERITIES {
        format!("{} and more", severities[..BRIEF_SEVERITIES].join(", "))
    } else {
        result.clone()
    };

    let suffix = scan.suffix();
    let mut remarks = vec![scan.origin()];
    match &scan.database {
        Some(time) => remarks.push(format!("database of {time:.10}")),
        None if severities.is_empty() => remarks.push("undated database".to_owned()),
        None => {}
    }
    if scan.suppressed > 0 {
        remarks.push(format!("{} suppressed", scan.suppressed));
    }
    let text = format!("{result}{suffix} ({})", remarks.join(", "));
    let fact = Fact::new(Topic::Scanned, text, format!("{brief}{suffix}"), scan.assurance()).at(&scan.time);
    Fact { is_alarming: counts.critical + counts.high > 0, is_undated: scan.is_undated, ..fact }
}
