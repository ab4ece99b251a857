//! Adds the location headers that only ollama reads. ollama cannot resolve the relative location of an upload, and
//! expects the response for every blob to have a location from which it loads the parts.

use actix_web::HttpResponse;
use actix_web::dev::ServiceRequest;
use actix_web::http::header::{HeaderName, HeaderValue, LOCATION};
use actix_web::http::{Method, StatusCode};

use super::route::Route;

const DOCKER_UPLOAD_LOCATION: HeaderName = HeaderName::from_static("docker-upload-location");

/// The part of a request from which the location in its response is built.
pub(super) enum Location {
    /// For an upload: the scheme, host and port that the client used.
    Upload(String),
    /// For the pull of a blob: the path and the query of the request.
    Blob(HeaderValue),
}

impl Location {
    /// Reads the location from a request; `None` if the response needs no location.
    pub(super) fn of(route: &Route, request: &ServiceRequest, url: impl Fn() -> Option<String>) -> Option<Self> {
        match route {
            Route::Uploads(..) | Route::Upload(..) => url().map(Self::Upload),
            Route::Blob(..) if request.method() == Method::GET => {
                HeaderValue::from_str(request.uri().path_and_query()?.as_str()).ok().map(Self::Blob)
            }
            _ => None,
        }
    }

    pub(super) fn add_to(self, response: &mut HttpResponse) {
        let status = response.status();
        let headers = response.headers_mut();
        match self {
            Self::Upload(url) if status == StatusCode::ACCEPTED => {
                if let Some(path) = headers.get(LOCATION).and_then(|path| path.to_str().ok())
                    && let Ok(absolute) = HeaderValue::try_from(format!("{url}{path}"))
                {
                    headers.insert(DOCKER_UPLOAD_LOCATION, absolute);
                }
            }
            Self::Blob(path) if status == StatusCode::OK => {
                headers.insert(LOCATION, path);
            }
            _ => {}
        }
    }
}
