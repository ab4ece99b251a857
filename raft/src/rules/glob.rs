//! Patterns for names.
//!
//! globset defines what a pattern means, by translating it into a regular expression. A compiled expression takes about
//! 30 KiB, however short it is, and rules have thousands of patterns. So this module only keeps the few parts of each
//! expression, and matches them itself. The state machine depends on the result, so that must stay the same as
//! globset's.

use std::ops::RangeInclusive;

use globset::{Glob, GlobBuilder};
use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, Hir, HirKind, Repetition};

/// The characters that do not stand for themselves.
const SPECIAL: [char; 7] = ['*', '?', '[', ']', '{', '}', '\\'];

/// A compiled pattern. Its memory is proportional to its length, and a match never backtracks.
#[derive(Debug, Clone)]
pub struct GlobMatcher {
    text: Box<str>,
    shape: Shape,
}

/// Why a text is not a pattern.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct GlobError(String);

/// Compiles a pattern for names: `*` and `?` match within one segment, `**` matches any number of segments.
pub fn glob(pattern: &str) -> Result<GlobMatcher, GlobError> {
    let is_plain = |text: &str| !text.contains(SPECIAL);
    let shape = if is_plain(pattern) {
        Shape::Name
    } else if pattern == "**" || pattern.strip_suffix("/**").is_some_and(is_plain) {
        Shape::Prefix
    } else {
        let too_complex = || GlobError(format!("error parsing glob '{pattern}': it is too complex"));
        let mut parser = ParserBuilder::new().utf8(false).dot_matches_new_line(true).build();
        let Ok(expression) = parser.parse(&regex(pattern)?) else { return Err(too_complex()) };
        Shape::Steps(steps(&expression).ok_or_else(too_complex)?)
    };
    Ok(GlobMatcher { text: pattern.into(), shape })
}

/// The regular expression that a pattern stands for.
pub fn regex(pattern: &str) -> Result<String, GlobError> {
    let glob = parsed(pattern).map_err(|error| GlobError(error.to_string()))?;
    Ok(glob.regex().to_owned())
}

fn parsed(pattern: &str) -> Result<Glob, globset::Error> {
    GlobBuilder::new(pattern).literal_separator(true).build()
}

impl GlobMatcher {
    /// The pattern as it was written.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether the pattern matches the whole name.
    pub fn is_match(&self, name: impl AsRef<str>) -> bool {
        let name = name.as_ref();
        match &self.shape {
            Shape::Name => *self.text == *name,
            Shape::Prefix => {
                let prefix = &self.text[..self.text.len() - "**".len()];
                name.starts_with(prefix)
            }
            Shape::Steps(steps) => matches(steps, name.as_bytes()),
        }
    }
}

/// How a pattern is matched.
#[derive(Debug, Clone)]
enum Shape {
    /// A name without wildcards.
    Name,
    /// `**`, alone or after a path without wildcards.
    Prefix,
    /// Any other pattern, as a sequence of steps.
    Steps(Box<[Step]>),
}

/// A part of a pattern. Like globset, this compares bytes, not characters.
#[derive(Debug, Clone)]
enum Step {
    /// Exactly these bytes.
    Text(Box<[u8]>),
    /// One byte from the ranges.
    One(ByteRanges),
    /// Any number of bytes from the ranges, or none.
    Many(ByteRanges),
    /// Any one of several sequences of steps.
    Choice(Box<[Box<[Step]>]>),
}

#[derive(Debug, Clone)]
struct ByteRanges(Box<[RangeInclusive<u8>]>);

impl ByteRanges {
    /// The bytes of a character class; `None` if the class has characters of several bytes.
    fn of(class: &Class) -> Option<Self> {
        let bytes = match class {
            Class::Bytes(bytes) => bytes.clone(),
            Class::Unicode(letters) => letters.to_byte_class()?,
        };
        Some(Self(bytes.iter().map(|range| range.start()..=range.end()).collect()))
    }

    fn contains(&self, byte: u8) -> bool {
        self.0.iter().any(|range| range.contains(&byte))
    }
}

/// Translates a regular expression into steps; `None` for an expression that globset does not write.
fn steps(expression: &Hir) -> Option<Box<[Step]>> {
    let step = match expression.kind() {
        // The only assertions are those for the beginning and the end.
        HirKind::Empty | HirKind::Look(_) => return Some(Box::default()),
        HirKind::Concat(parts) => {
            let parts: Vec<_> = parts.iter().map(steps).collect::<Option<_>>()?;
            return Some(parts.into_iter().flatten().collect());
        }
        HirKind::Literal(literal) => Step::Text(literal.0.clone()),
        // The parser turns a choice such as `{ä,ö}` into a class.
        HirKind::Class(Class::Unicode(letters)) if !letters.is_ascii() => {
            let mut choices: Vec<Box<[Step]>> = Vec::new();
            for letter in letters.iter().flat_map(|range| range.start()..=range.end()) {
                let text = Step::Text(letter.to_string().into_bytes().into());
                choices.push(Box::new([text]));
            }
            Step::Choice(choices.into_boxed_slice())
        }
        HirKind::Class(class) => Step::One(ByteRanges::of(class)?),
        HirKind::Alternation(choices) => Step::Choice(choices.iter().map(steps).collect::<Option<_>>()?),
        HirKind::Repetition(Repetition { min: 0, max, sub, .. }) => match (max, sub.kind()) {
            // An optional part is a choice between nothing and that part.
            (Some(1), _) => Step::Choice([Box::default(), steps(sub)?].into()),
            (None, HirKind::Class(class)) => Step::Many(ByteRanges::of(class)?),
            _ => return None,
        },
        HirKind::Repetition(_) | HirKind::Capture(_) => return None,
    };
    Some([step].into())
}

/// Whether the steps match the whole name.
fn matches(steps: &[Step], name: &[u8]) -> bool {
    // Most patterns of a long list fail here.
    if matches!(steps.first(), Some(Step::Text(text)) if !name.starts_with(text))
        || matches!(steps.last(), Some(Step::Text(text)) if !name.ends_with(text))
    {
        return false;
    }
    let mut reached = vec![false; name.len() + 1];
    reached[0] = true;
    advance(steps, name, &mut reached);
    reached[name.len()]
}

/// Continues a match with more steps. `reached[n]` says whether the steps so far match the first `n` bytes of the name.
fn advance(steps: &[Step], name: &[u8], reached: &mut [bool]) {
    for step in steps {
        if !reached.contains(&true) {
            return;
        }
        match step {
            Step::Text(text) => shift(reached, text.len(), |at| name[at..].starts_with(text)),
            Step::One(bytes) => shift(reached, 1, |at| bytes.contains(name[at])),
            Step::Many(bytes) => {
                for (at, byte) in name.iter().enumerate() {
                    reached[at + 1] |= reached[at] && bytes.contains(*byte);
                }
            }
            Step::Choice(choices) => {
                let before = reached.to_vec();
                reached.fill(false);
                for choice in choices {
                    let mut after = before.clone();
                    advance(choice, name, &mut after);
                    for (by_any_choice, by_this_choice) in reached.iter_mut().zip(after) {
                        *by_any_choice |= by_this_choice;
                    }
                }
            }
        }
    }
}

/// Moves each reached position at which a step `fits` forward by the step's `length`, and drops the other positions.
fn shift(reached: &mut [bool], length: usize, fits: impl Fn(usize) -> bool) {
    for end in (0..reached.len()).rev() {
        reached[end] = end.checked_sub(length).is_some_and(|at| reached[at] && fits(at));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// All texts of up to `length` of these pieces.
    fn texts(pieces: &[&str], length: usize) -> Vec<String> {
        let mut all = vec![String::new()];
        for _ in 0..length {
            let longer = all.iter().flat_map(|text| pieces.iter().map(move |piece| format!("{text}{piece}")));
            all = longer.chain([String::new()]).collect();
        }
        all
    }

    /// Both must refuse the pattern with the same words, or match the same names.
    fn compare_with_globset(pattern: &str, names: &[String]) {
        match (glob(pattern), parsed(pattern)) {
            (Ok(ours), Ok(theirs)) => {
                let theirs = theirs.compile_matcher();
                for name in names {
                    assert_eq!(ours.is_match(name), theirs.is_match(name), "{pattern:?} and {name:?}");
                }
            }
            (ours, theirs) => {
                assert_eq!(ours.err().map(|error| error.0), theirs.err().map(|error| error.to_string()), "{pattern:?}");
            }
        }
    }

    #[test]
    fn all_short_patterns_match_as_in_globset() {
        let names = texts(&["a", "b", "/"], 4);
        for pattern in texts(&["a", "/", "*", "**", "?", "{a,**/b,}"], 4) {
            compare_with_globset(&pattern, &names);
        }
    }

    #[test]
    fn unusual_patterns_match_as_in_globset() {
        let names = texts(&["a", "/", "ä", "ö", "\n", ",", "*", "]"], 3);
        let patterns = "{ä,ö} {ä,a} {[a],ä} [ä] [!ä]? [ä-ö]* ?? [/] [!/] [+-0] []] a] a,a \\* \\ {} {,} {{a,/},ä}* a} [z-a] \
                        [[:alpha:]] {a/**,**} {*a,*/} ä/** ,/**";
        patterns.split(' ').for_each(|pattern| compare_with_globset(pattern, &names));
    }

    proptest! {
        #[test]
        fn any_pattern_matches_as_in_globset(
            pattern in r"([ab/.ä,-]|/|\*\*?|\?|\[[!^]?[ab/ä\]-]{1,3}\]|\{([abä/*?]{0,3},){1,2}[ab/*]{0,3}\}|[{}\[\]\\]){0,7}",
            names in prop::collection::vec("[ab/.ä,\n-]{0,8}", 40),
            filler in "[ab/]{0,3}",
        ) {
            // Random names seldom match a long pattern.
            let similar = pattern.replace('*', &filler).replace('?', "a").replace(SPECIAL, "");
            compare_with_globset(&pattern, &[names, vec![similar]].concat());
        }
    }

    #[test]
    fn names_and_prefixes_are_only_compared() {
        for pattern in ["team/app", "reg.example:5000/team/**", "**"] {
            assert!(!matches!(glob(pattern).unwrap().shape, Shape::Steps(_)), "{pattern}");
        }
    }

    #[test]
    fn a_pattern_that_would_need_backtracking_ends() {
        assert!(!glob(&format!("{}b*", "*{a,aa}".repeat(100))).unwrap().is_match("a".repeat(255)));
    }

    #[test]
    fn a_pattern_that_is_nested_too_deeply_is_refused() {
        let refused = glob(&format!("{}{}", "{a,b".repeat(100), "}".repeat(100))).unwrap_err();
        assert!(refused.to_string().ends_with("too complex"), "{refused}");
    }
}
