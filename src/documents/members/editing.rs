//! Adds entries to the lists in the text of a document with `rules`, and removes them. This knows the usual ways to write YAML,
//! not all, so the caller must parse the result. All lines must end with `\n`.

use std::ops::Range;

/// The text with one more rule at the end. `rule` is a single line in flow style.
pub(in crate::documents) fn with_rule(text: &str, rule: &str) -> Option<String> {
    let outline = outline(text);
    let is_flow = outline.trim_start().starts_with('{');
    let Some(value) = value_of(&outline, "rules", 0..outline.len()) else {
        if !is_flow {
            return Some(format!("{text}rules:\n  - {rule}\n"));
        }
        let end = outline[..outline.rfind('}')?].trim_end().len();
        return inserted(text, end, &format!(", \"rules\": [{rule}]"));
    };
    let as_block = |text: &str| inserted(text, value + text.get(value..)?.find('\n')?, &format!("\n  - {rule}"));
    let Some(list) = WrittenList::at(&outline, value) else { return as_block(text) };
    match list.brackets {
        _ if !list.entries.is_empty() => list.with(text, &outline, rule),
        Some(brackets) if is_flow => inserted(text, brackets.start + 1, rule),
        brackets => as_block(&removed(text, value..brackets?.end)?),
    }
}

/// The text with one more client in the `who` of a rule.
pub(super) fn with_client(text: &str, number: usize, client: &str) -> Option<String> {
    let outline = outline(text);
    let rule = rules(&outline)?.entries.get(number)?.clone();
    WrittenList::at(&outline, value_of(&outline, "who", rule)?)?.with(text, &outline, client)
}

/// The text without the rule with this number.
pub(in crate::documents) fn without_rule(text: &str, number: usize) -> Option<String> {
    let outline = outline(text);
    rules(&outline)?.without(text, &outline, number)
}

/// The text without the client at a position in the `who` of a rule.
pub(super) fn without_client(text: &str, number: usize, position: usize) -> Option<String> {
    let outline = outline(text);
    let rule = rules(&outline)?.entries.get(number)?.clone();
    WrittenList::at(&outline, value_of(&outline, "who", rule)?)?.without(text, &outline, position)
}

/// Where a list is in a text.
struct WrittenList {
    /// In block style, each entry consists of whole lines.
    entries: Vec<Range<usize>>,
    /// From its `[` to its `]`; `None` in block style.
    brackets: Option<Range<usize>>,
}

impl WrittenList {
    /// The list that follows the colon of a field, and perhaps an anchor.
    fn at(outline: &str, value: usize) -> Option<Self> {
        let mut rest = outline[value..].trim_start();
        if rest.starts_with('&') {
            rest = rest.split_once([' ', '\n'])?.1.trim_start();
        }
        let start = outline.len() - rest.len();
        match rest.chars().next()? {
            '[' => Self::in_flow_style(outline, start),
            '-' => Some(Self::in_block_style(outline, start)),
            _ => None,
        }
    }

    fn in_flow_style(outline: &str, bracket: usize) -> Option<Self> {
        let mut entries = Vec::new();
        let mut start = bracket + 1;
        let mut depth = 0;
        for (at, byte) in outline.bytes().enumerate().skip(bracket + 1) {
            match byte {
                b',' | b']' if depth == 0 => {
                    let entry = outline[start..at].trim_start();
                    if !entry.is_empty() {
                        let first = at - entry.len();
                        entries.push(first..first + entry.trim_end().len());
                    }
                    if byte == b']' {
                        return Some(Self { entries, brackets: Some(bracket..at + 1) });
                    }
                    start = at + 1;
                }
                b'[' | b'{' => depth += 1,
                b']' | b'}' => depth -= 1,
                _ => {}
            }
        }
        None
    }

    fn in_block_style(outline: &str, dash: usize) -> Self {
        let mut entries: Vec<Range<usize>> = Vec::new();
        let mut start = line_start(outline, dash);
        let column = dash - start;
        for line in outline[start..].split_inclusive('\n') {
            let end = start + line.len();
            if indentation(line) == column && line.trim_start().starts_with('-') {
                entries.push(start..end);
            } else if !line.trim().is_empty() {
                match entries.last_mut() {
                    Some(entry) if indentation(line) > column => entry.end = end,
                    _ => break,
                }
            }
            start = end;
        }
        Self { entries, brackets: None }
    }

    /// The text with another entry after the last one.
    fn with(&self, text: &str, outline: &str, entry: &str) -> Option<String> {
        let last = self.entries.last()?;
        if self.brackets.is_none() {
            let indentation = " ".repeat(indentation(&outline[last.clone()]));
            return inserted(text, last.end, &format!("{indentation}- {entry}\n"));
        }
        let before = &outline[line_start(outline, last.start)..last.start];
        let gap = if before.trim().is_empty() { format!("\n{before}") } else { " ".to_owned() };
        inserted(text, last.end, &format!(",{gap}{entry}"))
    }

    fn without(&self, text: &str, outline: &str, number: usize) -> Option<String> {
        let entry = self.entries.get(number)?.clone();
        if self.brackets.is_none() {
            return removed(text, entry);
        }
        if let Some(rest) = outline[entry.end..].trim_start().strip_prefix(',') {
            let rest = text.get(outline.len() - rest.len()..)?.trim_start_matches(' ');
            return without_blank_line(&removed(text, entry.start..text.len() - rest.len())?, entry.start);
        }

        // The last entry takes the comma before it along, but not a comment after that comma.
        let Some(before) = outline[..entry.start].trim_end().strip_suffix(',') else { return removed(text, entry) };
        let comma = before.len();
        if text.get(comma + 1..entry.start)?.trim().is_empty() {
            return removed(text, comma..entry.end);
        }
        let start = entry.start;
        removed(&without_blank_line(&removed(text, entry)?, start)?, comma..comma + 1)
    }
}

fn rules(outline: &str) -> Option<WrittenList> {
    WrittenList::at(outline, value_of(outline, "rules", 0..outline.len())?)
}

/// The structure of a text, in ASCII and with the same length. Comments are spaces, and text in quotes has no punctuation.
fn outline(text: &str) -> String {
    let mut outline = String::with_capacity(text.len());
    let mut quote = None;
    let mut is_comment = false;
    let mut previous = b'\n';
    for byte in text.bytes() {
        if byte == b'\n' {
            is_comment = false;
        } else if byte == b'#' && quote.is_none() && previous.is_ascii_whitespace() {
            is_comment = true;
        }
        let shown = if is_comment {
            b' '
        } else if quote == Some(byte) {
            quote = None;
            byte
        } else if !byte.is_ascii() || (quote.is_some() && byte.is_ascii_punctuation()) {
            b'_'
        } else {
            if matches!(byte, b'"' | b'\'') && b" \t\n[{,:".contains(&previous) {
                quote = Some(byte);
            }
            byte
        };
        outline.push(char::from(shown));
        previous = byte;
    }
    outline
}

/// The position after the colon of the first field with a name in a part of an outline.
fn value_of(outline: &str, field: &str, part: Range<usize>) -> Option<usize> {
    let within = &outline[part.clone()];
    within.match_indices(field).find_map(|(at, _)| {
        let value = within[at + field.len()..].trim_start_matches(['"', '\'', ' ']).strip_prefix(':')?;
        Some(part.end - value.len())
    })
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start_matches(' ').len()
}

fn line_start(outline: &str, at: usize) -> usize {
    outline[..at].rfind('\n').map_or(0, |end| end + 1)
}

fn inserted(text: &str, at: usize, new: &str) -> Option<String> {
    let (before, after) = text.split_at_checked(at)?;
    Some(format!("{before}{new}{after}"))
}

fn removed(text: &str, part: Range<usize>) -> Option<String> {
    Some(format!("{}{}", text.get(..part.start)?, text.get(part.end..)?))
}

/// The text without the line at a position, if nothing is left on it.
fn without_blank_line(text: &str, at: usize) -> Option<String> {
    let (before, after) = text.split_at_checked(at)?;
    let before = before.trim_end_matches(' ');
    match after.strip_prefix('\n') {
        Some(after) if before.ends_with('\n') => Some(format!("{before}{after}")),
        _ => Some(text.to_owned()),
    }
}
