//! Asks all nodes whether they can use the files that documents name, right after these were applied.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_raft::{DocumentName, Member};
use futures::future::join_all;

use super::{ChangedDocument, DocumentResult};
use crate::node::Node;
use crate::node::health::of_files::{UnusableFile, documents_with_files, unusable_files};

/// How long a change waits for the answer of a node.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// What a node says about its files.
enum FileAnswer {
    Checked(Vec<UnusableFile>),
    Silent,
}

/// Adds warnings to the documents whose files some node cannot use, or has not checked. The change itself has been made, so
/// nothing fails here.
pub(super) async fn warn_of_files(node: &Node, changes: &mut [ChangedDocument]) {
    // A node that cannot read its state stops.
    let with_files = documents_with_files(node).await.unwrap_or_default();
    let is_concerned =
        |change: &ChangedDocument| change.result != DocumentResult::Skipped && with_files.contains(&change.document);
    if !changes.iter().any(is_concerned) {
        return;
    }

    let revision = node.consensus.applied_index();
    let members = node.consensus.members();
    let mut asked = Vec::new();
    for member in members.iter() {
        if !node.consensus.has_left(member) {
            asked.push(async move { (member.record.name.clone(), ask(node, member, revision).await) });
        }
    }
    let mut answers = join_all(asked).await;
    answers.sort_by(|(one, _), (other, _)| one.cmp(other));
    for change in changes {
        if is_concerned(change) {
            let found = warnings(&change.document, &answers);
            change.warnings.extend(found);
        }
    }
}

async fn ask(node: &Node, member: &Member, revision: u64) -> FileAnswer {
    if member.id == node.consensus.node_id() {
        return match tokio::time::timeout(CHECK_TIMEOUT, unusable_files(node, revision)).await {
            Ok(Ok(Some(files))) => FileAnswer::Checked(files),
            _ => FileAnswer::Silent,
        };
    }
    if !node.consensus.reachable(member.id) {
        return FileAnswer::Silent;
    }
    match node
        .peers
        .read::<Option<Vec<UnusableFile>>>(member, &format!("/unusable-files/{revision}"), CHECK_TIMEOUT)
        .await
    {
        Ok(Some(files)) => FileAnswer::Checked(files),
        Ok(None) | Err(_) => FileAnswer::Silent,
    }
}

/// The warnings about one document. Nodes that say the same share one.
fn warnings(document: &DocumentName, answers: &[(String, FileAnswer)]) -> Vec<String> {
    let mut unusable = BTreeMap::<(&str, &str), Vec<&str>>::new();
    let mut silent = Vec::new();
    for (node, answer) in answers {
        match answer {
            FileAnswer::Checked(files) => {
                for file in files.iter().filter(|file| file.document == *document) {
                    unusable.entry((file.field.as_str(), file.reason.as_str())).or_default().push(node.as_str());
                }
            }
            FileAnswer::Silent => silent.push(node.as_str()),
        }
    }

    let mut warnings = Vec::new();
    for ((field, reason), nodes) in unusable {
        let nodes = nodes.join(", ");
        // The credentials of an upstream may be in an environment variable.
        let what = if field.ends_with(".credentials") { "the credentials" } else { "the file" };
        warnings
            .push(format!("{field} is unusable on {nodes}: {reason}. Provide {what} there, or correct the document"));
    }
    if !silent.is_empty() {
        let nodes = silent.join(", ");
        warnings.push(format!("its files were not checked on {nodes}: no answer in time. See `flotilla status` later"));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_with_the_same_answer_share_a_warning_and_no_answer_is_not_a_success() {
        let lacks = |document: &str| {
            let document = document.parse().unwrap();
            FileAnswer::Checked(vec![UnusableFile { document, field: "url_file".into(), reason: "it is empty".into() }])
        };
        let answers = [
            ("n1".to_owned(), lacks("hook/a")),
            ("n2".to_owned(), lacks("hook/b")),
            ("n3".to_owned(), lacks("hook/a")),
            ("n5".to_owned(), FileAnswer::Silent),
        ];
        let found = warnings(&"hook/a".parse().unwrap(), &answers);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].starts_with("url_file is unusable on n1, n3: it is empty"), "{found:?}");
        assert!(found[1].contains("n5: no answer"), "{found:?}");
    }
}
