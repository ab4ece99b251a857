//! The web pages: images, vulnerabilities, teams and the state of the cluster. They are rendered on the server from the
//! components in [`ui`], and work without a script.
//!
//! A page **never** has a rule of its own about what may be read or changed: it reads through the client's view, and
//! its [`actions`] call the same functions as the API.

mod account;
mod actions;
mod addresses;
mod administration;
mod affected;
mod assets;
mod audit;
mod claims;
mod forms;
mod image;
mod layout;
mod login;
mod middleware;
mod paging;
mod personal_token;
mod repositories;
mod repository;
mod revocation;
mod search;
mod storage;
mod submission;
mod teams;
mod ui;
mod verdict;
mod vulnerabilities;

use actix_web::middleware::Compress;
use actix_web::{HttpRequest, HttpResponse, web};

use crate::http::error::HttpError;
use crate::http::request::query;
use crate::node::Node;
use crate::registry::view::Repository;
pub(crate) use middleware::finish;

/// Registers the routes.
pub(crate) fn configure(routes: &mut web::ServiceConfig) {
    let others = web::scope("/ui")
        .wrap(Compress::default())
        .route("/account", web::get().to(account::show))
        .service(web::resource("/account/revoke").get(revocation::confirm).post(revocation::revoke))
        .service(web::resource("/account/token").get(personal_token::offer).post(personal_token::make))
        .route("/ca.crt", web::get().to(personal_token::authority))
        .configure(actions::configure)
        .configure(administration::configure)
        .configure(teams::configure)
        .route("/audit", web::get().to(audit::show))
        .route("/search", web::get().to(search::show))
        .route("/storage", web::get().to(storage::show))
        .route("/vulnerabilities", web::get().to(vulnerabilities::show))
        .route("/static/{file}", web::get().to(assets::file))
        .route("/attachments/{repository:.+}", web::get().to(image::download))
        .route("/repositories/{repository:.+}", web::get().to(repository_or_image));
    routes
        .service(web::resource("/").wrap(Compress::default()).get(repositories::list))
        .service(web::resource("/login").get(login::show).post(login::with_password))
        .route("/login/with/{issuer}", web::get().to(login::with_issuer))
        .route("/login/callback/{issuer}", web::get().to(login::callback))
        .route("/logout", web::post().to(login::log_out))
        .service(others);
}

/// A repository, or one of its images if the query has `image`.
async fn repository_or_image(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let repository = Repository::of(&request)?;
    match query(&request, "image") {
        Some(reference) => image::show(&node, &request, repository, reference.trim()).await,
        None => repository::show(&node, &request, repository).await,
    }
}
