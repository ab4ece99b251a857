//! Searches the texts that a glob matches, by walking through its automaton and the rules for such texts together.

use std::collections::{HashSet, VecDeque};

use flotilla_raft::rules::{GlobMatcher, regex};
use regex_automata::nfa::thompson::{NFA, State};
use regex_automata::util::primitives::StateID;
use regex_automata::util::syntax;

/// The most pairs of states that [`overlaps`] visits.
const PAIRS_MAX: usize = 200_000;

/// The most bytes of names that [`find`] tries.
const TRIED_BYTES_MAX: usize = 100_000;

/// The search has reached its limit, so the glob may or may not match a name.
#[derive(Debug)]
pub(super) struct SearchTooLong;

/// The shortest text of these `letters` that the glob matches and that `is_name` accepts.
///
/// Apart from a limit for the length, whether a name can go on must only depend on the punctuation at its end, and an `a`
/// must complete any beginning of a name.
pub(super) fn find(
    glob: &GlobMatcher,
    letters: &[u8],
    is_name: impl Fn(&str) -> bool,
) -> Result<Option<String>, SearchTooLong> {
    let Some(automaton) = regex(glob.as_str()).ok().as_deref().and_then(compile) else { return Ok(None) };
    let mut tried_bytes = 0;
    let mut queue = VecDeque::from([(automaton.start_anchored(), String::new())]);
    let mut seen = HashSet::new();
    while let Some((id, name)) = queue.pop_front() {
        let end: Vec<u8> = name.bytes().rev().take_while(u8::is_ascii_punctuation).take(2).collect();
        if !seen.insert((id, name.is_empty(), end)) {
            continue;
        }
        let state = automaton.state(id);
        if matches!(state, State::Match { .. }) && is_name(&name) {
            return Ok(Some(name));
        }
        without_letter(state).into_iter().for_each(|next| queue.push_front((next, name.clone())));
        let mut after_last_letter = None;
        for &letter in letters {
            let Some(next) = after(state, letter) else { continue };
            // Of the letters and digits that lead to the same state, one is enough.
            if letter.is_ascii_alphanumeric() && after_last_letter.replace(next) == Some(next) {
                continue;
            }
            let longer = format!("{name}{}", char::from(letter));
            tried_bytes += longer.len();
            if tried_bytes > TRIED_BYTES_MAX {
                return Err(SearchTooLong);
            }
            if is_name(&longer) || is_name(&format!("{longer}a")) {
                queue.push_back((next, longer));
            }
        }
    }
    Ok(None)
}

/// Whether some text matches both a glob and, as a whole, a regular expression for bytes. `None` if the glob is too complex
/// to tell.
pub(crate) fn overlaps(glob: &GlobMatcher, expression: &str) -> Option<bool> {
    let first = compile(&regex(glob.as_str()).ok()?)?;
    let second = compile(&format!("(?-u){expression}"))?;
    let start = (first.start_anchored(), second.start_anchored());
    let mut waiting = vec![start];
    let mut seen = HashSet::from([start]);
    while let Some((in_first, in_second)) = waiting.pop() {
        let one = first.state(in_first);
        let other = second.state(in_second);
        if matches!((one, other), (State::Match { .. }, State::Match { .. })) {
            return Some(true);
        }
        let mut next = Vec::from_iter(without_letter(one).into_iter().map(|id| (id, in_second)));
        next.extend(without_letter(other).into_iter().map(|id| (in_first, id)));
        next.extend((0..=u8::MAX).filter_map(|letter| after(one, letter).zip(after(other, letter))));
        next.dedup();
        waiting.extend(next.into_iter().filter(|pair| seen.insert(*pair)));
        if seen.len() > PAIRS_MAX {
            return None;
        }
    }
    Some(false)
}

fn compile(expression: &str) -> Option<NFA> {
    NFA::compiler()
        .configure(NFA::config().utf8(false))
        .syntax(syntax::Config::new().utf8(false))
        .build(expression)
        .ok()
}

/// The states that follow without reading a letter.
fn without_letter(state: &State) -> Vec<StateID> {
    match state {
        // A glob only looks for the beginning and the end.
        State::Look { next, .. } | State::Capture { next, .. } => vec![*next],
        State::BinaryUnion { alt1, alt2 } => vec![*alt1, *alt2],
        State::Union { alternates } => alternates.to_vec(),
        _ => Vec::new(),
    }
}

/// The state that follows a letter.
fn after(state: &State, letter: u8) -> Option<StateID> {
    match state {
        State::ByteRange { trans } if trans.matches_byte(letter) => Some(trans.next),
        State::Sparse(transitions) => transitions.matches_byte(letter),
        State::Dense(transitions) => transitions.matches_byte(letter),
        _ => None,
    }
}
