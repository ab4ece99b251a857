//! Divides documents that are too many for one change.

use super::{CHANGE_MAX, Document};

/// The size of what [`super::join`] puts between two documents, in bytes.
const SEPARATOR_BYTES: usize = "---\n".len();

/// Divides documents into changes of at most `count_max` documents and [`CHANGE_MAX`] bytes, in the same order. The last
/// change is filled first, so the documents at the end stay together.
pub(crate) fn in_changes(documents: Vec<Document>, count_max: usize) -> Vec<Vec<Document>> {
    let mut changes = Vec::<Vec<Document>>::new();
    let mut bytes = 0;
    for document in documents.into_iter().rev() {
        let size = document.text.len() + SEPARATOR_BYTES;
        match changes.last_mut() {
            Some(change) if change.len() < count_max && bytes + size <= CHANGE_MAX => {
                change.push(document);
                bytes += size;
            }
            _ => {
                changes.push(vec![document]);
                bytes = size;
            }
        }
    }
    changes.reverse();
    for change in &mut changes {
        change.reverse();
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_keep_the_order_and_both_limits() {
        let robot = |number: usize| format!("{{kind: robot, name: r{number}, tokens: []}}");
        let small = Vec::from_iter((0..7).map(|number| Document::parse(1, &robot(number)).unwrap()));
        let lengths = |changes: &[Vec<Document>]| Vec::from_iter(changes.iter().map(Vec::len));
        let by_count = in_changes(small.clone(), 3);
        assert_eq!(lengths(&by_count), [1, 3, 3]);
        assert_eq!(by_count.concat(), small);

        let enlarged = |document: Document| Document { text: "x".repeat(CHANGE_MAX / 4), ..document };
        assert_eq!(lengths(&in_changes(small.into_iter().map(enlarged).collect(), usize::MAX)), [1, 3, 3]);
        assert!(in_changes(Vec::new(), 3).is_empty());
    }
}
