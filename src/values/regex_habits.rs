//! Recognizes regular expressions that were written where a glob belongs. Some are valid globs, which then match other names
//! than their author expects.

/// What every message about such a pattern says.
const NO_REGEX: &str = "patterns are globs, not regular expressions";

/// The warning about a valid glob that was probably meant as a regular expression.
pub(crate) fn warning(pattern: &str) -> Option<String> {
    let sign = sign(pattern)?;
    let advice = match as_glob(pattern) {
        Some(glob) => format!("You probably mean {glob:?}"),
        None => "Use only *, **, ?, [0-9] and {a,b}".to_owned(),
    };
    Some(format!("{pattern:?} looks like a regular expression, but patterns are globs: {sign}. {advice}"))
}

/// What to append to the reason why a pattern is refused, if it has the syntax of another tool; otherwise empty.
pub(crate) fn note(pattern: &str) -> String {
    if pattern.starts_with('!') {
        " (a pattern cannot exclude names: list those that you want)".to_owned()
    } else if pattern.starts_with(['<', '>', '=', '~']) {
        " (patterns are globs such as v1.*, not ranges of versions)".to_owned()
    } else if is_regex(pattern) {
        format!(" ({NO_REGEX})")
    } else {
        String::new()
    }
}

/// The glob that comes closest to a regular expression; `None` if the pattern is none, or if no glob comes close.
pub(crate) fn as_glob(pattern: &str) -> Option<String> {
    if !is_regex(pattern) {
        return None;
    }
    let text = pattern.trim_start_matches('^').trim_end_matches('$');
    let segments = text.split('/').map(|segment| if matches!(segment, ".*" | ".+") { "**" } else { segment });
    let mut glob = Vec::from_iter(segments).join("/");
    for (regex, replacement) in [(".*", "*"), (".+", "*"), (r"\.", "."), (r"\d", "[0-9]"), ("]+", "]*")] {
        glob = glob.replace(regex, replacement);
    }
    if glob.contains('|') {
        if !glob.contains('(') {
            glob = format!("({glob})");
        }
        glob = glob.replace('(', "{").replace('|', ",").replace(')', "}");
    }
    let is_translated = sign(&glob).is_none() && !glob.contains(['(', '^', '$']) && !glob.contains("}?");
    if is_translated { Some(glob) } else { None }
}

/// A `|` alone is no [`sign`], because claims can contain one. Names cannot.
fn is_regex(pattern: &str) -> bool {
    sign(pattern).is_some() || pattern.contains('|')
}

/// What a part of the pattern means in a glob, if that part is typical of regular expressions.
fn sign(pattern: &str) -> Option<&'static str> {
    let has_count = pattern.split("]{").skip(1).any(|rest| rest.starts_with(|letter: char| letter.is_ascii_digit()));
    if pattern.starts_with('^') || pattern.ends_with('$') {
        Some("^ and $ only match themselves")
    } else if pattern.contains(".+") || pattern.contains("]+") {
        Some("+ only matches itself")
    } else if pattern.contains('(') && pattern.contains('|') {
        Some("( and | only match themselves")
    } else if pattern.contains(r"\d") || pattern.contains(r"\w") {
        Some("a backslash only escapes the next character")
    } else if has_count {
        Some("braces list choices, and repeat nothing")
    } else if pattern.split(['/', ':']).any(has_dot_star) {
        Some("the dot in .* only matches a dot")
    } else {
        None
    }
}

/// Whether a segment seems to use `.*` for any text. In `v1.*`, the dot is part of a version, and the author of `*-rc.*` knows
/// that a star needs no dot.
fn has_dot_star(segment: &str) -> bool {
    let mut is_found = false;
    for (at, _) in segment.match_indices('*') {
        let before = &segment[..at];
        match before.strip_suffix('.') {
            Some(word) => is_found |= !word.ends_with(|letter: char| letter.is_ascii_digit() || "]}?".contains(letter)),
            None if before.ends_with(']') => {}
            None => return false,
        }
    }
    is_found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_regular_expression_gets_a_warning_with_the_closest_glob() {
        for (pattern, glob) in [
            ("v.*", Some("v*")),
            ("release-.*", Some("release-*")),
            (r"v1\..*", Some("v1.*")),
            (r"v\d*", Some("v[0-9]*")),
            (r"^v[0-9]+\.[0-9]+$", Some("v[0-9]*.[0-9]*")),
            ("quay.io/**:v.*", Some("quay.io/**:v*")),
            (".*@example.com", Some("*@example.com")),
            ("repo:acme/.*", Some("repo:acme/**")),
            ("refs/heads/(main|next)", Some("refs/heads/{main,next}")),
            ("[0-9a-f]{40}", None),
            ("^v1(-rc)?$", None),
        ] {
            assert!(warning(pattern).is_some(), "{pattern}");
            assert_eq!(as_glob(pattern).as_deref(), glob, "{pattern}");
        }
    }

    #[test]
    fn a_usual_glob_gets_no_warning() {
        for pattern in [
            "v*",
            "v1.*",
            "v*.*.*",
            "v[0-9].*",
            "{1,2}.*",
            "*-rc.*",
            "nightly.?*",
            "*.dkr.ecr.*.amazonaws.com/**",
            "auth0|123",
        ] {
            assert_eq!(warning(pattern), None, "{pattern}");
        }
    }
}
