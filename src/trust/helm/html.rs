//! Finds the text in the HTML of a README. Pages escape the result like any other text, so a mistake here cannot let
//! markup through.

/// The elements that end a line.
const BLOCKS: &str = "blockquote br dd details div dl dt form h1 h2 h3 h4 h5 h6 hr li ol p pre summary table tr ul";

/// Other elements that READMEs use.
const INLINE: &str = "a abbr b button caption center code del em font i iframe img ins kbd mark picture s samp script small span \
                      strong style sub sup svg tbody td tfoot th thead tt u var wbr";

/// How that which is not for reading begins and ends.
const HIDDEN: [(&str, &str); 3] = [("<!--", "-->"), ("<script", "</script>"), ("<style", "</style>")];

/// The usual character references. `&amp;` comes last, so that nothing is replaced twice.
const ENTITIES: [(&str, &str); 7] =
    [("&lt;", "<"), ("&gt;", ">"), ("&quot;", "\""), ("&#34;", "\""), ("&#39;", "'"), ("&nbsp;", " "), ("&amp;", "&")];

/// The lines of text in a block of HTML. Each row of a table is one line.
pub(super) fn lines_of(html: &str) -> Vec<String> {
    let mut text = String::new();
    let mut is_in_row = false;
    let one_line = html.replace('\n', " ");
    let mut rest = one_line.as_str();
    while let Some(start) = rest.find('<') {
        text.push_str(&rest[..start]);
        rest = &rest[start..];
        if !rest[1..].starts_with(|next: char| next.is_ascii_alphabetic() || "/!?".contains(next)) {
            text.push('<');
            rest = &rest[1..];
            continue;
        }
        let end = HIDDEN.iter().find(|(begin, _)| rest.starts_with(begin)).map_or(">", |(_, end)| end);
        let (tag, after) = rest.split_at(rest.find(end).map_or(rest.len(), |at| at + end.len()));
        let is_closing = tag.starts_with("</");
        match name_of(tag).as_str() {
            "tr" => {
                is_in_row = !is_closing;
                text.push('\n');
            }
            "td" | "th" if is_closing => text.push_str(" · "),
            name if is_among(BLOCKS, name) => text.push(if is_in_row { ' ' } else { '\n' }),
            _ if is_placeholder(tag) => text.push_str(tag),
            _ => {}
        }
        rest = after;
    }
    text.push_str(rest);

    let text = ENTITIES.iter().fold(text, |text, (written, meant)| text.replace(written, meant));
    let tidy = |line: &str| Vec::from_iter(line.split_whitespace()).join(" ").trim_matches([' ', '·']).to_owned();
    text.lines().map(tidy).filter(|line| !line.is_empty()).collect()
}

/// Whether what looks like a tag is meant as text, as in `<release-name>`.
pub(super) fn is_placeholder(tag: &str) -> bool {
    let name = name_of(tag);
    !name.is_empty() && !tag.contains(['=', '/']) && !is_among(BLOCKS, &name) && !is_among(INLINE, &name)
}

fn name_of(tag: &str) -> String {
    let name = tag
        .trim_start_matches(['<', '/'])
        .split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-')
        .next();
    name.unwrap_or_default().to_ascii_lowercase()
}

fn is_among(names: &str, name: &str) -> bool {
    names.split(' ').any(|known| known == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_and_markup_goes() {
        let table =
            "<table><tr>\n<td>count</td><td><pre>1 < 2 &amp;lt;</pre></td></tr><TR><td><your-name></td></TR></table>";
        assert_eq!(lines_of(table), ["count · 1 < 2 &lt;", "<your-name>"]);
        assert_eq!(lines_of("<!-- a > b --><script>x()</script><p>é<img src=x></p><"), ["é", "<"]);
    }
}
