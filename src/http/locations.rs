//! Addresses in responses that only ollama reads. It cannot resolve the path of an upload, and expects every blob to have
//! an address from which it loads the parts.

use actix_web::HttpResponse;
use actix_web::dev::ServiceRequest;
use actix_web::http::header::{HeaderName, HeaderValue, LOCATION};
use actix_web::http::{Method, StatusCode};

use super::route::Route;

const DOCKER_UPLOAD_LOCATION: HeaderName = HeaderName::from_static("docker-upload-location");

/// What a request says about the address in its response.
pub(super) enum Location {
    /// The scheme, host and port that the client used.
    Upload(String),
    /// The path and the query.
    Blob(HeaderValue),
}

impl Location {
    /// `None` if the response needs no address.
    pub(super) fn of(route: &Route, request: &ServiceRequest, url: impl Fn() -> Option<String>) -> Option<Self> {
        match route {
            Route::Uploads(..) | Route::Upload(..) => url().map(Self::Upload),
            Route::Blob(..) if request.method() == Method::GET => {
                HeaderValue::from_str(request.uri().path_and_query()?.as_str()).ok().map(Self::Blob)
            }
            _ => None,
        }
    }

    pub(super) fn add_to(self, answer: &mut HttpResponse) {
        let status = answer.status();
        let headers = answer.headers_mut();
        match self {
            Self::Upload(url) if status == StatusCode::ACCEPTED => {
                let path = headers.get(LOCATION).and_then(|path| path.to_str().ok());
                if let Some(Ok(whole)) = path.map(|path| HeaderValue::try_from(format!("{url}{path}"))) {
                    headers.insert(DOCKER_UPLOAD_LOCATION, whole);
                }
            }
            Self::Blob(path) if status == StatusCode::OK => drop(headers.insert(LOCATION, path)),
            _ => {}
        }
    }
}
