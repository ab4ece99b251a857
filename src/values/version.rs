//! The order of tags as versions.

/// A run of digits or of letters. A number is before a word, and a longer number after a shorter one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Piece {
    Number(usize, String),
    Word(String),
}

/// Sorts `v1.9.0` before `1.10.0-rc.2`, and that before `1.10.0`. Tags that are no versions come first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    numbers: Vec<Piece>,
    is_release: bool,
    rest: Vec<Piece>,
}

impl Version {
    pub(crate) fn of(tag: &str) -> Self {
        let text = tag.strip_prefix(['v', 'V']).unwrap_or(tag);
        let (numbers, rest) =
            text.split_at(text.find(|it: char| !it.is_ascii_digit() && it != '.').unwrap_or(text.len()));
        // The beginning of a commit's id is no version, whether or not it has a letter.
        let is_commit = tag.len() >= 7 && tag.bytes().all(|it| it.is_ascii_hexdigit()) && !rest.is_empty();
        if is_commit || !numbers.starts_with(|first: char| first.is_ascii_digit()) {
            return Self { numbers: Vec::new(), is_release: false, rest: pieces(tag) };
        }
        Self { numbers: pieces(numbers), is_release: rest.is_empty(), rest: pieces(rest) }
    }
}

fn pieces(text: &str) -> Vec<Piece> {
    let runs = text.as_bytes().chunk_by(|one, other| one.is_ascii_digit() == other.is_ascii_digit());
    let piece = |run: &[u8]| {
        let run = String::from_utf8_lossy(run);
        let digits = run.trim_start_matches('0');
        match run.trim_matches(['.', '-', '_']) {
            "" => None,
            _ if run.starts_with(|first: char| first.is_ascii_digit()) => {
                Some(Piece::Number(digits.len(), digits.into()))
            }
            word => Some(Piece::Word(word.to_owned())),
        }
    };
    runs.filter_map(piece).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_sorted_by_their_numbers() {
        let sorted = [
            "9f1c0a7",
            "latest",
            "main-9",
            "main-10",
            "1.2",
            "v1.8.0",
            "v1.9.0",
            "1.10.0-alpha",
            "1.10.0-rc.2",
            "1.10.0-rc.10",
            "1.10.0",
            "v2",
            "2026.01.02",
            "99999999999999999999999",
        ];
        assert!(sorted.is_sorted_by(|one, other| Version::of(one) < Version::of(other)));
    }
}
