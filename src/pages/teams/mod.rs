//! The pages about teams. Owners see their own, and auditors see all.

mod changes;
mod deleted;
mod list;
mod members;
mod overview;
mod parts;
mod retention;
mod robots;
mod storage;
mod team;
mod unused;

use actix_web::web;

/// Registers the routes below `/ui`.
pub(super) fn configure(routes: &mut web::ServiceConfig) {
    routes.route("/teams", web::get().to(list::show)).route("/teams/{team}", web::get().to(team::show));
}
