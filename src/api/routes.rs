//! Where the routes of the API are registered: with a server or, in tests, in the OpenAPI description.
//!
//! The program then does not compile the description, and its unit tests do not compile the handlers.

use actix_web::dev::HttpServiceFactory;
use actix_web::web::ServiceConfig;
#[cfg(test)]
use utoipa_actix_web::OpenApiFactory as Described;

/// In tests, this requires `utoipa::path` of each route.
#[cfg(not(test))]
pub(crate) trait Described {}

#[cfg(not(test))]
impl<T> Described for T {}

/// Collects routes.
pub(crate) trait Routes {
    /// Adds a route.
    fn service(&mut self, route: impl HttpServiceFactory + Described + 'static) -> &mut Self;
}

impl Routes for ServiceConfig {
    fn service(&mut self, route: impl HttpServiceFactory + Described + 'static) -> &mut Self {
        ServiceConfig::service(self, route)
    }
}

#[cfg(test)]
impl Routes for utoipa::openapi::OpenApi {
    fn service(&mut self, route: impl HttpServiceFactory + Described + 'static) -> &mut Self {
        self.paths.merge(route.paths());
        let mut schemas = Vec::new();
        route.schemas(&mut schemas);
        self.components.get_or_insert_default().schemas.extend(schemas);
        self
    }
}
