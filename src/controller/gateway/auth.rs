//! Authentication and authorization of requests to services.

use std::sync::Arc;

use axum::http::{HeaderMap, request::Parts};

use super::{
    headers::text,
    models::Bodies,
    registry::{Key, Registry, Service},
    sessions::Sessions,
};
use crate::auth::{admission::Admission, principal::Principal};
use crate::rest::{self, GatewaySignIn, Problem, ServiceSession};
use drigs_client::api::{Answer, Api, ApiError, ErrorKind, services::without_port};
use drigs_client::rpc::{admit::Credentials, auth::reword_for_http};
use drigs_core::model::{Role, UserName};

/// The action name under which requests to services appear in permission errors and audit records.
pub const ACTION: &str = "call services";
const SIGN_IN_ACTION: &str = "open web pages of services";

pub struct Authenticator {
    pub admission: Admission,
    pub registry: Arc<Registry>,
    pub sessions: Sessions,
    /// The API with all rights.
    pub api: Arc<dyn Api>,
    pub bodies: Bodies,
    /// The URL scheme with which clients reach the gateway.
    pub scheme: &'static str,
    /// The port on which the gateway listens.
    pub port: u16,
    /// The value of `--gateway-url`.
    pub configured_url: Option<String>,
}

/// The authenticated sender of a request to a service.
pub struct Client {
    pub principal: Principal,
    /// For a request that is authenticated by a browser session cookie, the user whose services the session is limited to.
    scope: Option<UserName>,
}

impl Authenticator {
    /// Identifies the sender of a request by its session cookie, its token or its uid.
    ///
    /// # Errors
    /// Status 401 without a valid credential, 403 if a page of another origin uses the cookie, or 429 above the rate limit.
    pub async fn authenticate(&self, request: &Parts) -> Result<Client, Problem> {
        if let Some(session) = self.sessions.find(&request.headers) {
            if is_from_other_origin(&request.headers) {
                let detail = "cross-origin request refused: a browser session is valid only on the service's own pages; send a token instead of the cookie";
                return Err(Problem::new(ErrorKind::Denied, detail));
            }
            let principal = session
                .principal
                .present()
                .map_err(|error| Problem::unauthorized(error.message))?;
            return Ok(Client { principal, scope: Some(session.owner) });
        }
        let mut credentials = credentials(request);
        // A browser runs the scripts of any service, so it must not get the rights of its local user.
        credentials.peer.cross_origin |= is_browser(&request.headers);
        match self.admission.authenticate(&credentials).await {
            Ok(principal) => Ok(Client { principal, scope: None }),
            Err(error) if error.kind != ErrorKind::Denied => Err(error.into()),
            Err(_) if credentials.token.is_none() => Err(Problem::unauthorized(
                "send your DRIGS token as `Authorization: Bearer TOKEN`; in a browser, open the service from its job's page in the dashboard",
            )),
            Err(error) => Err(Problem::unauthorized(reword_for_http(&error.message))),
        }
    }

    /// Returns the URL at which a browser should open the gateway, given the host and port at which it opened the dashboard. The
    /// URL uses the dashboard's host name, because the browser sends the session cookie only to that host.
    fn browser_url(&self, dashboard: &str) -> Result<String, ApiError> {
        let host = without_port(dashboard);
        let Some(url) = &self.configured_url else {
            return Ok(format!("{}://{host}:{}", self.scheme, self.port));
        };
        let gateway = url.split_once("://").map_or("", |(_, authority)| authority);
        if without_port(gateway) != host || gateway == dashboard {
            let message = format!(
                "cannot sign in to the service: a browser can open services only if the dashboard ({dashboard}) has the same host name as the service gateway ({url}) but a different port"
            );
            return Err(ApiError::new(ErrorKind::Conflict, message));
        }
        Ok(url.clone())
    }
}

impl GatewaySignIn for Authenticator {
    fn sign_in(self: Arc<Self>, request: Parts, prefix: String) -> Answer<ServiceSession> {
        Box::pin(async move {
            let principal = self.admission.authenticate(&credentials(&request)).await?;
            let service = self.registry.find(&Key::Path(prefix.clone())).await?;
            let url = format!("{}{prefix}/", self.browser_url(text(&request.headers, "host"))?);
            // Require ownership even of a shared service, because its scripts would run on the same origin as the caller's own
            // services.
            let allowed = principal.require_owner(&service.owner, SIGN_IN_ACTION);
            principal.audit(SIGN_IN_ACTION, prefix, &allowed);
            allowed?;
            let pair = self.sessions.create(&request.headers, principal, &service.owner)?;
            let secure = if self.scheme == "https" { "; Secure" } else { "" };
            Ok(ServiceSession {
                url,
                cookie: format!("{pair}; Path=/; HttpOnly; SameSite=Strict{secure}"),
            })
        })
    }
}

impl Client {
    /// Checks that the client may call a service, and audits a refusal.
    pub fn authorize(&self, service: &Service) -> Result<(), ApiError> {
        let result = self.check(service);
        if result.is_err() {
            self.principal.audit(ACTION, service.prefix.clone(), &result);
        }
        result
    }

    /// Like [`Self::authorize`], without an audit record.
    pub fn check(&self, service: &Service) -> Result<(), ApiError> {
        match &self.scope {
            Some(owner) if *owner != service.owner => {
                let message = format!(
                    "this browser session is valid only for the services of {owner}; open other users' services in a private window"
                );
                Err(ApiError::new(ErrorKind::Denied, message))
            }
            _ => check_call(&self.principal, service.private_to()),
        }
    }
}

/// Checks that `caller` may now call a shared service, or one that is private to a user.
pub fn check_call(caller: &Principal, private_to: Option<&UserName>) -> Result<(), ApiError> {
    let caller = caller.present()?;
    match private_to {
        Some(owner) => caller.require_owner(owner, ACTION),
        None => caller.require(Role::User, ACTION),
    }
}

fn credentials(request: &Parts) -> Credentials {
    let token = rest::credential(&request.headers).map(str::to_owned);
    Credentials { token, peer: rest::peer(request) }
}

fn is_browser(headers: &HeaderMap) -> bool {
    headers.contains_key("sec-fetch-site") || text(headers, "user-agent").starts_with("Mozilla/")
}

/// Whether a browser request is cross-origin, other than a navigation by link. This guards against CSRF. `SameSite` cookies are not
/// enough, because other ports and sibling domains count as the same site.
fn is_from_other_origin(headers: &HeaderMap) -> bool {
    let origin = text(headers, "origin");
    match text(headers, "sec-fetch-site") {
        "same-origin" | "none" => false,
        // Browsers omit `Sec-Fetch-*` on WebSockets, and on unencrypted requests to other machines.
        "" => {
            !origin.is_empty()
                && origin.split_once("://").is_none_or(|(_, host)| host != text(headers, "host"))
        }
        _ => !origin.is_empty() || text(headers, "sec-fetch-dest") != "document",
    }
}
