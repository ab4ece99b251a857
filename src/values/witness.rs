//! Finds a name that a glob matches, by walking through the automaton of the glob and the rules for names together.

use std::collections::{HashSet, VecDeque};

use flotilla_raft::rules::{GlobMatcher, regex};
use regex_automata::nfa::thompson::{NFA, State};
use regex_automata::util::syntax;

/// The shortest text of these `letters` that the glob matches and that `is_name` accepts.
///
/// Apart from a limit for the length, whether a name can go on must only depend on the punctuation at its end, and an `a`
/// must complete any beginning of a name.
pub(super) fn find(glob: &GlobMatcher, letters: &[u8], is_name: impl Fn(&str) -> bool) -> Option<String> {
    let automaton = NFA::compiler()
        .configure(NFA::config().utf8(false))
        .syntax(syntax::Config::new().utf8(false))
        .build(&regex(glob.as_str()).ok()?)
        .ok()?;
    let (mut queue, mut seen) = (VecDeque::from([(automaton.start_anchored(), String::new())]), HashSet::new());
    while let Some((id, name)) = queue.pop_front() {
        let end: Vec<u8> = name.bytes().rev().take_while(u8::is_ascii_punctuation).take(2).collect();
        if !seen.insert((id, name.is_empty(), end)) {
            continue;
        }
        let state = automaton.state(id);
        let without_letter = match state {
            State::Match { .. } if is_name(&name) => return Some(name),
            // A glob only looks for the beginning and the end.
            State::Look { next, .. } | State::Capture { next, .. } => vec![*next],
            State::BinaryUnion { alt1, alt2 } => vec![*alt1, *alt2],
            State::Union { alternates } => alternates.to_vec(),
            _ => Vec::new(),
        };
        without_letter.into_iter().for_each(|next| queue.push_front((next, name.clone())));
        for &letter in letters {
            let next = match state {
                State::ByteRange { trans } => trans.matches_byte(letter).then_some(trans.next),
                State::Sparse(transitions) => transitions.matches_byte(letter),
                State::Dense(transitions) => transitions.matches_byte(letter),
                _ => break,
            };
            let longer = next.map(|next| (next, format!("{name}{}", char::from(letter))));
            queue.extend(longer.filter(|(_, longer)| is_name(longer) || is_name(&format!("{longer}a"))));
        }
    }
    None
}
