//! Test cases for policies. Each is a directory with policies, the contents of the registry, a request, and the
//! expected response.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use flotilla_raft::{DocumentKind, RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};
use serde_json::{Value, json};

use super::decide::scans::ImageScans;
use super::decide::{Facts, Known};
use super::webhooks::{Grounds, Reply, Webhook, answer};
use crate::documents::demand::{APPROVAL, Demand, statement_type};
use crate::documents::images::ImageRules;
use crate::documents::parse_all;
use crate::documents::policy::Policy;
use crate::trust::scanning::findings::DatedFinding;
use crate::trust::scanning::stored::ScanTarget;
use crate::trust::scanning::summary::{ScanHead, ScanOutcome, ScanResult, ScanSummary};
use crate::trust::signatures::{Proof, Statement};
use crate::values::{duration, syntax, text};

/// The files of a test case.
const POLICY: &str = "policy.yaml";
const STATE: &str = "state.txt";
const REQUEST: &str = "request.json";
pub(crate) const RESPONSE: &str = "response.json";

/// A test case.
#[derive(Debug)]
pub(crate) struct Case {
    policies: Vec<Policy>,
    state: Written,
    request: Vec<u8>,
    /// The expected response; `None` if the file does not exist yet.
    pub(crate) expected: Option<Value>,
}

impl Case {
    /// Reads a test case from a directory.
    ///
    /// # Errors
    /// A file is missing or invalid. The message contains the line.
    pub(crate) fn load(folder: &Path) -> anyhow::Result<Self> {
        let text = |name: &str| text::read(&folder.join(name));
        let policies = text(POLICY)?;
        let policies = parse_all(&policies).context(POLICY)?;
        if let Some(other) = policies.iter().find(|document| document.name.kind() != DocumentKind::Policy) {
            bail!("{POLICY}: {} is not a policy; settings belong in {STATE}, and so do signatures", other.name);
        }
        let policies = policies.iter().map(|document| Policy::parse(&document.text, 0));
        let policies: Vec<_> = policies.collect::<Result<_, _>>().context(POLICY)?;
        let state = Written::parse(&text(STATE)?).context(STATE)?;
        let has_end = policies.iter().flat_map(Policy::exceptions).any(|(_, exception)| exception.until_ms.is_some());
        ensure!(
            !has_end || state.now_ms > 0,
            "{STATE}: an exception has `until`, so add a line such as `now 2027-01-31T00:00:00Z`"
        );
        let request = text(REQUEST)?.into_bytes();
        let expected = match folder.join(RESPONSE).exists() {
            true => Some(syntax::json(&text(RESPONSE)?).map_err(anyhow::Error::msg).context(RESPONSE)?),
            false => None,
        };
        // A case may be about a request that is not JSON.
        if expected.as_ref().is_some_and(|expected: &Value| expected["validate"]["http_status"].is_null()) {
            syntax::json::<Value>(&text(REQUEST)?).map_err(anyhow::Error::msg).context(REQUEST)?;
        }
        Ok(Self { policies, state, request, expected })
    }

    /// The responses of both webhooks. Patches are plain JSON here, and not in base64.
    pub(crate) fn play(&self) -> anyhow::Result<Value> {
        Ok(json!({
            "mutate": self.answer(Webhook::Mutate, &self.request)?,
            "validate": self.answer(Webhook::Validate, &self.request)?,
        }))
    }

    fn answer(&self, webhook: Webhook, body: &[u8]) -> anyhow::Result<Value> {
        let grounds = Grounds {
            awaits_restore: false,
            facts: &self.state,
            policies: &self.policies,
            now_ms: self.state.now_ms,
            is_stale: false,
            refusal: None,
        };
        let answer = match answer(webhook, super::caller::Caller::ApiServer, &grounds, body)? {
            Reply::BadRequest(reason) => return Ok(json!({ "http_status": 400, "reason": reason })),
            Reply::Review(answer) => answer,
        };
        let mut shown = answer.review();
        if let Some(patch) = &answer.response.patch {
            shown["response"]["patch"] = serde_json::from_slice(patch)?;
        }
        Ok(shown)
    }
}

/// The contents of a registry, read from a file.
#[derive(Debug, Default)]
struct Written {
    revision: u64,
    now_ms: u64,
    rules: ImageRules,
    tags: BTreeMap<(RepositoryName, Tag), Digest>,
    manifests: BTreeMap<(RepositoryName, Digest), u64>,
    pairs: BTreeSet<(RepositoryName, Tag, Digest)>,
    statements: Vec<Statement>,
    /// The findings of the first scan of each manifest.
    scans: BTreeMap<Digest, Vec<DatedFinding>>,
}

impl Written {
    /// Reads lines of the form `revision N` · `now TIME` · `settings JSON` · `manifest REPOSITORY DIGEST [AGE]` · `tag
    /// REPOSITORY TAG DIGEST` · `was REPOSITORY TAG DIGEST` · `signed DIGEST SIGNER` · `attested DIGEST SIGNER TYPE
    /// [AGE]` · `scanned DIGEST` · `finding DIGEST ID SEVERITY [FIX]`. `#` begins a comment.
    fn parse(text: &str) -> anyhow::Result<Self> {
        let mut written = Self { revision: 1, ..Self::default() };
        for (number, line) in text.lines().enumerate() {
            let line = line.trim();
            if !line.is_empty() && !line.starts_with('#') {
                written.read(line).with_context(|| format!("line {}", number + 1))?;
            }
        }
        Ok(written)
    }

    fn read(&mut self, line: &str) -> anyhow::Result<()> {
        let (word, rest) = line.split_once(char::is_whitespace).with_context(|| format!("{line:?} is incomplete"))?;
        let words: Vec<&str> = rest.split_whitespace().collect();
        match (word, words.as_slice()) {
            ("revision", [revision]) => self.revision = revision.parse()?,
            ("now", [time]) => {
                let time = duration::since_epoch(time).map_err(anyhow::Error::msg)?;
                self.now_ms = u64::try_from(time.as_millis())?;
            }
            ("settings", [_, ..]) => self.rules = ImageRules::parse(rest).map_err(anyhow::Error::msg)?,
            ("manifest", [repository, digest, age @ ..]) => {
                self.manifests.insert((repository.parse()?, digest.parse()?), self.before(age)?);
            }
            ("signed", [digest, signer]) => self.read(&format!("attested {digest} {signer} {APPROVAL}"))?,
            ("attested", [digest, signer, kind, age @ ..]) => self.statements.push(Statement {
                signers: vec![(*signer).to_owned()],
                subjects: vec![digest.parse()?],
                kind: statement_type(kind).map_err(anyhow::Error::msg)?,
                time_ms: Some(self.before(age)?),
                ..Statement::default()
            }),
            ("tag", [repository, tag, digest]) => {
                let repository = repository.parse::<RepositoryName>()?;
                let tag = tag.parse::<Tag>()?;
                let digest = digest.parse()?;
                self.pairs.insert((repository.clone(), tag.clone(), digest));
                self.tags.insert((repository, tag), digest);
            }
            ("scanned", [digest]) => _ = self.scans.entry(digest.parse()?).or_default(),
            ("finding", [digest, id, severity, fix @ ..]) => {
                let severity = serde_json::from_value(json!(severity))?;
                let finding = DatedFinding {
                    severity,
                    id: (*id).to_owned(),
                    package: "example".to_owned(),
                    version: "1".to_owned(),
                    fixed: fix.join(" "),
                    ..DatedFinding::default()
                };
                self.scans.entry(digest.parse()?).or_default().push(finding);
            }
            ("was", [repository, tag, digest]) => {
                self.pairs.insert((repository.parse()?, tag.parse()?, digest.parse()?));
            }
            _ => bail!("{line:?} has an unknown format"),
        }
        Ok(())
    }

    /// The time for the age at the end of a line, if there is one, in milliseconds since the Unix epoch.
    fn before(&self, age: &[&str]) -> anyhow::Result<u64> {
        ensure!(age.len() <= 1, "nothing may follow the age");
        let age = age.first().map_or(Ok(Default::default()), |age| duration::parse(age)).map_err(anyhow::Error::msg)?;
        Ok(self.now_ms.saturating_sub(u64::try_from(age.as_millis())?))
    }
}

impl Facts for Written {
    fn revision(&self) -> u64 {
        self.revision
    }

    fn rules(&self) -> &ImageRules {
        &self.rules
    }

    fn tag(&self, repository: &RepositoryName, tag: &Tag) -> Result<Option<Digest>, StorageError> {
        Ok(self.tags.get(&(repository.clone(), tag.clone())).copied())
    }

    fn manifest(&self, repository: &RepositoryName, digest: &Digest) -> Result<Option<u64>, StorageError> {
        Ok(self.manifests.get(&(repository.clone(), *digest)).copied())
    }

    fn tag_was(&self, repository: &RepositoryName, tag: &Tag, digest: &Digest) -> Result<bool, StorageError> {
        Ok(self.pairs.contains(&(repository.clone(), tag.clone(), *digest)))
    }

    fn scans(&self, image: &Known) -> Result<ImageScans, StorageError> {
        let Some(digest) = image.digest else { return Ok(ImageScans::Unreachable("its digest is unknown".to_owned())) };
        let now_ms = self.now_ms;
        let scan = ScanHead::first(ScanOutcome::Complete, now_ms, now_ms);
        let summary = |findings: &Vec<DatedFinding>| {
            Arc::new(ScanSummary {
                scan,
                reason: String::new(),
                blames_image: false,
                findings: findings.clone(),
                report: None,
                dated_by: [].into(),
            })
        };
        let result = ScanResult::of(Vec::from_iter(self.scans.get(&digest).map(summary)));
        Ok(ImageScans::Platforms(vec![(ScanTarget { digest, platform: None }, result)]))
    }

    fn proof(&self, image: &Known, demand: &Demand, now_ms: u64) -> Result<Proof, StorageError> {
        let counts =
            |statement: &Statement| image.digest.is_some_and(|digest| statement.check(&digest, demand, now_ms).is_ok());
        Ok(if self.statements.iter().any(counts) { Proof::Found } else { Proof::Missing(None) })
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use json_patch::Patch;
    use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
    use k8s_openapi::api::batch::v1::{CronJob, Job};
    use k8s_openapi::api::core::v1::{Pod, PodTemplate, ReplicationController};
    use serde::de::DeserializeOwned;

    use super::*;

    fn folders() -> Vec<PathBuf> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/admission");
        let mut folders: Vec<_> = root.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
        folders.sort();
        folders
    }

    /// `UPDATE_ADMISSION=1` writes the responses again. Review the diff before you commit it.
    #[test]
    fn the_written_cases_are_answered_as_they_say() {
        let folders = folders();
        assert!(folders.len() >= 60, "{} cases", folders.len());
        let mut differing = Vec::new();
        for folder in folders {
            let case = Case::load(&folder).unwrap_or_else(|error| panic!("{}: {error:#}", folder.display()));
            let answer = case.play().unwrap();
            if std::env::var_os("UPDATE_ADMISSION").is_some() {
                std::fs::write(folder.join(RESPONSE), serde_json::to_string_pretty(&answer).unwrap() + "\n").unwrap();
            } else if case.expected.as_ref() != Some(&answer) {
                differing.push(format!("{}: {answer:#}", folder.display()));
            }
        }
        assert!(differing.is_empty(), "{}", differing.join("\n"));
    }

    /// Like the API server, sends the patched object again. It must be a valid object of its kind.
    #[test]
    fn a_patch_leads_to_a_valid_object_that_is_patched_no_more() {
        let mut patched = 0;
        for folder in folders() {
            let case = Case::load(&folder).unwrap();
            let Ok(mut review) = serde_json::from_slice::<Value>(&case.request) else { continue };
            let answer = case.answer(Webhook::Mutate, &case.request).unwrap();
            let Ok(patch) = serde_json::from_value::<Patch>(answer["response"]["patch"].clone()) else { continue };
            patched += 1;
            json_patch::patch(&mut review["request"]["object"], &patch).unwrap();
            check_kind(&review["request"]["object"]);
            let again = case.answer(Webhook::Mutate, review.to_string().as_bytes()).unwrap();
            assert_eq!(again["response"]["patch"], Value::Null, "{}", folder.display());
            assert_eq!(again["response"]["allowed"], true);
        }
        assert!(patched >= 8, "{patched} patched");
    }

    fn check_kind(object: &Value) {
        fn is<T: DeserializeOwned>(object: &Value) {
            serde_json::from_value::<T>(object.clone()).unwrap_or_else(|error| panic!("{error}: {object}"));
        }
        match object["kind"].as_str() {
            Some("Pod") => is::<Pod>(object),
            Some("PodTemplate") => is::<PodTemplate>(object),
            Some("ReplicationController") => is::<ReplicationController>(object),
            Some("Deployment") => is::<Deployment>(object),
            Some("ReplicaSet") => is::<ReplicaSet>(object),
            Some("StatefulSet") => is::<StatefulSet>(object),
            Some("DaemonSet") => is::<DaemonSet>(object),
            Some("Job") => is::<Job>(object),
            Some("CronJob") => is::<CronJob>(object),
            // The only custom resource.
            kind => assert_eq!(kind, Some("Rollout")),
        }
    }

    #[test]
    fn the_objects_of_the_cases_are_those_of_kubernetes() {
        for folder in folders().iter().filter(|folder| !folder.to_string_lossy().contains("junk")) {
            let request: Value = serde_json::from_slice(&std::fs::read(folder.join(REQUEST)).unwrap()).unwrap();
            for object in ["object", "oldObject"].map(|name| &request["request"][name]) {
                if ["PodExecOptions", "ConfigMap"].iter().all(|kind| object["kind"] != *kind) && !object.is_null() {
                    check_kind(object);
                }
            }
        }
    }

    #[test]
    fn a_state_that_is_not_understood_is_refused_with_its_line() {
        for odd in ["revision x", "tag a b", "mainfest a b", "now soon", "settings []", "manifest a sha256:0 1d", "x"] {
            let refused = format!("{:#}", Written::parse(&format!("# fine\n\n{odd}\n")).unwrap_err());
            assert!(refused.starts_with("line 3"), "{odd}: {refused}");
        }
    }
}
