//! The order in which a reader asks nodes for content. Readers are other nodes, and the machines that `node-setup`
//! configures.

/// Where a node or a machine that reads content stands among the others.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReaderPlace<'a> {
    /// Its zone; empty if it has none, or should prefer none.
    pub(crate) zone: &'a str,
    /// Readers with consecutive turns begin with different nodes. A hash spreads many readers just as well.
    pub(crate) turn: u64,
}

/// Orders nodes for a reader: first those in its own zone, then the others. Within both groups, readers are spread
/// evenly, and so are the readers of a node that fails.
pub(crate) fn nearest_first<T>(nodes: Vec<T>, zone_of: impl Fn(&T) -> &str, reader: ReaderPlace<'_>) -> Vec<T> {
    let (near, far) = nodes.into_iter().partition(|node| !reader.zone.is_empty() && zone_of(node) == reader.zone);
    let mut ordered = permutation(near, reader.turn);
    ordered.extend(permutation(far, reader.turn));
    ordered
}

/// The permutation of `nodes` with this number.
fn permutation<T>(mut nodes: Vec<T>, mut number: u64) -> Vec<T> {
    let mut ordered = Vec::with_capacity(nodes.len());
    while !nodes.is_empty() {
        let choices = nodes.len() as u64;
        ordered.push(nodes.remove((number % choices) as usize));
        number /= choices;
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The letter of a node's name is its zone.
    fn ordered(zone: &str, turn: u64) -> Vec<&'static str> {
        nearest_first(vec!["a1", "b1", "c1", "a2", "b2", "c2"], |name| &name[..1], ReaderPlace { zone, turn })
    }

    #[test]
    fn the_own_zone_comes_first_and_its_nodes_take_turns() {
        assert_eq!(ordered("b", 0), ["b1", "b2", "a1", "c1", "a2", "c2"]);
        assert_eq!(ordered("b", 1), ["b2", "b1", "c1", "a1", "a2", "c2"]);
    }

    #[test]
    fn readers_without_a_near_node_are_spread_evenly_even_when_their_first_node_fails() {
        for zone in ["", "z"] {
            let mut first_two: Vec<_> = (0..30).map(|turn| ordered(zone, turn)[..2].to_vec()).collect();
            first_two.sort();
            first_two.dedup();
            assert_eq!(first_two.len(), 6 * 5, "each pair of nodes occurs once");
        }
    }
}
