//! The API that Flotilla adds to the OCI Distribution API, under `/api/v1`, with one file or folder for each resource. Also the
//! probes and metrics. The command line and the OpenAPI description use the same types for requests and responses.
//!
//! A handler **never** reads a repository except through the client's [view](crate::registry::view).

pub(crate) mod access;
pub(crate) mod account;
pub(crate) mod admission;
pub(crate) mod audit;
pub(crate) mod blocks;
pub(crate) mod cache_notes;
pub(crate) mod cluster;
pub(crate) mod deleted_images;
pub(crate) mod deletions;
pub(crate) mod documents;
pub(crate) mod follows;
pub(crate) mod gc;
pub(crate) mod hooks;
pub(crate) mod image_names;
pub(crate) mod images;
pub(crate) mod inspection;
pub(crate) mod last_hour;
pub(crate) mod metrics;
pub(crate) mod nodes;
mod probes;
pub(crate) mod promotions;
mod reporters;
pub(crate) mod repositories;
pub(crate) mod restore;
pub(crate) mod retention;
pub(crate) mod revocations;
pub(crate) mod routes;
pub(crate) mod running;
pub(crate) mod scanner;
pub(crate) mod scrub;
mod search;
pub(crate) mod secret_files;
mod source;
pub(crate) mod space;
pub(crate) mod status;
pub(crate) mod tags;
pub(crate) mod time;
mod token;
pub(crate) mod transaction;
pub(crate) mod undo;
pub(crate) mod untagged;
mod watch;

use flotilla_raft::Command;
use uuid::Uuid;

use crate::http::error::HttpError;
use crate::node::Node;
use routes::Routes;

/// Registers the routes that Flotilla adds to those of the specification. The OpenAPI document describes them.
pub(crate) fn configure(routes: &mut impl Routes) {
    routes.service(admission::explain_image).service(admission::webhook_key);
    routes.service(probes::startupz).service(probes::healthz).service(probes::readyz);
    routes.service(cluster::cluster).service(cluster::upgrade).service(cluster::confirm_move);
    routes.service(metrics::metrics_page);
    routes.service(token::get_token).service(token::post_token);
    routes.service(time::reset_time);
    routes.service(access::explain_access);
    routes.service(account::get_account).service(account::change_password).service(account::revoke_own);
    routes.service(account::revoke_user);
    routes.service(revocations::list_revocations).service(revocations::add_revocations);
    routes.service(cache_notes::list_cache_notes).service(cache_notes::add_cache_notes);
    routes.service(nodes::remove).service(nodes::drain).service(nodes::undrain).service(nodes::replace);
    routes.service(gc::plan).service(gc::collect).service(gc::explain);
    routes.service(scrub::scrub_status).service(scrub::start_scrub);
    routes.service(hooks::list_hooks).service(hooks::test_hook).service(hooks::skip_events);
    routes.service(retention::retention_plan).service(retention::preview_retention).service(retention::run_retention);
    routes.service(repositories::list_repositories).service(repositories::list_unused_images);
    routes.service(repositories::delete_repository).service(space::report_space);
    routes.service(undo::undo_changes).service(undo::list_deleted).service(undo::restore_repository);
    routes.service(deletions::preview_deletion);
    routes.service(reporters::list_clusters).service(reporters::await_report).service(reporters::put_report);
    routes.service(scanner::scanner_status).service(scanner::scan_verdict).service(scanner::scan_news);
    routes.service(scanner::scan_round).service(scanner::scan_order);
    routes.service(follows::list_follows).service(follows::take_over).service(follows::hand_over);
    routes.service(follows::resume_following).service(follows::list_roles).service(follows::restore_roles);
    routes.service(secret_files::list_secret_files).service(follows::confirm_retention);
    routes.service(restore::get_restore).service(restore::begin_restore).service(restore::report_restore);
    routes.service(restore::abandon_restore).service(restore::mark_gap).service(restore::get_lineage);
    routes.service(deleted_images::find_deleted_images);
    source::configure(routes);
    documents::configure(routes);
    routes.service(blocks::plan_block);
    routes.service(blocks::former_tags::blocked_tags);
    routes.service(running::list_running).service(running::search_running).service(running::fetch_running);
    routes.service(running::preview_documents).service(search::search_images);
    routes.service(audit::search_audit);
    routes.service(tags::tag_history).service(tags::roll_back_tag).service(transaction::transact).service(watch::watch);
    routes.service(images::list_images).service(image_names::resolve_image);
    routes.service(inspection::inspect_image).service(inspection::describe_tags).service(promotions::promote);
}

/// Proposes a change and returns its revision.
///
/// # Errors
/// The change was refused, or 503 without a quorum, or as long as some nodes run a release that does not know it.
async fn propose(node: &Node, command: Command) -> Result<u64, HttpError> {
    require_level(node, command.level()).await?;
    let answer = node.consensus.propose(Uuid::new_v4(), command).await?;
    answer.result.map_err(|refusal| HttpError::from(refusal).revision(answer.revision))?;
    Ok(answer.revision)
}

/// Makes sure that all nodes know what belongs to this level of the state.
///
/// # Errors
/// 503 as long as some nodes run an earlier release.
async fn require_level(node: &Node, level: u32) -> Result<(), HttpError> {
    match node.consensus.reaches_level(level).await {
        true => Ok(()),
        false => Err(HttpError::unavailable(
            "some nodes may run an earlier release, which would ignore this change: upgrade them, run `flotilla cluster upgrade`, and try again",
        )),
    }
}
