//! Several documents in one text.

/// Splits a text into documents, with the line at which each begins. Comments before the first `---` belong to the
/// first document. Other documents that contain only comments are skipped.
pub(crate) fn split(text: &str) -> Vec<(usize, String)> {
    let mut found = vec![(1, String::new())];
    for (number, line) in (1..).zip(text.lines()) {
        let separator = line.strip_prefix("---").map(str::trim);
        match found.last_mut() {
            Some((_, document)) if separator.is_none_or(|rest| !rest.is_empty() && !rest.starts_with('#')) => {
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
    found.into_iter().map(|(line, document)| (line, format!("{}\n", document.trim_end()))).collect()
}

pub(super) fn is_content(line: &str) -> bool {
    !line.trim().is_empty() && !line.trim_start().starts_with('#')
}

/// Joins documents into a text that [`super::parse_all`] can read.
pub(crate) fn join(texts: impl IntoIterator<Item = String>) -> String {
    texts.into_iter().collect::<Vec<_>>().join("---\n")
}
