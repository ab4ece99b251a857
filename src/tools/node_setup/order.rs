//! The order in which the containerd of a machine tries the nodes.

use std::fs;
use std::path::Path;

use flotilla_storage::{Algorithm, Digest};

use crate::kubernetes::mirrors::{MirrorObjects, Seen};
use crate::peers::order::{ReaderPlace, nearest_first};

/// A node, as containerd reaches it.
pub(super) struct ZonedUrl {
    pub(super) url: String,
    /// Empty if it has none.
    pub(super) zone: String,
}

/// The zone whose nodes a machine tries first.
#[derive(Debug, PartialEq)]
pub(super) enum Preference {
    /// All nodes are equally near.
    Any,
    Zone(String),
    /// The API server has not answered since this process started. The files may still have the right order.
    Unknown,
}

impl Preference {
    /// `own_zone` is that of the machine: empty if it has none, and `None` if its Node has never been read.
    pub(super) fn of(own_zone: Option<&str>, objects: &MirrorObjects) -> Self {
        match own_zone {
            Some("") => Self::Any,
            _ if matches!(objects.authority, Seen::Unknown(_)) => Self::Unknown,
            _ if objects.zones.is_empty() => Self::Any,
            Some(zone) => Self::Zone(zone.to_owned()),
            None => Self::Unknown,
        }
    }
}

/// The URLs of the nodes, in the order for the machine with this [`turn`].
pub(super) fn urls(mirrors: Vec<ZonedUrl>, preference: &Preference, turn: u64) -> Vec<String> {
    let zone = match preference {
        Preference::Zone(zone) => zone.as_str(),
        Preference::Any | Preference::Unknown => "",
    };
    let ordered = nearest_first(mirrors, |mirror| mirror.zone.as_str(), ReaderPlace { zone, turn });
    ordered.into_iter().map(|mirror| mirror.url).collect()
}

/// A number that stays the same for a machine, and spreads machines evenly over the nodes. Cloned machines share their
/// id, so the name of the Node or the host counts, too. A directory with neither keeps the order of the options.
pub(super) fn turn(root: &Path, node_name: Option<&str>) -> u64 {
    let read = |file: &str| fs::read_to_string(root.join(file)).unwrap_or_default();
    let id = read("etc/machine-id");
    let name = node_name.map_or_else(|| read("proc/sys/kernel/hostname"), str::to_owned);
    if id.is_empty() && name.is_empty() {
        return 0;
    }
    let digest = Digest::of(Algorithm::Sha256, format!("{} {}", id.trim(), name.trim()).as_bytes());
    u64::from_be_bytes(*digest.as_bytes().first_chunk().expect("a digest has more than eight bytes"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// How many of 600 cloned machines begin with each of six nodes. The letter of a node's name is its zone.
    fn first_nodes(preference: &Preference) -> BTreeMap<String, usize> {
        let root = tempfile::tempdir().expect("a directory");
        fs::create_dir(root.path().join("etc")).expect("created");
        fs::write(root.path().join("etc/machine-id"), "0123456789abcdef0123456789abcdef\n").expect("written");
        let mut counts = BTreeMap::new();
        for number in 0..600 {
            let mirrors = ["a1", "b1", "c1", "a2", "b2", "c2"]
                .map(|name| ZonedUrl { url: name.to_owned(), zone: name[..1].to_owned() });
            let name = format!("worker-{number}");
            let mut ordered = urls(mirrors.into(), preference, turn(root.path(), Some(name.as_str())));
            assert_eq!(ordered.len(), 6, "the other zones are still tried");
            *counts.entry(ordered.remove(0)).or_default() += 1;
        }
        counts
    }

    #[test]
    fn cloned_machines_are_spread_over_the_nodes_of_their_zone() {
        let counts = first_nodes(&Preference::Zone("b".to_owned()));
        assert!(counts.keys().eq(["b1", "b2"]), "{counts:?}");
        assert!(counts.values().all(|count| *count > 250), "{counts:?}");
    }

    #[test]
    fn without_a_node_in_a_preferred_zone_machines_are_spread_over_all_nodes() {
        for preference in [Preference::Any, Preference::Zone("d".to_owned())] {
            let counts = first_nodes(&preference);
            assert!(counts.len() == 6 && counts.values().all(|count| *count > 70), "{counts:?}");
        }
    }

    #[test]
    fn silence_of_the_api_server_is_not_taken_for_the_absence_of_zones() {
        let silent = MirrorObjects { authority: Seen::Unknown("no answer".to_owned()), ..MirrorObjects::default() };
        let zones = BTreeMap::from([("flotilla-0".to_owned(), "a".to_owned())]);
        let published = MirrorObjects { zones, ..MirrorObjects::default() };
        assert_eq!(Preference::of(Some("a"), &published), Preference::Zone("a".to_owned()));
        assert_eq!(Preference::of(Some("a"), &silent), Preference::Unknown);
        assert_eq!(Preference::of(None, &published), Preference::Unknown);
        assert_eq!(Preference::of(Some(""), &published), Preference::Any);
        assert_eq!(Preference::of(None, &MirrorObjects::default()), Preference::Any);
    }
}
