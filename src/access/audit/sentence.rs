//! Says in one sentence what a record means. Sentences are never stored, so their words can change.

use std::collections::BTreeSet;

use flotilla_raft::actor::ANONYMOUS;

use super::filter::AuditFilter;
use super::operation::{AuditOperation, AuditVerb};
use super::record::AuditRecord;
use crate::values::escape;

/// The most names that a sentence lists after one verb.
const LISTED_MAX: usize = 5;

/// Stands for the side of a promotion that an owner may not see.
const ELSEWHERE: &str = "a repository outside your teams";

impl AuditRecord<'_> {
    /// Who did what, or tried to, as in `robot:ci promoted dev/app:v1 to prod/app:v1.` It is one line without control
    /// characters.
    pub(crate) fn to_sentence(&self) -> String {
        self.to_sentence_for(&AuditFilter::default())
    }

    /// As [`Self::to_sentence`], beginning its list of rights with those that a search was for.
    pub(crate) fn to_sentence_for(&self, wanted: &AuditFilter) -> String {
        if self.is_gap() {
            let records = if self.lost == 1 { "record" } else { "records" };
            return format!("The node {} could not write {} {records}.", quoted(&self.node), self.lost);
        }
        let who = quoted(&self.who);
        let operations = self.operations();
        let did = clauses(&operations, |wording| wording.past);
        let to_do = clauses(&operations, |wording| wording.infinitive);
        let mut sentence = match self.status {
            _ if !self.is_request() => who,
            ..=399 if self.is_dry_run() => format!("{who} made a dry run of a request to {to_do}"),
            ..=399 if self.may_be_dry_run() => format!("{who} {did}, or made a dry run of that"),
            ..=399 => format!("{who} {did}"),
            _ if self.has_unknown_outcome() && self.is_change() => {
                format!("{who} tried to {to_do}, with an unknown outcome")
            }
            401 | 429 if self.who == ANONYMOUS && self.is_login() => {
                let account = self.login.as_deref().map(|name| format!(" as {}", quoted(name))).unwrap_or_default();
                let is_all = operations.iter().all(|it| matches!(it.verb, AuditVerb::LogIn | AuditVerb::CheckLogin));
                let purpose = if is_all { String::new() } else { format!(" to {to_do}") };
                format!("{who} failed to log in{account}{purpose}")
            }
            401 if operations.iter().all(|it| it.verb == AuditVerb::CheckLogin) => format!("{who} was asked to log in"),
            401 if operations.iter().all(|it| it.verb == AuditVerb::LogIn) => format!("{who} failed to log in"),
            401 => format!("{who} was asked to log in to {to_do}"),
            403 => format!("{who} was not allowed to {to_do}"),
            _ if self.reason.is_some() => format!("{who} failed to {to_do}"),
            status => format!("{who} failed to {to_do}: {}", failure(status)),
        };
        if let Some(reason) = &self.reason {
            sentence.push_str(&format!(": {}", escape::line(reason.trim_end_matches('.'))));
        }
        sentence.push_str(&self.effects_text(&operations));
        sentence.push_str(&self.replacements_text());
        sentence.push_str(&self.rights_text(wanted));
        if self.dry_run && self.status >= 400 {
            sentence.push_str(" (a dry run)");
        }
        if self.omitted_operations > 0 {
            sentence.push_str(&format!(" (the record leaves out {} more)", self.omitted_operations));
        }
        sentence + "."
    }

    /// The effects that the `operations` do not imply, apart from rights.
    fn effects_text(&self, operations: &[AuditOperation]) -> String {
        let has_worked = self.is_request() && self.status < 400;
        let named = BTreeSet::from_iter(operations.iter().map(|operation| operation.name.as_str()));
        let is_implied =
            |effect: &AuditOperation| effect.verb == AuditVerb::AddManifest || named.contains(effect.name.as_str());
        let unsaid = self.effects.iter().filter(|effect| effect.right.is_none() && !(has_worked && is_implied(effect)));
        let did = clauses(&Vec::from_iter(unsaid.cloned()), |wording| wording.past);
        match (self.is_request(), did.is_empty()) {
            (true, true) => String::new(),
            (true, false) if has_worked => format!(", which {did}"),
            (true, false) => format!(", but in fact {did}"),
            (false, true) => " also changed rights".to_owned(),
            (false, false) if self.part > 0 => format!(" also {did}"),
            (false, false) => format!(" {did}"),
        }
    }

    /// Which images have lost a tag to another one.
    fn replacements_text(&self) -> String {
        let tags_set = self.effects.iter().filter(|effect| effect.verb == AuditVerb::SetTag).count();
        let replaced = self.effects.iter().filter_map(|effect| {
            let previous = short(effect.replaced()?);
            Some(if tags_set == 1 { previous } else { format!("{previous} in {}", quoted(&effect.name)) })
        });
        let mut listed = Vec::from_iter(replaced);
        if listed.len() > LISTED_MAX {
            let left_out = listed.split_off(LISTED_MAX);
            listed.push(format!("{} more", left_out.len()));
        }
        if listed.is_empty() { String::new() } else { format!(", replacing {}", joined(&listed, " and ")) }
    }

    /// The most important changes of rights.
    fn rights_text(&self, wanted: &AuditFilter) -> String {
        let mut rights = Vec::from_iter(self.rights());
        rights.sort_by_cached_key(|right| (!wanted.wants_right(right), right.rank()));
        let mut listed = Vec::from_iter(rights.iter().take(LISTED_MAX).map(ToString::to_string));
        match rights.len().saturating_sub(LISTED_MAX) {
            0 => {}
            1 => listed.push("1 more right changes".to_owned()),
            left_out => listed.push(format!("{left_out} more rights change")),
        }
        if listed.is_empty() { String::new() } else { format!(": {}", escape::line(&joined(&listed, ", and "))) }
    }

    /// Each of its effects, or else of its operations, on a line of its own. Empty unless there are so many that the sentence may
    /// only count some.
    pub(crate) fn details(&self) -> Vec<String> {
        let operations = self.operations();
        let effects = Vec::from_iter(self.effects.iter().filter(|effect| effect.verb != AuditVerb::AddManifest));
        let rights = effects.iter().filter(|effect| effect.right.is_some()).count();
        if rights.max(effects.len() - rights).max(operations.len()) <= LISTED_MAX {
            return Vec::new();
        }
        if effects.is_empty() {
            let has_worked = self.status < 400 && !self.is_dry_run();
            let asked = |operation| format!("asked to {}", clause(&[operation], |wording| wording.infinitive));
            return operations.iter().map(|it| if has_worked { it.to_clause() } else { asked(it) }).collect();
        }
        let line = |effect: &AuditOperation| match (&effect.right, effect.replaced()) {
            (Some(right), _) => escape::line(&right.to_string()).into_owned(),
            (None, Some(previous)) => format!("{}, replacing {}", effect.to_clause(), short(previous)),
            (None, None) => effect.to_clause(),
        };
        effects.into_iter().map(line).collect()
    }

    /// Why the request was allowed, in words; `None` if it was refused or needs no permission.
    pub(crate) fn permission(&self) -> Option<String> {
        if let Some(rule) = &self.rule {
            return Some(with_rule_numbers(&escape::line(rule)));
        }
        let reason = escape::line(self.allowed_by.as_deref()?);
        let words = match &*reason {
            "admins" => "the group admins",
            "operator" => "the cluster secret",
            "kubernetes" => "a role in Kubernetes",
            "owner" => "owning a team",
            rule if rule.starts_with("rules[") => return Some(format!("access {}", with_rule_numbers(rule))),
            other => other,
        };
        Some(words.to_owned())
    }
}

impl AuditOperation {
    /// What was done, as in `removed the node n3`.
    pub(crate) fn to_clause(&self) -> String {
        clause(&[self], |wording| wording.past)
    }

    /// The manifest that a tag had before it was moved to another one.
    fn replaced(&self) -> Option<&str> {
        let previous = self.previous.as_deref()?;
        if self.digest.as_deref()? == previous { None } else { Some(previous) }
    }
}

/// A text that names an access rule as people count: `rules[0]` becomes `rule 1`.
pub(crate) fn with_rule_numbers(text: &str) -> String {
    if let Some((before, rest)) = text.split_once("rules[")
        && let Some((index, after)) = rest.split_once(']')
        && let Ok(index) = index.parse::<u32>()
    {
        return format!("{before}rule {}{after}", u64::from(index) + 1);
    }
    text.to_owned()
}

fn failure(status: u16) -> &'static str {
    match status {
        404 => "it was not found",
        409 => "there was a conflict",
        410 => "it is no longer kept",
        412 => "a condition was not met",
        413 => "the request was too large",
        429 => "there were too many requests",
        499 => "the client disconnected",
        500.. => "the node could not answer",
        _ => "the request was invalid",
    }
}

/// One clause for all operations that only differ in their names, in the order in which they first appear.
fn clauses(operations: &[AuditOperation], form: fn(&VerbWording) -> &'static str) -> String {
    let mut groups: Vec<Vec<&AuditOperation>> = Vec::new();
    for operation in operations {
        let is_alike = |other: &AuditOperation| {
            other.verb == operation.verb
                && other.account == operation.account
                && other.to_revision == operation.to_revision
        };
        match groups.iter_mut().find(|group| is_alike(group[0])) {
            Some(group) => group.push(operation),
            None => groups.push(vec![operation]),
        }
    }
    let clauses = Vec::from_iter(groups.iter().map(|group| clause(group, form)));
    joined(&clauses, ", and ")
}

/// The clause for some operations, of which there is at least one.
fn clause(group: &[&AuditOperation], form: fn(&VerbWording) -> &'static str) -> String {
    let first = group[0];
    let wording = wording(first.verb);
    let mut names = Vec::from_iter(group.iter().take(LISTED_MAX).filter_map(|operation| name(operation)));
    if group.len() > LISTED_MAX {
        names.push(format!("{} more", group.len() - LISTED_MAX));
    }
    let object = match wording.object.split_once("{}") {
        None => wording.object.to_owned(),
        Some(_) if names.is_empty() => without_names(first.verb).to_owned(),
        Some((before, after)) => {
            let before = before.replace("(s)", if group.len() == 1 { "" } else { "s" });
            format!("{before}{}{after}", joined(&names, " and "))
        }
    };
    let mut clause = format!("{} {object}", form(&wording));
    if let Some(account) = &first.account {
        clause.push_str(&format!(" that {} had made", quoted(account)));
    }
    if let Some(revision) = first.to_revision {
        clause.push_str(&format!(" to revision {revision}"));
    }
    clause
}

/// Separates items by commas, and the last two by `last`.
fn joined(items: &[String], last: &str) -> String {
    match items {
        [] => String::new(),
        [only] => only.clone(),
        [others @ .., final_item] => format!("{}{last}{final_item}", others.join(", ")),
    }
}

/// What an operation was done to, with its source.
fn name(operation: &AuditOperation) -> Option<String> {
    let name = if operation.name.is_empty() { None } else { Some(short(&operation.name)) };
    let source = operation.source.as_deref().map(short);
    match (operation.verb, name, source) {
        (_, None, None) => None,
        (AuditVerb::Promote, None, Some(source)) => Some(format!("{source} to {ELSEWHERE}")),
        (AuditVerb::Promote, Some(target), None) => Some(format!("an image from {ELSEWHERE} to {target}")),
        (AuditVerb::Promote, Some(target), Some(source)) => Some(format!("{source} to {target}")),
        (_, Some(name), Some(source)) => Some(format!("{name} from {source}")),
        (_, name, _) => name,
    }
}

/// A name with only the first twelve digits of a digest at its end.
fn short(name: &str) -> String {
    match name.rsplit_once(':') {
        Some((start, digits)) if digits.len() >= 64 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()) => {
            quoted(&format!("{start}:{digits:.12}…"))
        }
        _ => quoted(name),
    }
}

/// Text that a client may have chosen. With quotes around several words, it cannot pass for a part of the sentence.
fn quoted(text: &str) -> String {
    let text = escape::line(text);
    if text.contains(|letter: char| !letter.is_ascii_graphic() && letter != '…') {
        return format!("\"{}\"", text.replace('"', "'"));
    }
    text.into_owned()
}

/// The words for a verb.
struct VerbWording {
    past: &'static str,
    infinitive: &'static str,
    /// `{}` stands for the names, and `(s)` for the ending of a plural.
    object: &'static str,
}

fn wording(verb: AuditVerb) -> VerbWording {
    let words = |past, infinitive, object| VerbWording { past, infinitive, object };
    match verb {
        AuditVerb::Push => words("pushed", "push", "{}"),
        AuditVerb::Promote => words("promoted", "promote", "{}"),
        AuditVerb::SetTag => words("set", "set", "the tag(s) {}"),
        AuditVerb::DeleteTag => words("deleted", "delete", "the tag(s) {}"),
        AuditVerb::ChangeTag => words("changed", "change", "the tag(s) {}"),
        AuditVerb::RollBackTag => words("rolled", "roll", "the tag(s) {} back"),
        AuditVerb::AddManifest => words("added", "add", "the manifest(s) {}"),
        AuditVerb::DeleteManifest => words("deleted", "delete", "the manifest(s) {}"),
        AuditVerb::DeleteBlob => words("deleted", "delete", "the blob(s) {}"),
        AuditVerb::DeleteRepository => words("deleted", "delete", "the repository {}"),
        AuditVerb::EraseRepository => words("erased", "erase", "the repository {}"),
        AuditVerb::RestoreRepository => words("restored", "restore", "the repository {}"),
        AuditVerb::Undo => words("undid", "undo", "changes to {}"),
        AuditVerb::UndoNothing => words("found", "find", "no changes to undo"),

        AuditVerb::Pull => words("pulled", "pull", "{}"),
        AuditVerb::LookUp => words("looked", "look", "up {}"),
        AuditVerb::DownloadBlob => words("downloaded", "download", "the blob {}"),
        AuditVerb::LookUpBlob => words("looked", "look", "up the blob {}"),
        AuditVerb::ListTags => words("listed", "list", "the tags of {}"),
        AuditVerb::ListReferrers => words("listed", "list", "the attachments of {}"),
        AuditVerb::ReadManifests => words("read", "read", "manifests of {}"),
        AuditVerb::Inspect => words("inspected", "inspect", "{}"),
        AuditVerb::BeginUpload => words("began", "begin", "an upload to {}"),
        AuditVerb::ContinueUpload => words("continued", "continue", "an upload to {}"),
        AuditVerb::CancelUpload => words("cancelled", "cancel", "an upload to {}"),
        AuditVerb::UploadBlob => words("added", "add", "a blob to {}"),
        AuditVerb::MountBlob => words("mounted", "mount", "the blob {}"),

        AuditVerb::CreateDocument => words("created", "create", "the document(s) {}"),
        AuditVerb::ChangeDocument => words("changed", "change", "the document(s) {}"),
        AuditVerb::DeleteDocument => words("deleted", "delete", "the document(s) {}"),
        AuditVerb::RollBackDocument => words("rolled", "roll", "the document(s) {} back"),
        AuditVerb::ApplyDocument => words("applied", "apply", "the document(s) {}"),
        AuditVerb::EndSecrets => words("revoked", "revoke", "passwords or tokens of {}"),
        AuditVerb::AddToken => words("gave", "give", "{} a new token"),
        AuditVerb::EndToken => words("revoked", "revoke", "an earlier token of {}"),
        AuditVerb::EndAllTokens => words("revoked", "revoke", "all earlier tokens of {}"),
        AuditVerb::SetPassword => words("changed", "change", "the password(s) of {}"),
        AuditVerb::ChangeRight => words("changed", "change", "rights in {}"),
        AuditVerb::ReadDocument => words("read", "read", "the document(s) {}"),
        AuditVerb::KeepDocuments => words("applied", "apply", "documents without changing any"),
        AuditVerb::PreviewDocuments => words("previewed", "preview", "the effect of documents"),

        AuditVerb::PreviewDeletion => words("previewed", "preview", "a deletion in {}"),
        AuditVerb::LogIn => words("logged", "log", "in"),
        AuditVerb::LogOut => words("logged", "log", "out"),
        AuditVerb::CheckLogin => words("checked", "check", "their login"),
        AuditVerb::GetAccessToken => words("got", "get", "an access token"),
        AuditVerb::CreatePersonalToken => words("created", "create", "a personal token"),
        AuditVerb::ChangePassword => words("changed", "change", "their password"),
        AuditVerb::Revoke => words("revoked", "revoke", "the tokens and sessions of {}"),
        AuditVerb::RevokeOwn => words("revoked", "revoke", "all of their own tokens and sessions"),
        AuditVerb::AddCacheNotes => words("added", "add", "notes about cached images"),
        AuditVerb::AddRevocations => words("added", "add", "a list of revocations"),

        AuditVerb::RemoveNode => words("removed", "remove", "the node {}"),
        AuditVerb::DrainNode => words("began", "begin", "to drain the node {}"),
        AuditVerb::UndrainNode => words("stopped", "stop", "draining the node {}"),
        AuditVerb::ReplaceNode => words("replaced", "replace", "the node {}"),
        AuditVerb::ConfirmMove => words("confirmed", "confirm", "that nodes have moved"),
        AuditVerb::ResetTime => words("reset", "reset", "the registry's time"),
        AuditVerb::CompleteUpgrade => words("completed", "complete", "the upgrade"),
        AuditVerb::Scrub => words("started", "start", "a scrub"),
        AuditVerb::CollectGarbage => words("ran", "run", "garbage collection"),
        AuditVerb::RunRetention => words("ran", "run", "the retention rules"),
        AuditVerb::TestHook => words("tested", "test", "the hook {}"),
        AuditVerb::SkipEvents => words("skipped", "skip", "events of the hook {}"),
        AuditVerb::FetchImage => words("fetched", "fetch", "an image from its upstream"),
        AuditVerb::TakeOver => words("took", "take", "over from the site {}"),
        AuditVerb::HandOver => words("handed", "hand", "over to the site {}"),
        AuditVerb::ResumeFollowing => words("resumed", "resume", "following the site {}"),
        AuditVerb::RestoreRoles => words("restored", "restore", "the roles of the sites"),
        AuditVerb::BeginRestore => words("began", "begin", "to restore the registry from a backup"),
        AuditVerb::ReportRestore => words("reported", "report", "the progress of the restore"),
        AuditVerb::AbandonRestore => words("abandoned", "abandon", "the restore"),
        AuditVerb::MarkGap => words("marked", "mark", "a gap in the audit log"),
        AuditVerb::ConfirmRetention => words("confirmed", "confirm", "the copied retention rules of the team {}"),
        AuditVerb::AnnounceTakeOver => words("announced", "announce", "that a replica has taken over"),
        AuditVerb::CompareImport => words("compared", "compare", "an import with the deleted images"),
        AuditVerb::AwaitScanJobs => words("asked", "ask", "for images to scan"),
        AuditVerb::ReportCluster => words("reported", "report", "what runs in the cluster {}"),
        AuditVerb::ReportSite => words("reported", "report", "what a replica site uses"),
        AuditVerb::CompareSites => words("compared", "compare", "a replica site with this one"),

        AuditVerb::ListRepositories => words("listed", "list", "the repositories"),
        AuditVerb::SearchAuditLog => words("searched", "search", "the audit log"),
        AuditVerb::ExportAuditLog => words("exported", "export", "the audit log"),
        AuditVerb::Read => words("read", "read", "{}"),
        AuditVerb::Other => words("sent", "send", "the request {}"),
    }
}

/// The object of a verb if the record has no names for it.
fn without_names(verb: AuditVerb) -> &'static str {
    match verb {
        AuditVerb::Promote => "images",
        AuditVerb::Inspect => "an image",
        AuditVerb::ChangeTag => "tags",
        AuditVerb::Undo => "changes",
        AuditVerb::ApplyDocument => "documents",
        AuditVerb::Revoke => "the tokens and sessions of a user",
        AuditVerb::Other => "a request",
        _ => "something that the record does not name",
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::request;
    use super::*;

    fn with_also(line: &str, also: &[&str]) -> AuditRecord<'static> {
        AuditRecord { also: also.iter().map(|name| (*name).to_owned()).collect(), ..request(line, 200) }
    }

    fn stating(operations: Vec<AuditOperation>, status: u16) -> AuditRecord<'static> {
        AuditRecord { operations, ..request("POST /ui/any/form", status) }
    }

    #[test]
    fn the_method_and_the_path_are_enough_for_records_of_earlier_releases() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let by_digest = format!("PUT /v2/team/app/manifests/{digest}");
        let tagged = AuditRecord { tags: vec!["v1".to_owned(), "v2".to_owned()].into(), ..request(&by_digest, 201) };
        for (record, expected) in [
            (request("PUT /v2/team/app/manifests/v1", 201), "pushed team/app:v1"),
            (request(&by_digest, 201), "pushed team/app@sha256:aaaaaaaaaaaa…"),
            (tagged, "pushed team/app:v1 and team/app:v2"),
            (request("GET /v2/team/app/manifests/v1", 200), "pulled team/app:v1"),
            (request("DELETE /v2/team/app/manifests/v%31", 202), "deleted the tag team/app:v1"),
            (request("DELETE /api/v1/repositories/team/app", 200), "deleted the repository team/app"),
            (request("POST /api/v1/repositories/team/app/tags/v1/rollback", 200), "rolled the tag team/app:v1 back"),
            (with_also("POST /api/v1/promotions", &["prod/a:v1", "dev/a:v1"]), "promoted dev/a:v1 to prod/a:v1"),
            (with_also("POST /api/v1/transactions", &["a:1", "a:2"]), "changed the tags a:1 and a:2"),
            (request("POST /api/v1/transactions", 200), "made a dry run of a request to change tags"),
            (request("POST /api/v1/undo", 200), "undid changes, or made a dry run of that"),
            (request("PUT /api/v1/documents", 200), "applied documents"),
            (request("DELETE /api/v1/policies/prod", 204), "deleted the document policy/prod"),
            (request("PUT /api/v1/nodes/n2/drain", 204), "began to drain the node n2"),
            (request("GET /api/v1/gc/plan", 200), "read /api/v1/gc/plan"),
        ] {
            assert_eq!(record.to_sentence(), format!("user:alice {expected}."));
        }
        let gap = AuditRecord { node: "n1".into(), lost: 2, ..AuditRecord::default() };
        assert_eq!(gap.to_sentence(), "The node n1 could not write 2 records.");
    }

    #[test]
    fn what_a_handler_states_does_not_depend_on_the_path() {
        let mut operations =
            Vec::from_iter((1..=7).map(|tag| AuditOperation::new(AuditVerb::DeleteTag, format!("a:{tag}"))));
        operations.insert(1, AuditOperation::new(AuditVerb::SetTag, "a:new"));
        assert_eq!(
            stating(operations, 303).to_sentence(),
            "user:alice deleted the tags a:1, a:2, a:3, a:4, a:5 and 2 more, and set the tag a:new."
        );
        let undo = AuditOperation { account: Some("robot:ci".into()), ..AuditOperation::new(AuditVerb::Undo, "a:1") };
        assert_eq!(stating(vec![undo], 200).to_sentence(), "user:alice undid changes to a:1 that robot:ci had made.");
        let rollback = AuditOperation::new(AuditVerb::RollBackDocument, "access/default");
        assert_eq!(
            stating(vec![AuditOperation { to_revision: Some(7), ..rollback }], 200).to_sentence(),
            "user:alice rolled the document access/default back to revision 7."
        );
    }

    #[test]
    fn refusals_and_failures_are_not_told_as_done() {
        let push = |status| request("PUT /v2/team/app/manifests/v1", status);
        let anonymous = AuditRecord { who: ANONYMOUS.into(), authenticated_by: None, ..push(401) };
        let wrong_password = AuditRecord { login: Some("bob".into()), ..anonymous.clone() };
        for (record, expected) in [
            (push(403), "user:alice was not allowed to push team/app:v1."),
            (push(412), "user:alice failed to push team/app:v1: a condition was not met."),
            (push(503), "user:alice tried to push team/app:v1, with an unknown outcome."),
            (anonymous, "anonymous was asked to log in to push team/app:v1."),
            (wrong_password, "anonymous failed to log in as bob to push team/app:v1."),
        ] {
            assert_eq!(record.to_sentence(), expected);
        }
    }

    #[test]
    fn text_from_a_client_cannot_forge_a_sentence() {
        assert_eq!(
            request("DELETE /api/v1/nodes/n1%22.%20root%20left%1b[2K%0a", 404).to_sentence(),
            r#"user:alice failed to remove the node "n1'. root left\u001b[2K\n": it was not found."#
        );
    }
}
