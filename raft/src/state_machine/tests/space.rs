//! Quotas for paths, their allowance, and rules that select tags. A name is as long as its content.

use super::memory::Memory;
use super::scenario::{command, digest};
use super::undo::{after, play};
use crate::answer::{Outcome, Refusal};
use crate::records::ManifestRecord;
use crate::rules::Quota;
use crate::state_machine::quotas::content;
use crate::state_machine::{Reader, keys};

pub(super) fn quota(repositories: &str, bytes: u64) -> String {
    format!(r#"space {{"retained":[],"quotas":[{{"repositories":"{repositories}","bytes":{bytes}}}]}}"#)
}

pub(super) fn is_full(memory: &mut Memory, line: &str) -> bool {
    matches!(memory.one(command(line)).result, Err(Refusal::QuotaExceeded { .. }))
}

#[test]
fn deleted_images_and_repositories_share_one_allowance_from_level_10_on() {
    let deletion = "link t/a 123456789 x; put t/a m v1 123456789; delete-manifest t/a m";
    assert!(is_full(&mut after(&format!("level 9; {}; {deletion}", quota("t/**", 10))), "link t/b abcdefghi x"));

    let mut memory = after(&format!("level 10; {}; {deletion}", quota("t{,/**}", 10)));
    play(&mut memory, "link t abcdefghi x; put t n v1 abcdefghi; link t2 0123456789 x");
    for line in ["link t/c z x", "put t/a o v2 123456789", "roll-back t/a v1 m m"] {
        assert!(is_full(&mut memory, line), "{line}");
    }
    play(&mut memory, "shelve t; resume t");
    assert!(is_full(&mut memory, "link t/c z x"));
    play(&mut memory, "roll-back t/a v1 m m");
}

#[test]
fn a_rule_that_selects_tags_collects_by_the_last_tag() {
    let rule = r#"space {"retained":[{"repositories":"app\u0000pr-*","history_ms":null}],"quotas":[]}"#;
    let mut memory = after(&format!("level 10; {rule}"));
    play(&mut memory, "put app pinned - -; put app child - -; put app index pr-1 - child; put app sbom - - - - index");
    play(&mut memory, "put app release pr-2 -; put app release v1 -");
    play(&mut memory, "delete-tag app pr-1; delete-tag app pr-2; delete-tag app v1");
    memory.waited_ms += 2 * 24 * 3600 * 1000;
    play(&mut memory, "collect-untagged app pinned,release,index,child,sbom");
    for (name, stays) in [("pinned", true), ("release", true), ("index", false), ("child", false), ("sbom", false)] {
        let key = keys::manifest(&"app".parse().unwrap(), &digest(name));
        assert_eq!(memory.row::<ManifestRecord>(&key).is_some(), stays, "{name}");
    }
}

proptest::proptest! {
    #[test]
    fn a_deep_path_counts_like_a_short_one_and_leaves_nothing(
        choices in proptest::collection::vec((0..13_u8, 0..3_usize, 0..3_u8), 20..100),
    ) {
        let mut memory = after(r#"level 10; rules - {"history_ms":30000,"garbage_grace_ms":10000}"#);
        let finish = |memory: &mut Memory, line: &str| (0..9).any(|_| memory.one(command(line)).result != Ok(Outcome::Unfinished));
        let places = ["a/b/c/d", "a/b/c/d/e", "a/b/c/d/e/f"];
        for (what, place, name) in choices {
            let place = places[place];
            let blob = name % 2;
            let line = match what {
                0 | 1 => format!("link {place} b{blob} x"),
                2 => format!("unlink {place} b{blob}"),
                3..=5 => format!("put {place} m{name} t{name} b{blob}"),
                6 | 7 => format!("delete-manifest {place} m{name}"),
                8 => format!("shelve {place}"),
                9 => format!("delete-repository {place}"),
                10 => format!("revive {place} m{name}"),
                11 => quota(&format!("{place}{{,/**}}"), 1000),
                _ => "collect 100".to_owned(),
            };
            assert!(finish(&mut memory, &line));
        }
        play(&mut memory, &quota("a/b/c/d{,/**}", 1000));
        let of = |path| content(&memory, &Quota::for_path(path, 0), None).unwrap();
        assert_eq!(of("a/b/c/d"), of("a"));
        for place in places {
            assert!(finish(&mut memory, &format!("shelve {place}")));
        }
        for prefix in [keys::dormant_size(""), keys::last_tags(), keys::folder("")] {
            assert_eq!(memory.scan(&prefix, None, 1).unwrap(), []);
        }
    }
}
