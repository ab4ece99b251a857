//! The part of the guard that finds out who sent a request, and asks clients to log in.

use std::sync::Arc;

use actix_web::dev::ServiceRequest;
use actix_web::http::header::{COOKIE, HeaderValue, WWW_AUTHENTICATE};
use actix_web::http::{Method, StatusCode};
use actix_web::{HttpMessage as _, ResponseError as _};
use flotilla_raft::Actor;

use super::{Guard, PAGE_CHALLENGE};
use crate::access::{Client, LoginError, Reason, credentials, token};
use crate::documents::access::Permission;
use crate::http::connection::Connection;
use crate::http::cookies::Cookie;
use crate::http::error::{Code, HttpError};
use crate::http::record::Record;
use crate::http::route::{Route, accepts_session, is_page};

/// A client that may send its request.
pub(super) struct PermittedClient {
    pub(super) client: Arc<Client>,
    /// Why the client has the permission; `None` if the request needs no permission.
    pub(super) reason: Option<Reason>,
}

impl Guard {
    /// Identifies the client and checks that it may send this request. The response does not depend on whether the
    /// repository exists.
    pub(super) async fn identify(
        &self,
        request: &ServiceRequest,
        authorization: Option<&[u8]>,
        connection: &Connection,
        needed: Option<Permission>,
        route: &Route,
        record: &mut Record,
    ) -> Result<PermittedClient, HttpError> {
        let repository = route.repository();
        let is_password = authorization.is_some_and(|value| credentials(value, "basic").is_some());
        if is_password && self.access.is_required() {
            self.check_password_is_private(connection)?;
        }

        // Adds the header that tells the client how to log in.
        let with_challenge = |error: HttpError, reason: Option<&str>| {
            if let Err(refusal) = self.check_password_is_private(connection) {
                // The client cannot log in over this connection.
                return refusal;
            }
            let scope = needed.and_then(|needed| token::scope(asked_for(request, needed), repository));
            match self.challenge(request, scope.as_deref(), reason) {
                Some(challenge) => error.header(WWW_AUTHENTICATE, challenge),
                None => error,
            }
        };

        let session = if authorization.is_none() { self.session(request, connection) } else { None };
        let identified = match session {
            Some(cookie) => Box::pin(self.access.resume_session(cookie, connection.address)).await,
            None => self.access.identify(authorization, connection.address).await,
        };
        // Until this node has all accounts, it may reject correct passwords.
        if identified.is_err() {
            self.check_caught_up()?;
        }
        let client = match identified {
            Ok(client) => client,
            Err(error @ (LoginError::InvalidToken | LoginError::NoAccessToken | LoginError::Malformed)) => {
                return Err(with_challenge(error.into(), Some("invalid_token")));
            }
            Err(error) => {
                let error = HttpError::from(error);
                return Err(if error.status_code() == StatusCode::UNAUTHORIZED {
                    with_challenge(error, None)
                } else {
                    error
                });
            }
        };
        if !client.is_anonymous() {
            record.note(|details| details.client = Some(client.clone()));
        }
        // Inserted before the checks, because the page that shows a refusal needs the client too.
        request.extensions_mut().insert(client.clone());
        if client.actor() == Actor::Operator {
            self.check_password_is_private(connection)?;
        }

        // Clients choose how to log in from the response to a general request such as `/v2/`. So that response asks
        // them to log in even if anonymous clients may pull.
        let is_general =
            repository.is_none() && matches!(needed, None | Some(Permission::Pull)) && !is_page(request.path());
        // The handlers of these paths check the repository in the query.
        let names_image = || {
            matches!(request.path(), "/api/v1/inspection" | "/api/v1/resolve" | "/api/v1/scanner/verdict")
                && request.query_string().contains("image=")
        };
        if is_general && client.is_anonymous() && !client.has_token() && !names_image() {
            return Err(with_challenge(HttpError::unauthorized("log in first"), None));
        }
        // An access token is for repositories, and says nothing else about its account.
        if needed.is_none() && client.has_token() && request.path().starts_with("/api/") {
            return Err(with_challenge(HttpError::unauthorized("an access token is not valid for this; log in"), None));
        }

        let Some(needed) = needed else { return Ok(PermittedClient { client, reason: None }) };
        if needed == Permission::Pull
            && let Some(answer) = self.mirror.cache.ask_whether_public(route)
            && client.is_stranger()
        {
            answer.await;
        }
        if let Some(reason) = client.reason(needed, repository) {
            return Ok(PermittedClient { client, reason: Some(reason) });
        }
        if route.resource().is_for_owners && !client.teams().is_empty() {
            return Ok(PermittedClient { client, reason: Some(Reason::Owner) });
        }

        if client.is_anonymous() || !client.has_scope(needed, repository) {
            let reason = client.has_token().then_some("insufficient_scope");
            let message = match repository {
                _ if !client.is_anonymous() => "the access token is not valid for this; log in again".to_owned(),
                None => format!("log in first: this needs the permission {needed}"),
                Some(repository) => format!("anonymous clients may not {needed} {repository}; log in"),
            };
            return Err(with_challenge(HttpError::unauthorized(message), reason));
        }
        if let Some(reason) = Box::pin(self.access.role(&client.identity, needed, repository)).await? {
            return Ok(PermittedClient { client, reason: Some(reason) });
        }
        // A push begins with `HEAD`, whose response has no room for a reason. This makes the client go on to a request whose
        // refusal says where it may push.
        let is_misdirected_push = client.has_token()
            && client.has_scope(Permission::Push, repository)
            && client.is_permitted(Permission::Push, None);
        if is_misdirected_push
            && *request.method() == Method::HEAD
            && matches!(route, Route::Blob(..) | Route::Manifest(..))
        {
            return Err(HttpError::not_found(Code::Denied, client.refusal(needed, repository)));
        }
        Err(HttpError::forbidden(client.refusal(needed, repository)))
    }

    /// Tells the error page for an unknown address who is looking at it, so that it has the usual navigation. This checks
    /// no password and refuses nothing: if the client is not known, the page has no navigation.
    pub(super) async fn recognize_visitor(&self, request: &ServiceRequest, connection: &Connection) {
        if self.check_caught_up().is_err() {
            return;
        }
        let identified = match self.session(request, connection) {
            Some(cookie) => self.access.resume_session(cookie, connection.address).await,
            None => self.access.identify(None, connection.address).await,
        };
        if let Ok(client) = identified {
            request.extensions_mut().insert(client);
        }
    }

    /// The session cookie of a request; `None` if it has none, or if its path or connection does not accept sessions.
    fn session<'a>(&self, request: &'a ServiceRequest, connection: &Connection) -> Option<&'a str> {
        let is_accepted = request.headers().contains_key(COOKIE)
            && accepts_session(request.path())
            && (connection.is_private || self.accepts_insecure);
        if !is_accepted {
            return None;
        }
        Cookie::session(&self.url(request)?).get(request.headers())
    }

    /// Refuses a login with 403 if somebody else could read the password on this connection.
    pub(crate) fn check_password_is_private(&self, connection: &Connection) -> Result<(), HttpError> {
        if connection.is_private || self.accepts_insecure {
            return Ok(());
        }
        let reason = format!("logging in needs HTTPS, but {} used plain HTTP", connection.address);
        let remedy = "Set `tls.enabled`. If that address is a TLS proxy, add it to `trusted_proxies` instead";
        self.access.refusals().note("plain HTTP", reason, remedy.to_owned());
        let message = "logging in needs HTTPS, or anyone on the network could read the password: use https://, add the TLS \
                       proxy to trusted_proxies, or set auth = insecure";
        Err(HttpError::forbidden(message))
    }

    /// The scheme, host and port that the client used; `None` if it sent no valid host.
    pub(crate) fn url(&self, request: &ServiceRequest) -> Option<String> {
        Connection::url(request, &self.trusted_proxies)
    }

    /// Builds the `WWW-Authenticate` header. Outside the pages, it tells the client where to get an access token.
    fn challenge(&self, request: &ServiceRequest, scope: Option<&str>, error: Option<&str>) -> Option<HeaderValue> {
        if is_page(request.path()) {
            return Some(PAGE_CHALLENGE);
        }
        let realm = self.url(request)?;
        let service = self.access.cluster().ok()?;
        let mut challenge = format!("Bearer realm=\"{realm}/token\",service=\"{service}\"");
        for (name, value) in [("scope", scope), ("error", error)] {
            if let Some(value) = value {
                challenge.push_str(&format!(",{name}=\"{value}\""));
            }
        }
        HeaderValue::try_from(challenge).ok()
    }
}

/// The permission for which a challenge tells the client to get a token. A push begins with the `HEAD` of a blob, and
/// Python's `oras` keeps its first token for all requests. A wider scope grants nothing: every client gets a token for
/// the scope that it asks for, and the access rules decide each request.
fn asked_for(request: &ServiceRequest, needed: Permission) -> Permission {
    let is_head = *request.method() == Method::HEAD;
    if is_head && matches!(Route::parse(request.path()), Ok(Route::Blob(..))) { Permission::Push } else { needed }
}
