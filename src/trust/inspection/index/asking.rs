//! Puts a question to each candidate, and collects the answer.

use flotilla_storage::StorageError;
use roaring::RoaringBitmap;

use super::answer::{AnswerPage, CommitMatch, ExposedImage, Exposure, GapKind, OmittedImages, ReportMatch};
use super::bases::{BaseMatch, WantedBases};
use super::candidates::Candidate;
use super::image::{ImageKey, IndexedImage, IndexedReport, Origin};
use super::question::{CommitQuestion, Question};
use super::searcher::{Coverage, Gap, Searcher, Seen};
use crate::registry::image::{Artifact, ShortDigest};
use crate::trust::inspection::attached_file::ReportList;
use crate::trust::inspection::platform_name;
use crate::values::timestamp::rfc3339;

/// The most matches and the most tags of one image.
const MATCHES_MAX: usize = 20;
const TAGS_MAX: usize = 20;

/// A page ends early once its images have this many matches.
const PAGE_MATCHES_MAX: usize = 20_000;

/// The verdicts on all candidates. Each list is in their order.
pub(crate) struct Judgement<'a> {
    /// The answer, with all images omitted.
    pub(crate) counts: Exposure,
    pub(crate) affected: Vec<&'a Candidate>,
    pub(crate) unknown: Vec<&'a Candidate>,
    unverified: Vec<&'a Candidate>,
    matcher: Matcher<'a>,
}

/// A question, prepared for comparing many images with it.
enum Matcher<'a> {
    Rows(WantedRows),
    Commit(&'a CommitQuestion),
    Layer(&'a ShortDigest),
    Base(WantedBases<'a>),
}

/// The numbers of the findings and of the packages that answer a question, and the lists that an image needs for an answer.
struct WantedRows {
    findings: RoaringBitmap,
    packages: RoaringBitmap,
    lists: Vec<ReportList>,
    /// Whether the question is about more than one vulnerability.
    has_several_ids: bool,
}

/// What a question has found in one image.
#[derive(Default)]
struct Verdict<'a> {
    evidence: Option<Evidence<'a>>,
    coverage: Coverage<'a>,
}

/// Why an image is affected.
enum Evidence<'a> {
    Reports(&'a IndexedImage, Vec<&'a IndexedReport>),
    Commit(CommitMatch),
    Layer,
    Base(BaseMatch<'a>),
}

impl Verdict<'_> {
    fn unknown(gap: Option<Gap>) -> Self {
        Self { evidence: None, coverage: Coverage { gap, best: Vec::new() } }
    }
}

impl<'a> Searcher<'a> {
    /// Judges all candidates, and lists those on the `page`.
    pub(crate) fn ask(&self, question: &'a Question, page: AnswerPage) -> Result<Exposure, StorageError> {
        let judged = self.judge_all(question)?;
        let explain_page = |candidates: &[&'a Candidate], skipped: usize, limit: usize| {
            let mut images = Vec::new();
            let mut matches = 0;
            for candidate in candidates.iter().skip(skipped).take(limit) {
                let image = self.explain(&judged, candidate)?;
                matches += image.matches.len();
                images.push(image);
                if matches >= PAGE_MATCHES_MAX && !matches!(page, AnswerPage::Everything) {
                    break;
                }
            }
            Ok::<_, StorageError>(images)
        };
        let mut listed = Exposure::default();
        match page {
            AnswerPage::Affected { skipped, limit } => {
                listed.affected = explain_page(&judged.affected, skipped, limit)?
            }
            AnswerPage::Unknown { skipped, limit } => listed.unknown = explain_page(&judged.unknown, skipped, limit)?,
            AnswerPage::Everything => {
                listed.affected = explain_page(&judged.affected, 0, usize::MAX)?;
                listed.unknown = explain_page(&judged.unknown, 0, usize::MAX)?;
                listed.unverified = explain_page(&judged.unverified, 0, usize::MAX)?;
            }
        }
        let Exposure { affected, unknown, unverified, .. } = listed;
        let mut answer = judged.counts;
        answer.omitted.affected -= affected.len() as u64;
        answer.omitted.unknown -= unknown.len() as u64;
        answer.omitted.unverified -= unverified.len() as u64;
        Ok(Exposure { affected, unknown, unverified, ..answer })
    }

    /// Judges all candidates, without describing any.
    pub(crate) fn judge_all(&self, question: &'a Question) -> Result<Judgement<'a>, StorageError> {
        let matcher = self.matcher(question)?;
        let mut counts = Exposure { warnings: self.warnings().to_vec(), ..Exposure::default() };
        if matches!(&matcher, Matcher::Base(bases) if !bases.is_known()) {
            counts.warnings.push("no image that you may pull has or had this name".to_owned());
        }
        let mut oldest_ms = None::<u64>;
        let mut affected = Vec::new();
        let mut unknown = Vec::new();
        let mut unverified = Vec::new();
        for candidate in self.candidates() {
            let Some(verdict) = self.judge(candidate, &matcher)? else { continue };
            counts.total += 1;
            let Coverage { gap, best } = &verdict.coverage;
            if verdict.evidence.is_some() {
                affected.push(candidate);
            } else if let Some(gap) = gap {
                counts.gaps.add(gap.kind);
                unknown.push(candidate);
            } else {
                let dated = || best.iter().filter(|report| !report.is_undated);
                oldest_ms = dated().map(|report| report.knowledge_ms()).chain(oldest_ms).min();
                counts.unknown_databases += u64::from(dated().any(|report| report.database_ms.is_none()));
                counts.undated += u64::from(best.iter().any(|report| report.is_undated));
                if !best.iter().all(|report| report.is_verified()) {
                    unverified.push(candidate);
                }
            }
        }
        let running = affected.iter().filter(|candidate| candidate.runs()).count() as u64;
        counts.running = self.candidates.tells_running.then_some(running);
        counts.is_only_tagged = self.candidates.is_only_tagged;
        counts.oldest_report = oldest_ms.map(rfc3339);
        counts.omitted = OmittedImages {
            affected: affected.len() as u64,
            unknown: unknown.len() as u64,
            unverified: unverified.len() as u64,
        };
        Ok(Judgement { counts, affected, unknown, unverified, matcher })
    }

    /// The names, tags and users of a candidate.
    pub(crate) fn describe(&self, candidate: &Candidate) -> Result<ExposedImage, StorageError> {
        let tags = candidate.tags();
        let mut repository = None;
        if let Some(ImageKey { repository: Some(name), digest }) = &candidate.key
            && (!tags.is_empty()
                || (self.view.sees(name) && self.examiner.registry().manifest(name, digest)?.is_some()))
        {
            repository = Some(name.to_string());
        }
        let image = match (&candidate.used, &repository, tags.first()) {
            (Some(used), ..) => used.name.clone(),
            (None, Some(repository), Some(tag)) => format!("{repository}:{tag}"),
            _ => String::new(),
        };
        Ok(ExposedImage {
            image,
            digest: candidate.digest(),
            repository,
            tags: tags.iter().take(TAGS_MAX).map(ToString::to_string).collect(),
            other_tags: tags.len().saturating_sub(TAGS_MAX) as u64,
            pods: candidate.used.as_ref().map_or(0, |used| used.pods),
            used_by: candidate.used.as_ref().map(|used| used.used_by.clone()).unwrap_or_default(),
            matches: Vec::new(),
            commit: None,
            base: None,
            gap: None,
        })
    }

    fn matcher(&self, question: &'a Question) -> Result<Matcher<'a>, StorageError> {
        let mut lists = Vec::new();
        match question {
            Question::Commit(commit) => return Ok(Matcher::Commit(commit)),
            Question::Layer(digest) => return Ok(Matcher::Layer(digest)),
            Question::Base(name) => return Ok(Matcher::Base(self.wanted_bases(name)?)),
            Question::Vulnerability(_) | Question::Severity(_) => lists.push(ReportList::Findings),
            Question::Package(_) => lists.push(ReportList::Packages),
            Question::Either(_) => lists.extend([ReportList::Findings, ReportList::Packages]),
        }
        Ok(Matcher::Rows(WantedRows {
            findings: self.contents.rows.findings_where(|row| question.is_vulnerability(row), &RoaringBitmap::new()),
            packages: self.wanted_packages(question),
            lists,
            has_several_ids: matches!(question, Question::Severity(_)),
        }))
    }

    /// `None` if the question does not apply, as one about packages to a chart.
    fn judge(&self, candidate: &'a Candidate, matcher: &Matcher<'a>) -> Result<Option<Verdict<'a>>, StorageError> {
        let seen = self.see(candidate)?;
        let verdict = match (matcher, &seen, &candidate.key) {
            (Matcher::Commit(commit), ..) => self.judge_commit(candidate, &seen, commit)?,
            (Matcher::Rows(wanted), Ok(seen), _) => {
                return Ok((candidate.runs() || !seen.needs_no_reports()).then(|| self.judge_reports(seen, wanted)));
            }
            (_, Ok(seen), Some(key)) if self.is_withheld(key, seen.image)? => {
                Verdict::unknown(Some(Gap::new(GapKind::Incomplete, "it is blocked")))
            }
            (Matcher::Layer(digest), Ok(seen), _) => {
                let mut layers = seen.parts().flat_map(|part| part.layers.iter().chain(&part.uncompressed_layers));
                let evidence = layers.any(|layer| digest.begins_key(*layer)).then_some(Evidence::Layer);
                Verdict { evidence, ..Verdict::unknown(layers_gap(seen)) }
            }
            (Matcher::Base(bases), Ok(seen), _) => {
                let evidence = bases.find(seen).map(Evidence::Base);
                let gap = if evidence.is_some() { None } else { layers_gap(seen).or_else(|| bases.gap(seen)) };
                Verdict { evidence, ..Verdict::unknown(gap) }
            }
            (_, Err(gap), _) => Verdict::unknown(Some(gap.clone())),
        };
        let is_image = candidate.runs() || seen.ok().is_none_or(|seen| seen.image.artifact == Artifact::Image);
        Ok((is_image || verdict.evidence.is_some()).then_some(verdict))
    }

    fn judge_reports(&self, seen: &Seen<'a>, wanted: &WantedRows) -> Verdict<'a> {
        let has_match = |report: &&IndexedReport| {
            !report.findings.rows.is_disjoint(&wanted.findings) || !report.packages.rows.is_disjoint(&wanted.packages)
        };
        let reports = Vec::from_iter(seen.reports.iter().copied().filter(has_match));
        let mut verdict = Verdict::default();
        if !reports.is_empty() {
            verdict.evidence = Some(Evidence::Reports(seen.image, reports));
        }
        for list in &wanted.lists {
            let Coverage { gap, best } = self.coverage(seen, *list);
            verdict.coverage.gap = verdict.coverage.gap.or(gap);
            verdict.coverage.best.extend(best);
        }
        verdict
    }

    fn judge_commit(
        &self,
        candidate: &Candidate,
        seen: &Result<Seen<'a>, Gap>,
        wanted: &CommitQuestion,
    ) -> Result<Verdict<'a>, StorageError> {
        let mut commits = Vec::new();
        if let (Ok(seen), Some(key)) = (seen, &candidate.key) {
            for commit in &seen.image.commits {
                if self.may_read(&commit.origin, key, seen.image)? {
                    commits.push(commit);
                }
            }
        }
        let stated =
            commits.iter().filter(|commit| wanted.matches(&commit.id)).min_by_key(|commit| !commit.is_verified);
        let stated = stated.map(|commit| CommitMatch {
            text: commit.id.clone(),
            source: if matches!(commit.origin, Origin::Label) { "label" } else { "provenance" }.to_owned(),
            is_verified: commit.is_verified,
        });
        let running_tag = candidate.used.as_ref().and_then(|used| used.name.split('@').next()?.rsplit_once(':'));
        let mut tags = candidate.tags().iter().map(|tag| tag.as_str()).chain(running_tag.map(|(_, tag)| tag));
        let tagged = tags.find(|tag| wanted.is_in_tag(tag));
        let tagged =
            tagged.map(|tag| CommitMatch { text: tag.to_owned(), source: "tag".to_owned(), is_verified: false });
        if let Some(found) = stated.or(tagged) {
            return Ok(Verdict { evidence: Some(Evidence::Commit(found)), coverage: Coverage::default() });
        }
        Ok(Verdict::unknown(match seen {
            Err(gap) => Some(gap.clone()),
            Ok(seen) if seen.is_stale => Some(Gap::not_indexed()),
            Ok(_) if commits.is_empty() => Some(Gap::new(GapKind::NoReport, "no label or provenance names its commit")),
            Ok(seen) => seen.image.unread_reports.as_ref().map(|reason| Gap::new(GapKind::Incomplete, reason)),
        }))
    }

    /// Describes a candidate with what was found in it. It is judged again, because the verdicts on all would take much memory.
    pub(crate) fn explain(
        &self,
        Judgement { matcher, .. }: &Judgement<'a>,
        candidate: &'a Candidate,
    ) -> Result<ExposedImage, StorageError> {
        let verdict = self.judge(candidate, matcher)?.unwrap_or_default();
        let mut image = self.describe(candidate)?;
        image.gap = verdict.coverage.gap.map(|gap| gap.reason);
        match (verdict.evidence, matcher) {
            (Some(Evidence::Reports(indexed, reports)), Matcher::Rows(wanted)) => {
                image.matches = self.matches(indexed, &reports, wanted);
            }
            (Some(Evidence::Commit(commit)), _) => image.commit = Some(commit),
            (Some(Evidence::Base(base)), _) => image.base = Some(self.describe_base(&base)?),
            _ => {}
        }
        Ok(image)
    }

    /// The first matches in some reports: the verified ones, and then the worst.
    fn matches(&self, image: &IndexedImage, reports: &[&IndexedReport], wanted: &WantedRows) -> Vec<ReportMatch> {
        let rows = &self.contents.rows;
        let mut found = Vec::new();
        for report in reports {
            for number in &report.findings.rows & &wanted.findings {
                let (vulnerability, package) = rows.finding(number);
                found.push((*report, Some(vulnerability), package));
            }
            found.extend((&report.packages.rows & &wanted.packages).iter().map(|it| (*report, None, rows.package(it))));
        }
        found.sort_by_key(|(report, vulnerability, package)| {
            (!report.is_verified(), vulnerability.map(|it| (it.severity, &it.id)), &package.name)
        });

        let mut matches = Vec::<ReportMatch>::new();
        for (report, vulnerability, package) in found {
            let id = vulnerability.map_or("", |vulnerability| &vulnerability.id);
            let severity = vulnerability.map(|vulnerability| vulnerability.severity);
            // A package is listed again if another tool rates it worse. Worse severities sort first.
            let listed = matches.iter_mut().find(|listed| {
                (listed.id == id || !wanted.has_several_ids)
                    && (listed.package.as_str(), listed.version.as_str()) == (&package.name, &package.version)
                    && listed.severity <= severity
            });
            let platforms =
                report.platforms.iter().filter_map(|at| platform_name(image.platforms[*at].platform.as_ref()));
            if let Some(listed) = listed {
                listed.platforms.extend(platforms);
            } else if matches.len() < MATCHES_MAX {
                matches.push(ReportMatch {
                    id: id.to_owned(),
                    package: package.name.to_string(),
                    version: package.version.to_string(),
                    platforms: platforms.collect(),
                    severity,
                    fixed: vulnerability.map_or("", |vulnerability| &vulnerability.fixed).to_owned(),
                    time: rfc3339(report.time_ms),
                    is_undated: report.is_undated,
                    signers: report.signers.clone(),
                });
            } else if reports.len() == 1 {
                break;
            }
        }
        for found in &mut matches {
            found.platforms.sort();
            found.platforms.dedup();
            if found.platforms.len() == image.platforms.len() {
                found.platforms = Vec::new();
            }
        }
        matches
    }
}

/// Why an image may have other layers than the known ones.
fn layers_gap(seen: &Seen<'_>) -> Option<Gap> {
    if let Some(reason) = &seen.image.unread_manifests {
        return Some(Gap::new(GapKind::Incomplete, reason));
    }
    if seen.is_stale {
        return Some(Gap::not_indexed());
    }
    seen.parts().any(|part| !part.is_stored).then(|| Gap::new(GapKind::NoReport, "its manifest is not stored here"))
}
