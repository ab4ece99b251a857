//! The files that the pages load. They are part of the program, so nothing comes from elsewhere.

use std::sync::LazyLock;

use actix_web::http::header::CACHE_CONTROL;
use actix_web::{HttpRequest, HttpResponse};
use flotilla_storage::{Algorithm, Digest};

use crate::http::error::HttpError;

/// A file. Its path contains a hash, so that browsers can keep it until it changes.
pub(super) struct Asset {
    pub(super) path: String,
    content_type: &'static str,
    text: &'static str,
}

impl Asset {
    fn new(text: &'static str, extension: &str, content_type: &'static str) -> Self {
        let digest = Digest::of(Algorithm::Sha256, text.as_bytes()).hex();
        let path = format!("/ui/static/{}.{extension}", digest.get(..12).unwrap_or_default());
        Self { path, content_type, text }
    }
}

const STYLES: &str = concat!(
    include_str!("base.css"),
    include_str!("layout.css"),
    include_str!("components.css"),
    include_str!("pages.css")
);
const SCRIPTS: &str =
    concat!(include_str!("keys_and_copying.js"), include_str!("forms.js"), include_str!("live_update.js"));

pub(super) static STYLE: LazyLock<Asset> = LazyLock::new(|| Asset::new(STYLES, "css", "text/css; charset=utf-8"));
pub(super) static SCRIPT: LazyLock<Asset> =
    LazyLock::new(|| Asset::new(SCRIPTS, "js", "text/javascript; charset=utf-8"));
pub(super) static LOGO: LazyLock<Asset> =
    LazyLock::new(|| Asset::new(include_str!("logo.svg"), "svg", "image/svg+xml"));

/// `GET /ui/static/{file}`
pub(super) async fn file(request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let file = [&*STYLE, &*SCRIPT, &*LOGO].into_iter().find(|file| file.path == request.path());
    let file = file.ok_or_else(HttpError::no_such_endpoint)?;
    let forever = (CACHE_CONTROL, "public, max-age=31536000, immutable");
    Ok(HttpResponse::Ok().content_type(file.content_type).insert_header(forever).body(file.text))
}
