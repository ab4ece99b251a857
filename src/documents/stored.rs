//! Reports stored documents with patterns that can match nothing. Earlier releases accepted them, and they stay in force,
//! but whoever wrote them relies on something that does not happen.

use std::time::Duration;

use flotilla_raft::{Consensus, Registry};
use flotilla_storage::StorageError;

use super::{parse_all, parse_stored};

/// How often to look for changed documents.
const LOOK_EACH: Duration = Duration::from_secs(10);

/// The kinds with patterns.
const KINDS: [&str; 4] = ["settings", "policy", "access", "retention"];

/// Logs a warning about each of them, again after any document has changed.
pub(crate) async fn report(consensus: Consensus) {
    let mut known = 0;
    loop {
        let registry = consensus.registry().clone();
        // If the state cannot be read, the node stops for that reason.
        if let Ok(Ok((changed, found))) = tokio::task::spawn_blocking(move || impossible(&registry, known)).await {
            known = changed;
            for (document, reason) in found {
                tracing::warn!(
                    document,
                    reason,
                    "a pattern in a stored document matches nothing: correct it, and apply it again"
                );
            }
        }
        tokio::time::sleep(LOOK_EACH).await;
    }
}

/// The revision of the last change, and the documents with such patterns if that is not the `known` one. Blocks.
fn impossible(registry: &Registry, known: u64) -> Result<(u64, Vec<(String, String)>), StorageError> {
    let mut changed = 0;
    for kind in KINDS {
        changed = changed.max(registry.kind_revision(kind)?);
    }
    let mut found = Vec::new();
    if changed != known {
        for name in registry.document_names()?.into_iter().filter(|name| KINDS.contains(&name.kind())) {
            let text = registry.document_at(&name, u64::MAX)?.and_then(|(_, version)| version.text);
            found.extend(text.and_then(|text| Some((name.to_string(), reason(&text)?))));
        }
    }
    Ok((changed, found))
}

/// Why this release would not accept a document that it still understands.
fn reason(text: &str) -> Option<String> {
    let refused = parse_all(text).err()?;
    parse_stored(text).ok().map(|_| refused.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_documents_that_are_in_force_and_would_be_refused_now_are_reported() {
        let retention = |tags: &str| format!("kind: retention\nrules:\n- {{repositories: a, keep_tags: [{tags}]}}\n");
        assert!(reason(&retention("'v*, latest'")).is_some_and(|reason| reason.contains("rules[0].keep_tags")));
        for other in [retention("v*"), "kind: settings\n".to_owned(), "kind: nonsense\n".to_owned()] {
            assert_eq!(reason(&other), None, "{other}");
        }
    }
}
