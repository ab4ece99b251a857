//! Nodes know each other: the scenario `peers`, each part by itself.

use crate::fixture::runs;

runs! {
    peers:
    who_does_not_have_the_secret_is_refused,
    the_secret_is_rotated_under_load_without_a_failed_request,
    #[ignore = "slow"]
    another_cluster_at_the_address_of_a_lost_node_stops_nobody,
    a_node_grows_into_a_cluster_by_a_copy_of_its_secret,
}
