//! Tests how versions of the scanner's keys combine.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

fn new_pem() -> String {
    rcgen::KeyPair::generate().unwrap().public_key_pem()
}

fn stored(keys: &ScannerKeys) -> ScannerKeys {
    ScannerKeys::parse(&keys.text(level::ONE_WRITER).unwrap()).unwrap()
}

fn with_login(pem: &str) -> ScannerKeys {
    let mut keys = ScannerKeys::default();
    keys.set_login(pem, "a".repeat(64)).unwrap();
    keys
}

fn retired(keys: &ScannerKeys) -> ScannerKeys {
    let mut keys = keys.clone();
    keys.retire_key();
    stored(&keys)
}

fn joined(own: &ScannerKeys, other: &ScannerKeys, is_trusted: bool) -> ScannerKeys {
    let mut own = own.clone();
    own.add_site(other, is_trusted);
    stored(&own)
}

fn sets(keys: &ScannerKeys) -> [BTreeSet<Digest>; 3] {
    [keys.signers.keys().copied().collect(), keys.retired.clone(), keys.revoked.clone()]
}

#[test]
fn order_grouping_and_repetition_do_not_matter() {
    let pems = [(); 4].map(|()| new_pem());
    for seed in 0..100 {
        let mut random = StdRng::seed_from_u64(seed);
        let [a, b, c] = [(); 3].map(|()| {
            let mut keys = ScannerKeys::default();
            for _ in 0..random.random_range(0..4) {
                let mut other = with_login(pems.choose(&mut random).unwrap());
                match random.random_range(0..4) {
                    0 => other.retire_key(),
                    1 => other.revoked.extend(other.current()),
                    _ => {}
                }
                keys.add_site(&stored(&other), random.random());
                keys.add_backup(&stored(&with_login(pems.choose(&mut random).unwrap())));
            }
            stored(&keys)
        });
        let union = |one: &ScannerKeys, other: &ScannerKeys| joined(one, other, true);
        assert_eq!(sets(&union(&a, &b)), sets(&union(&b, &a)), "{seed}");
        assert_eq!(sets(&union(&union(&a, &b), &c)), sets(&union(&a, &union(&b, &c))), "{seed}");
        assert_eq!(sets(&union(&union(&a, &b), &b)), sets(&union(&a, &b)), "{seed}");
        assert_eq!(union(&a, &b).login, a.login.filter(|login| !b.has_retired(login.key)), "{seed}");
    }
}

#[test]
fn a_replica_retires_keys_but_adds_no_trust() {
    let primary = with_login(&new_pem());
    let replica = joined(&with_login(&new_pem()), &primary, true);
    assert_eq!(replica.signers.len(), 2);
    assert_eq!(sets(&joined(&primary, &replica, false)), sets(&primary));

    let after = joined(&primary, &retired(&replica), false);
    assert!(after.has_retired(replica.current().unwrap()) && after.signers.len() == 1 && after.login.is_some());
    assert_eq!(ScannerKeys::parse(&after.text(level::FLOOR).unwrap()).unwrap().level(), level::FLOOR);
    let lost = joined(&primary, &retired(&primary), false);
    assert!(lost.login.is_none() && lost.awaits_key && lost.signers.len() == 1);
}

#[test]
fn a_backup_only_fills_an_empty_login_and_brings_back_no_retired_key() {
    let [own, backup] = [(); 2].map(|()| with_login(&new_pem()));
    for (mut keys, login) in [(own.clone(), own.login), (retired(&own), backup.login), (retired(&backup), None)] {
        keys.add_backup(&backup);
        assert_eq!(stored(&keys).login, login);
    }
}

#[test]
fn a_key_about_which_the_sites_disagreed_before_the_upgrade_keeps_working() {
    let shared = with_login(&new_pem());
    let noted = |keys: &ScannerKeys, note: &str| {
        let text = format!("{}{note}: ['{}']\n", keys.text(level::FLOOR).unwrap(), shared.current().unwrap());
        ScannerKeys::parse(&text).unwrap()
    };
    let primary = joined(&noted(&shared, "retired_elsewhere"), &retired(&shared), false);
    assert!(primary.login.is_some() && primary.is_current_retired_elsewhere());
    assert!(joined(&shared, &noted(&retired(&shared), "retired_only_here"), false).login.is_some());
    assert!(!retired(&primary).is_current_retired_elsewhere());
}

#[test]
fn only_an_author_who_has_read_the_document_revokes_a_key_by_leaving_it_out() {
    let first = with_login(&new_pem());
    for has_read in [false, true] {
        let mut keys = retired(&first);
        keys.apply(&with_login(&new_pem()), has_read).unwrap();
        assert_eq!(stored(&keys).has_revoked(first.current().unwrap()), has_read);
        assert!(keys.apply(&first, has_read).is_err());
    }
}
