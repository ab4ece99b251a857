//! Patterns for names. Where one protects something but can match nothing, the mistake would go unnoticed until it is
//! too late: the rule exists, but nothing is protected.

use flotilla_raft::rules::{GlobMatcher, glob};
use flotilla_raft::{RepositoryName, Tag};

use super::name::looks_like_host;
use super::{regex_habits, text, witness};

/// Longer patterns, in bytes, are not searched for a name that they match. That would take too long.
const SEARCHED_MAX: usize = 1024;

/// The names that a pattern is compared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Names {
    Tags,
    Repositories,
    /// `REGISTRY/REPOSITORY`
    Images,
    /// The namespaces of Kubernetes.
    Namespaces,
}

impl Names {
    /// Whether such a name can contain a character.
    fn can_have(self, letter: char) -> bool {
        letter.is_ascii_lowercase()
            || letter.is_ascii_digit()
            || "._-".contains(letter)
            || match self {
                Self::Tags => letter.is_ascii_uppercase(),
                Self::Repositories => letter == '/',
                Self::Images => "/:".contains(letter),
                Self::Namespaces => false,
            }
    }

    fn includes(self, name: &str) -> bool {
        match self {
            Self::Tags => name.parse::<Tag>().is_ok(),
            Self::Repositories => name.parse::<RepositoryName>().is_ok(),
            // An IPv6 address is not part of the pattern, which then begins with the port or the path.
            Self::Images => {
                Self::Repositories.includes(&name.strip_prefix([':', '/']).unwrap_or(name).replace(':', "."))
            }
            Self::Namespaces => Self::Repositories.includes(name) && !name.contains(['.', '_', '/']),
        }
    }

    /// One of these names that a glob matches.
    fn example(self, glob: &GlobMatcher) -> Result<Option<String>, witness::SearchTooLong> {
        let letters: Vec<u8> = (0..128).filter(|letter| self.can_have(char::from(*letter))).collect();
        let obvious = Some(glob.as_str().replace('*', "a")).filter(|name| self.includes(name) && glob.is_match(name));
        if obvious.is_some() { Ok(obvious) } else { witness::find(glob, &letters, |name| self.includes(name)) }
    }

    fn one(self) -> &'static str {
        match self {
            Self::Tags => "tag",
            Self::Repositories => "name of a repository",
            Self::Images => "name of an image",
            Self::Namespaces => "namespace",
        }
    }
}

/// A part of a pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    /// A character that stands for itself.
    Letter(char),
    /// `*`, `?` or a class such as `[0-9]`.
    Wildcard,
    /// A brace, or a comma within braces.
    Choice,
}

/// The parts of a pattern, with their positions in bytes.
fn parts(pattern: &str) -> Vec<(usize, Part)> {
    let mut parts = Vec::new();
    let mut depth = 0_usize;
    let mut letters = pattern.char_indices().peekable();
    while let Some((at, letter)) = letters.next() {
        let part = match letter {
            '\\' => Part::Letter(letters.next().map_or('\\', |(_, escaped)| escaped)),
            '*' | '?' => Part::Wildcard,
            '[' => {
                letters.next_if(|(_, letter)| "!^".contains(*letter));
                // A bracket at the beginning belongs to the class, and so does `[:digit:]`.
                letters.next_if(|(_, letter)| *letter == ']');
                while let Some((at, _)) = letters.next().filter(|(_, letter)| *letter != ']') {
                    let name = pattern[at..].strip_prefix("[:").and_then(|rest| rest.split_once(":]"));
                    if let Some((name, _)) = name {
                        letters.by_ref().take(name.chars().count() + 3).for_each(drop);
                    }
                }
                Part::Wildcard
            }
            '{' => {
                depth += 1;
                Part::Choice
            }
            '}' => {
                depth = depth.saturating_sub(1);
                Part::Choice
            }
            ',' if depth > 0 => Part::Choice,
            letter => Part::Letter(letter),
        };
        parts.push((at, part));
    }
    parts
}

/// Splits a text that lists several patterns, such as `v*, latest`.
pub(crate) fn listed(pattern: &str) -> Vec<&str> {
    let mut listed = Vec::new();
    let mut begin = 0;
    for (at, _) in parts(pattern).into_iter().filter(|(_, part)| *part == Part::Letter(',')) {
        listed.push(pattern[begin..at].trim());
        begin = at + 1;
    }
    listed.push(pattern[begin..].trim());
    listed
}

/// Why a pattern can match nothing; `None` if it can, is too complex to tell, or is no glob at all.
fn obstacle(names: Names, pattern: &str) -> Option<String> {
    wrong_part(names, pattern).or_else(|| {
        if pattern.len() > SEARCHED_MAX {
            return None;
        }
        let glob = glob(pattern).ok()?;
        names.example(&glob).ok()?.is_none().then(|| format!("no {} can have this form", names.one()))
    })
}

/// The part that keeps a pattern, or one of its choices in braces, from matching, if a single part does.
fn wrong_part(names: Names, pattern: &str) -> Option<String> {
    // At the beginning, this also matches nothing at all, so its slash is no obstacle.
    let rest = if names == Names::Images { pattern } else { pattern.trim_start_matches("**/") };
    let parts = parts(rest);
    let one = names.one();
    if parts.is_empty() {
        return pattern.is_empty().then(|| "it is empty".to_owned());
    }
    let other = parts.iter().find_map(|(_, part)| match part {
        Part::Letter(letter) if !names.can_have(*letter) => Some(letter),
        _ => None,
    });
    if let Some(letter) = other {
        return Some(format!("no {one} can contain {letter:?}"));
    }
    if names == Names::Tags {
        let is_word = !matches!(parts.first(), Some((_, Part::Letter('.' | '-'))));
        return (!is_word).then(|| "no tag can begin with '.' or '-'".to_owned());
    }
    let segments: Vec<_> = parts.split(|(_, part)| *part == Part::Letter('/')).collect();
    // The registry may have a port.
    let skipped = usize::from(names == Names::Images);
    segments.into_iter().skip(skipped).find_map(|segment| {
        let letters = segment.iter().map(|(_, part)| match part {
            Part::Letter(letter) => Some(*letter),
            _ => None,
        });
        // Only segments without wildcards can be compared completely.
        let plain = letters.collect::<Option<String>>()?;
        match plain.parse::<RepositoryName>() {
            _ if plain.is_empty() => Some("there is nothing before or after a slash".to_owned()),
            parsed => parsed.err().map(|invalid| invalid.to_string()),
        }
    })
}

/// What the author of an impossible pattern probably meant.
fn correction(names: Names, pattern: &str) -> String {
    let listed = listed(pattern);
    if listed.len() > 1 {
        let corrected: Vec<_> = listed.into_iter().map(|one| correction(names, one)).collect();
        return format!("{{{}}}", corrected.join(","));
    }
    let mut text = regex_habits::as_glob(pattern.trim()).unwrap_or_else(|| pattern.trim().to_owned());
    if names == Names::Tags {
        return text.rsplit([':', '/']).next().unwrap_or_default().replace("**", "*");
    }
    let (scheme, rest) = text.split_once("://").unwrap_or(("", &text));
    // In `docker://team/app`, the first segment is not a registry.
    let has_host =
        scheme.starts_with("http") || (!scheme.is_empty() && rest.split('/').next().is_some_and(looks_like_host));
    text = rest.to_lowercase();
    if names == Names::Repositories {
        // `registry:5000/app` or `app:v1`
        text = match text.split_once('/') {
            Some((registry, path)) if has_host || registry.contains(':') => path.to_owned(),
            _ => text,
        };
        text = text.split(':').next().unwrap_or_default().to_owned();
    }
    let is_folder = text.ends_with('/');
    let segments: Vec<_> = text.split('/').filter(|segment| !segment.is_empty()).collect();
    segments.join("/") + if is_folder { "/**" } else { "" }
}

/// Checks that a pattern can match a name.
///
/// # Errors
/// It cannot. The message says why, and what to write instead.
pub(crate) fn check(names: Names, pattern: &str) -> Result<(), String> {
    let Some(obstacle) = obstacle(names, pattern) else { return Ok(()) };
    let correction = correction(names, pattern);
    let advice = match self::obstacle(names, &correction) {
        // In a retention rule, the correction would delete the images of others.
        None if pattern.starts_with("/*") || pattern.replace("://", "").contains("//*") => {
            format!("; if a name is missing there, as from an empty variable, add it: {correction:?} would match more")
        }
        None => format!("; write {correction:?}"),
        Some(_) => String::new(),
    };
    let note = regex_habits::note(pattern);
    Err(format!("{pattern:?} matches nothing, because {obstacle}{note}{advice}"))
}

/// Compiles a pattern. If it `is_new`, it must be able to match something. Documents that were stored by an earlier
/// release stay in force as they are.
///
/// # Errors
/// It is invalid. The message contains the reason.
pub(crate) fn compile(names: Names, pattern: &str, is_new: bool) -> Result<GlobMatcher, String> {
    if is_new {
        check(names, pattern)?;
    }
    compile_pattern(pattern)
}

/// Checks that each `**` in a pattern stands for whole path segments. Elsewhere, it would mean the same as `*`.
///
/// # Errors
/// A `**` is next to other characters. The message contains a correction.
pub(crate) fn check_stars(pattern: &str) -> Result<(), String> {
    let stands_alone = |(at, stars): (usize, &str)| {
        let before = &pattern[..at];
        let after = &pattern[at + stars.len()..];
        (before.is_empty() || before.ends_with(['/', '{', ',']))
            && (after.is_empty() || after.starts_with(['/', '}', ',']))
    };
    match pattern.match_indices("**").all(stands_alone) {
        true => Ok(()),
        false => Err("** must be a whole path segment, as in evil/** or **/nginx; use * within a segment".into()),
    }
}

/// Compiles a pattern for names.
///
/// # Errors
/// It is invalid. The message contains the reason.
pub(crate) fn compile_pattern(pattern: &str) -> Result<GlobMatcher, String> {
    check_stars(pattern)?;
    glob(pattern).map_err(|error| error.to_string())
}

/// Compiles a pattern that selects repositories in an option or a request.
pub(crate) fn filter(pattern: &str) -> Result<GlobMatcher, String> {
    let pattern = text::bare(pattern);
    check(Names::Repositories, pattern)?;
    glob(pattern).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn what_can_match_nothing_is_refused_with_a_correction() {
        for (names, pattern, corrected) in [
            (Names::Tags, "v*, latest", Some("{v*,latest}")),
            (Names::Tags, " v*", Some("v*")),
            (Names::Tags, "^v.*$", Some("v*")),
            (Names::Tags, "web:v*", Some("v*")),
            (Names::Tags, "app/v*", Some("v*")),
            (Names::Tags, "-rc*", None),
            (Names::Tags, "^v(1|2)$", Some("v{1,2}")),
            (Names::Tags, "latest|main", Some("{latest,main}")),
            (Names::Tags, ".*", Some("*")),
            (Names::Tags, "^[0-9a-f]{40}$", None),
            (Names::Tags, "", None),
            (Names::Repositories, "Prod/**", Some("prod/**")),
            (Names::Repositories, "/prod/**", Some("prod/**")),
            (Names::Repositories, "prod/", Some("prod/**")),
            (Names::Repositories, "prod//app", Some("prod/app")),
            (Names::Repositories, "prod/app:v1", Some("prod/app")),
            (Names::Repositories, "https://reg.example/prod/**", Some("prod/**")),
            (Names::Repositories, "reg.example:5000/prod/**", Some("prod/**")),
            (Names::Repositories, "prod/**, team/**", Some("{prod/**,team/**}")),
            (Names::Repositories, "prod-/**", None),
            (Names::Repositories, "", None),
            (Names::Repositories, "[A-Z]*/**", Some("[a-z]*/**")),
            (Names::Repositories, "prod/.*", Some("prod/**")),
            (Names::Repositories, "*-", None),
            (Names::Namespaces, "prod,dev", Some("{prod,dev}")),
            (Names::Images, "quay.io/evil/", Some("quay.io/evil/**")),
            (Names::Images, "quay.io//evil/**", Some("quay.io/evil/**")),
            (Names::Images, "quay.io/evil /app", None),
        ] {
            let refused = check(names, pattern).expect_err(pattern);
            let advice = corrected.map(|corrected| format!("; write {corrected:?}"));
            assert_eq!(refused.split_once("; write").is_some(), advice.is_some(), "{refused}");
            assert!(refused.ends_with(&advice.unwrap_or_default()), "{pattern}: {refused}");
        }
    }

    #[test]
    fn a_refusal_names_the_syntax_of_other_tools() {
        for (pattern, said) in
            [("^v.*$", "not regular expressions"), ("!dev", "cannot exclude"), (">=1.0", "not ranges")]
        {
            let refused = check(Names::Tags, pattern).expect_err(pattern);
            assert!(refused.contains(said), "{refused}");
        }
    }

    #[test]
    fn what_can_match_something_is_accepted() {
        for (names, pattern) in [
            (Names::Tags, "V*"),
            (Names::Tags, "{v*,latest}"),
            (Names::Tags, "[^a-z]*"),
            (Names::Tags, "[[:digit:]]*.[!]x]"),
            (Names::Tags, "?"),
            (Names::Repositories, "**"),
            (Names::Repositories, "{prod,team/{a,b}}/**"),
            (Names::Repositories, "prod-*/app__x"),
            (Names::Repositories, "reg.example/prod/**"),
            (Names::Images, "**/nginx"),
            (Names::Images, "{quay.io/evil,docker.io/x}/**"),
            (Names::Images, "reg:5000/a-b/*"),
        ] {
            assert_eq!(check(names, pattern), Ok(()), "{pattern}");
        }
    }

    #[test]
    fn a_costly_search_is_given_up() {
        let choices = Vec::from_iter((0..150).map(|number| format!("*{number:x}?"))).join(",");
        let pattern = format!("{}{{{choices}}}??", "a".repeat(200));
        assert!(Names::Repositories.example(&glob(&pattern).unwrap()).is_err());
        assert_eq!(check(Names::Repositories, &pattern), Ok(()));
    }

    #[test]
    fn two_stars_stand_for_whole_parts_of_a_name() {
        for pattern in ["**", "a/**", "**/b", "a/**/b", "{a/**,b}", "a*b", "{**/a,**}"] {
            assert_eq!(check_stars(pattern), Ok(()), "{pattern}");
        }
        for pattern in ["a**", "**b", "a**/b", "a/**b", "***", "a/****"] {
            assert!(check_stars(pattern).is_err(), "{pattern}");
        }
    }

    proptest! {
        #[test]
        fn an_accepted_pattern_matches_a_name_that_can_exist(
            pattern in r"([abA0._/-]|\*\*?|\?|\[!?[aA._-]\]|\{[a./*-]{1,2},[a_/]\}){0,6}",
        ) {
            let Ok(glob) = glob(&pattern) else { return Ok(()) };
            if check(Names::Repositories, &pattern).is_ok() {
                let name: RepositoryName = Names::Repositories.example(&glob).unwrap().unwrap().parse().unwrap();
                prop_assert!(glob.is_match(name.as_str()), "{}", name);
            }
            if check(Names::Tags, &pattern).is_ok() {
                let tag: Tag = Names::Tags.example(&glob).unwrap().unwrap().parse().unwrap();
                prop_assert!(glob.is_match(tag.as_str()), "{}", tag);
            }
        }

        /// A refused pattern was never of use.
        #[test]
        fn whatever_matches_a_name_is_accepted(
            tag in "[A-Za-z0-9_][A-Za-z0-9._-]{0,3}",
            repository in "[a-z0-9]{1,2}(/[a-z0-9]{1,2}){0,2}",
            pattern in r"([a-zA-Z0-9.,/_-]|\*\*?|\?|\[[!^]?[a-z\]-][a-z]?\]|\[\[:alpha:\]\]|\{[a-z*]{1,2},[a-z]\}|\\[a-z*,]){0,5}",
        ) {
            for (names, name) in [(Names::Tags, tag), (Names::Repositories, repository)] {
                if flotilla_raft::rules::glob(&pattern).is_ok_and(|glob| glob.is_match(&name)) {
                    prop_assert_eq!(check(names, &pattern), Ok(()), "{} matches {}", pattern, name);
                }
            }
        }
    }
}
