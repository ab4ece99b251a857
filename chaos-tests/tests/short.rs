//! Short forms of the scenarios, one cluster at a time: the nodes of two would share too few processors.

use chaos_tests::scenarios::{self, AdmissionSize, CatchUp};
use tokio::sync::Mutex;

static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

/// Runs a scenario that needs namespaces of its own.
async fn enclosed(scenario: &str) -> anyhow::Result<()> {
    let arguments = ["--seed".to_owned(), seed().to_string()];
    scenarios::enclosed(arguments.into_iter().chain(scenario.split(' ').map(str::to_owned))).await
}

fn seed() -> u64 {
    let seed = std::env::var("FLOTILLA_SEED").ok().and_then(|text| text.parse().ok());
    let seed = seed.unwrap_or_else(rand::random);
    println!("seed {seed}");
    seed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault test"]
async fn in_kubernetes_a_pod_runs_a_pushed_image_and_the_service_survives_a_dead_machine() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    scenarios::enclosed_for_machines(["kubernetes", "short"].map(str::to_owned)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pushes_survive_the_death_of_the_leader() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    scenarios::kill_leader(3, seed()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_pushes_survive_the_death_of_all_nodes() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    scenarios::kill_all(2, seed()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault test"]
async fn a_node_that_missed_more_than_the_log_keeps_catches_up() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    let size = CatchUp { writes: 2_400, snapshot_every: 300, keep: 100 };
    scenarios::catch_up(size, seed()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault test"]
async fn a_big_blob_goes_through_in_little_memory() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    scenarios::big_blob(96, seed()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault test"]
async fn without_a_quorum_pulls_go_on_and_pushes_are_refused_at_once() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    scenarios::no_quorum(seed()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault test"]
async fn many_clients_push_and_pull_at_once_without_an_error() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    scenarios::clients(40, seed()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault test"]
async fn a_watcher_sees_every_change_once_although_its_node_is_killed() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    scenarios::watch(600, 2).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault test"]
async fn a_push_that_races_with_collection_keeps_its_blobs_or_is_told() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    scenarios::garbage(200, false, seed()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault test"]
async fn what_was_acknowledged_survives_collection_and_the_death_of_all_nodes() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    scenarios::garbage(150, true, seed()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault test"]
async fn reviews_are_answered_alike_and_in_time_while_the_leader_is_killed() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    scenarios::admission(AdmissionSize { reviews: 3_000, kills: 1 }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault test"]
async fn full_disks_serve_pulls_and_recover_by_themselves() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    enclosed("full-disk").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault test"]
async fn a_mix_of_all_faults_loses_nothing() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    enclosed("run --minutes 1").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs test tools"]
async fn acknowledged_pushes_survive_a_power_cut() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    enclosed("crash --times 1").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault test"]
async fn one_undo_takes_back_an_incident_although_the_leader_is_killed() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    scenarios::incident(24, seed()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn images_keep_their_promises_while_no_time_passes() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    chaos_tests::life::seeds_in_real_time(&[7, 8, 9]).await
}

/// The seeds are fixed, so that a change only fails for its own faults. Each release has new ones in `make gate`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs test tools"]
async fn images_keep_their_promises_through_their_whole_life() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    chaos_tests::life::scenarios_and_seeds(&[1, 2, 3, 4, 5, 6]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs test tools"]
async fn a_browser_finds_images_and_sees_pushes() -> anyhow::Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    scenarios::pages(scenarios::PagesOptions::short()).await
}
