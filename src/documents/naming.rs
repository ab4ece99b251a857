//! Errors for documents whose author never sees their lines, because Helm has written them from values.

use serde_json::Value;

use super::{Document, InvalidDocument, parse_stored, split, yaml};

/// As [`parse_stored`], but errors and flaws begin with the document, and with the field if only its line is known.
pub(crate) fn parse_with_names(text: &str) -> Result<Vec<Document>, InvalidDocument> {
    let mut documents = parse_stored(text).map_err(|invalid| named(text, invalid))?;
    for Document { name, flaw, .. } in &mut documents {
        if let Some(flaw) = flaw.as_mut().filter(|flaw| !flaw.starts_with(name.as_str())) {
            *flaw = format!("{name}: {flaw}");
        }
    }
    Ok(documents)
}

fn named(text: &str, InvalidDocument(reason): InvalidDocument) -> InvalidDocument {
    let mut parts = split(text).into_iter().zip(1..);
    let Some(((_, part), number)) = parts.find(|((line, part), _)| Document::parse(*line, part).is_err()) else {
        return InvalidDocument(reason);
    };
    let fields: Value = yaml(&part).unwrap_or_default();
    let mut place = match fields["kind"].as_str() {
        Some(kind) => format!("{kind:.64}/{:.64}", fields["name"].as_str().unwrap_or("default")),
        None => format!("document {number}"),
    };
    if let Some(field) = field_before(text, &reason) {
        place = format!("{place}, field {field:.64}");
    }
    InvalidDocument(format!("{place}: {reason}"))
}

/// The last key that begins at or before the position with which the parser ends its errors.
fn field_before<'a>(text: &'a str, reason: &str) -> Option<&'a str> {
    let (line, column) = reason.rsplit_once(" at line ")?.1.split_once(", column ")?;
    let line: usize = line.parse().ok()?;
    let column: usize = column.parse().ok()?;
    let lines: Vec<&str> = text.lines().take(line).collect();
    let (last, earlier) = lines.split_last()?;
    let in_last = keys(last).filter(|(start, _)| *start < column).last();
    let found = in_last.or_else(|| earlier.iter().rev().find_map(|line| keys(line).last()));
    found.map(|(_, key)| key)
}

/// The keys in a line of YAML or JSON, each with the position of its first character or its opening quote.
fn keys(line: &str) -> impl Iterator<Item = (usize, &str)> {
    line.match_indices(':').filter_map(|(colon, _)| {
        let before = &line[..colon];
        let after = &line[colon + 1..];
        let unquoted = before.strip_suffix('"');
        if unquoted.is_none() && !after.is_empty() && !after.starts_with(' ') {
            return None;
        }
        let before = unquoted.unwrap_or(before);
        let prefix = before.trim_end_matches(|letter: char| letter.is_alphanumeric() || "_-".contains(letter));
        let key = &before[prefix.len()..];
        (!key.is_empty()).then(|| (prefix.trim_end_matches('"').chars().count(), key))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistake_names_its_document_and_its_field() {
        for (document, beginning) in [
            ("kind: access\nname: a\nrules:\n- {who: ['group:a'], may: mange}", "access/a, field may: "),
            ("kind: access\nrule: []", "access/default, field rule: "),
            ("history: 3x\nkind: settings", "settings/default, field history: "),
            (r#"{"kind":"settings","histroy":"3d"}"#, "settings/default, field histroy: "),
            ("name: a", "document 2: "),
        ] {
            let error = parse_with_names(&format!("kind: cluster\nname: x\n---\n{document}")).unwrap_err().to_string();
            assert!(error.starts_with(beginning), "{error}");
        }
    }
}
