//! Logins that were refused for a reason that an operator can fix. Many clients do not show the reason.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::issuer_failure::IssuerFailure;
use super::token_refusal::TokenRefusal;
use crate::process::problems::{Problem, ProblemKind};

/// How long a refusal counts as a problem, unless the same login succeeds earlier.
const REMEMBERED: Duration = Duration::from_secs(10 * 60);

/// The most subjects that are remembered.
const SUBJECTS_MAX: usize = 50;

/// What precedes an issuer in the subject for its tokens that were used as passwords. Strangers can cause these refusals, so they
/// must not replace what else is known about the issuer.
const TOKENS_OF: &str = "tokens of ";

/// The recent refusals of one node.
#[derive(Default)]
pub(crate) struct LoginRefusals {
    recent: Mutex<BTreeMap<String, Refused>>,
    total: Counter,
}

struct Refused {
    count: u64,
    last: Instant,
    reason: String,
    remedy: String,
}

impl LoginRefusals {
    /// Counts a refusal. The subject must come from the configuration or the state, never from the client.
    pub(crate) fn note(&self, subject: &str, reason: String, remedy: String) {
        self.total.inc();
        let mut recent = self.recent.lock();
        let count = recent.remove(subject).map_or(1, |before| before.count + 1);
        if recent.len() < SUBJECTS_MAX {
            recent.insert(subject.to_owned(), Refused { count, last: Instant::now(), reason, remedy });
        }
    }

    /// Counts a login that was refused because this node cannot get the keys of an issuer.
    pub(super) fn note_issuer(&self, subject: &str, failure: &IssuerFailure) {
        self.note(subject, failure.reason(), failure.remedy.to_owned());
    }

    /// Counts a token that was refused as a password, if an operator can help. `issuer` is the URL in a document, or `kubernetes`.
    pub(super) fn note_token(&self, issuer: &str, refusal: &TokenRefusal) {
        self.note_fixable(&format!("{TOKENS_OF}{issuer}"), issuer, refusal);
    }

    /// Counts a refused token that the issuer with this URL has sent during single sign-on, if an operator can help.
    pub(super) fn note_sign_on_token(&self, issuer: &str, refusal: &TokenRefusal) {
        self.note_fixable(issuer, issuer, refusal);
    }

    fn note_fixable(&self, subject: &str, issuer: &str, refusal: &TokenRefusal) {
        if let Some(remedy) = &refusal.remedy {
            self.note(subject, format!("a token of {issuer} is not accepted: {}", refusal.reason), remedy.clone());
        }
    }

    /// Forgets the refusals of the subjects that were fixed. For an issuer, that includes those of its tokens.
    pub(super) fn forget(&self, is_fixed: impl Fn(&str) -> bool) {
        self.recent.lock().retain(|subject, _| !is_fixed(subject.strip_prefix(TOKENS_OF).unwrap_or(subject.as_str())));
    }

    /// One problem for each subject with recent refusals.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let mut recent = self.recent.lock();
        recent.retain(|_, refused| refused.last.elapsed() < REMEMBERED);
        let problem = |(subject, Refused { count, reason, remedy, .. }): (&String, &Refused)| {
            let message =
                format!("{count} {} refused: {reason}", if *count == 1 { "login was" } else { "logins were" });
            Problem::new(ProblemKind::LoginsRefused, subject, message, remedy)
        };
        recent.iter().map(problem).collect()
    }

    /// Adds their number to the metrics.
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "access_logins_refused",
            "Logins refused for a reason that an operator can fix",
            self.total.clone(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_token_hides_no_other_problem_of_its_issuer_and_ends_with_it() {
        let issuer = "https://ci.example";
        let refusals = LoginRefusals::default();
        refusals.note(issuer, "the client secret is wrong".to_owned(), "Correct it".to_owned());
        refusals.note_token(issuer, &TokenRefusal::fixable("it has expired", "Get a new one"));
        let subjects = Vec::from_iter(refusals.problems().into_iter().map(|problem| problem.subject));
        assert_eq!(subjects, [issuer, "tokens of https://ci.example"]);
        refusals.forget(|subject| subject == issuer);
        assert!(refusals.problems().is_empty());
    }
}
