//! Several documents in one text.

use serde_json::value::RawValue;

/// What some programs write before each `---`.
const DIRECTIVES: [&str; 2] = ["%YAML 1.1", "%YAML 1.2"];

/// Splits a text into documents, with the line at which each begins. Comments before the first `---` belong to the
/// first document. Other documents that contain only comments are skipped. In JSON, documents can also follow each other
/// or form a list. No result contains anything that separates documents.
pub(crate) fn split(text: &str) -> Vec<(usize, String)> {
    let mut found = vec![(1, String::new())];
    let mut lines = (1..).zip(text.lines()).peekable();
    while let Some((number, line)) = lines.next() {
        if DIRECTIVES.contains(&line.trim_end()) && lines.peek().is_some_and(|(_, next)| is_separator(next)) {
            continue;
        }
        match found.last_mut() {
            Some((_, document)) if !is_separator(line) => {
                document.push_str(line);
                document.push('\n');
            }
            _ => found.push((number + 1, String::new())),
        }
    }
    if let [(_, comments), (line, first), ..] = found.as_mut_slice()
        && !comments.lines().any(is_content)
    {
        let comments = comments.trim_start();
        *line -= comments.lines().count();
        first.insert_str(0, comments);
    }
    found.retain(|(_, document)| document.lines().any(is_content));
    let found =
        found.into_iter().flat_map(|(line, text)| split_json(line, &text).unwrap_or_else(|| vec![(line, text)]));
    found.map(|(line, document)| (line, format!("{}\n", document.trim_end()))).collect()
}

fn is_separator(line: &str) -> bool {
    line.strip_prefix("---").map(str::trim).is_some_and(|rest| rest.is_empty() || rest.starts_with('#'))
}

/// The objects in a list, or one after another as `jq` prints them, with their lines. `None` for any other text.
fn split_json(mut line: usize, text: &str) -> Option<Vec<(usize, String)>> {
    let objects: Vec<&RawValue> = serde_json::from_str(text).ok().or_else(|| {
        let stream: Result<Vec<_>, _> = serde_json::Deserializer::from_str(text).into_iter().collect();
        stream.ok().filter(|objects| objects.len() > 1)
    })?;
    let mut found = Vec::new();
    let mut rest = text;
    for object in objects {
        let object = Some(object.get()).filter(|object| object.starts_with('{'))?;
        let (before, after) = rest.split_at(rest.find('{')?);
        line += before.matches('\n').count();
        found.push((line, object.to_owned()));
        line += object.matches('\n').count();
        rest = after.strip_prefix(object)?;
    }
    Some(found).filter(|found| !found.is_empty())
}

pub(super) fn is_content(line: &str) -> bool {
    !line.trim().is_empty() && !line.trim_start().starts_with('#')
}

/// Joins documents into a text that [`super::parse_all`] can read.
pub(crate) fn join(texts: impl IntoIterator<Item = String>) -> String {
    texts.into_iter().collect::<Vec<_>>().join("---\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_programs_put_between_documents_belongs_to_none_of_them() {
        for (text, wanted) in [
            (
                "[\n  {\n    \"a\": 1\n  },\n  {\"b\": {}}\n]",
                &[(2, "{\n    \"a\": 1\n  }\n"), (5, "{\"b\": {}}\n")][..],
            ),
            (
                "a: 1\n---\n{\"b\": 1}{\"b\": 1}\n\n{}",
                &[(1, "a: 1\n"), (3, "{\"b\": 1}\n"), (3, "{\"b\": 1}\n"), (5, "{}\n")],
            ),
            ("%YAML 1.2\n---\na: 1\n...\n%YAML 1.1\n---\nb: 1", &[(3, "a: 1\n...\n"), (7, "b: 1\n")]),
        ] {
            let wanted = Vec::from_iter(wanted.iter().map(|(line, text)| (*line, (*text).to_owned())));
            assert_eq!(split(text), wanted, "{text}");
        }
        for whole in [" {\"a\": 1}\n", "{} # ours\n", "[{}, 1]\n", "[]\n", "{}\n{\n", "%YAML 1.2\n--- {a: 1}\n"] {
            assert_eq!(split(whole), [(1, whole.to_owned())]);
        }
    }
}
