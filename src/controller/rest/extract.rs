//! Request extractors: the authenticated caller, the job in the path, the query parameters and the body.

mod names;

use std::{collections::BTreeMap, convert::Infallible, net::IpAddr, str::FromStr, sync::Arc};

use axum::{
    extract::{ConnectInfo, FromRequest, FromRequestParts, Path, Query, Request},
    http::{HeaderMap, header, request::Parts},
};
use serde::de::DeserializeOwned;

use self::names::Unique;
use super::{AppState, Problem, responses::now};
use drigs_client::api::{Api, ErrorKind, MAX_PAGE_SIZE, Method, TargetRef, write_key};
use drigs_client::rpc::{auth, peer::Peer};
use drigs_client::spec;
use drigs_core::model::{Timestamp, UserName, check_user};

/// Axum extractor that authenticates an HTTP request. It gives the handler a handle to the cluster API that allows only what the
/// caller's token permits.
pub struct Caller(pub Arc<dyn Api>);

/// The job or task in the request path, which has its ID or name.
#[derive(Clone, Copy, Debug)]
pub struct Target(pub TargetRef);

/// Query parameters. Parse errors become a [`Problem`] response.
#[derive(Clone, Copy, Debug)]
pub struct Params<T>(pub T);

/// A request's unread body. Reading it requires the caller's role, so that no handler parses what a denied caller sent.
#[derive(Debug)]
pub struct Payload(Request);

/// The token header of DRIGS 0.1, accepted as an alternative to `Authorization: Bearer`.
pub const KEY_HEADER: &str = "X-API-Key";
/// The query parameter that says whose job names an admin means. Every route with a [`Target`] takes it.
pub const DEFAULT_USER: &str = "default_user";

impl FromRequestParts<AppState> for Caller {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Caller, Problem> {
        let peer = peer(parts);
        let credential = credential(&parts.headers);
        if credential.is_none() && peer.cross_origin {
            let detail = "cross-origin requests need a token; send one, or connect to `localhost` or this machine's IP address";
            return Err(Problem::new(ErrorKind::Denied, detail));
        }
        let admitting = app.entrance.admit_peer(credential, peer);
        admitting.await.map(Caller).map_err(|error| match error.kind {
            // Failed authentication is 401; 403 is for missing permissions.
            ErrorKind::Denied => Problem::unauthorized(auth::reword_for_http(&error.message)),
            _ => Problem::from(error),
        })
    }
}

impl<S: Send + Sync> FromRequest<S> for Payload {
    type Rejection = Infallible;

    async fn from_request(request: Request, _: &S) -> Result<Payload, Infallible> {
        Ok(Payload(request))
    }
}

impl Payload {
    /// Checks that the caller has the role that `method` needs, and then reads the body with the extractor `T`. `action` and
    /// `target` describe the request in a denial's message and audit record.
    pub async fn read<T: FromRequest<()>>(
        self,
        api: &dyn Api,
        method: Method,
        action: &'static str,
        target: &str,
    ) -> Result<Result<T, T::Rejection>, Problem> {
        api.authorize(method.role(), action, target)?;
        Ok(T::from_request(self.0, &()).await)
    }
}

pub(crate) fn peer(parts: &Parts) -> Peer {
    let connection = match parts.extensions.get::<ConnectInfo<Peer>>() {
        Some(ConnectInfo(peer)) => *peer,
        None => Peer::default(),
    };
    Peer { cross_origin: is_cross_origin(&parts.headers, connection.address), ..connection }
        .without_proxy_uid(|name| parts.headers.contains_key(name))
}

pub(crate) fn credential(headers: &HeaderMap) -> Option<&str> {
    let get = |name: &str| headers.get(name)?.to_str().ok();
    let bearer = get(header::AUTHORIZATION.as_str()).map(|value| {
        let scheme = value.split_at_checked(7);
        let is_bearer = scheme.is_some_and(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer "));
        if is_bearer { value[7..].trim() } else { value.trim() }
    });
    bearer.or_else(|| get(KEY_HEADER)).filter(|credential| !credential.is_empty())
}

/// Whether a browser may have sent this request on behalf of another website (cross-site request forgery).
///
/// Such a request needs a valid token even if local users normally need none. Otherwise, any web page that is opened on this
/// machine could submit jobs. It is not enough that an `Authorization` header is present, because a page can set one by using DNS
/// rebinding.
fn is_cross_origin(headers: &HeaderMap, from: Option<IpAddr>) -> bool {
    let get = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let host = get(header::HOST.as_str()).unwrap_or_default();
    let site = get("sec-fetch-site").unwrap_or("none");
    let origin = get(header::ORIGIN.as_str());
    let origin = origin.map(|origin| origin.split_once("://").map_or("", |(_, host)| host));
    // With DNS rebinding, an attacker's domain resolves to this machine, and `Origin` equals `Host`.
    let is_rebound = || from.is_some_and(|address| address.is_loopback()) && is_public(host);
    !matches!(site, "same-origin" | "none") || origin.is_some_and(|it| it != host) || is_rebound()
}

/// Whether `host` could be a public domain name, and so belong to another website. IP addresses, names without a dot and
/// `*.localhost` do not count. Any port is ignored.
fn is_public(host: &str) -> bool {
    let name = host.rsplit_once(':').map_or(host, |(name, _port)| name);
    let is_address = host.starts_with('[') || name.parse::<IpAddr>().is_ok();
    !is_address && name.contains('.') && !name.ends_with(".localhost")
}

impl FromRequestParts<AppState> for Target {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Target, Problem> {
        let Path(path) = Path::<BTreeMap<String, String>>::from_request_parts(parts, app).await?;
        let text = path.get("id").expect("the route has an `{id}`");
        match TargetRef::from_str(text) {
            Ok(target) => return Ok(Target(target)),
            Err(_) if text.contains(char::is_alphabetic) => {}
            Err(error) => return Err(Problem::new(ErrorKind::NotFound, error.to_string())),
        }
        let Caller(api) = Caller::from_request_parts(parts, app).await?;
        let Query(query) = Query::<BTreeMap<String, String>>::try_from_uri(&parts.uri)?;
        let user = query.get(DEFAULT_USER).map(|it| parse_user(it)).transpose()?;
        let user = api.restricted_user().or(user).unwrap_or_else(|| app.entrance.default_user());
        let unique = match (parts.method.as_str(), parts.uri.path().split('/').nth(4)) {
            ("GET" | "HEAD", _) | (_, Some("rerun")) => Unique::No,
            ("PATCH", None) | (_, Some("cancel" | "hold" | "release")) => Unique::AmongUnfinished,
            _ => Unique::AmongAll,
        };
        // The request's write key is for the change that follows.
        let resolving = Box::pin(names::resolve(&*api, text, user.as_str(), unique));
        write_key::scope(None, resolving).await.map(Target)
    }
}

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Params<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Params<T>, Problem> {
        let Query(params) = Query::from_request_parts(parts, state).await?;
        Ok(Params(params))
    }
}

/// Validates the `limit` query parameter, which defaults to 100.
pub fn page_size(limit: Option<u32>) -> Result<u32, Problem> {
    match limit.unwrap_or(100) {
        limit @ 1..=MAX_PAGE_SIZE => Ok(limit),
        limit => {
            Err(Problem::invalid(format!("`limit={limit}` is out of range: 1 to {MAX_PAGE_SIZE}")))
        }
    }
}

pub fn cursor<T: FromStr>(text: &str) -> Result<T, Problem> {
    let detail = || format!("invalid `cursor={text}`; use the previous response's `X-Next-Cursor`");
    text.parse().map_err(|_| Problem::invalid(detail()))
}

pub fn parse_user(user: &str) -> Result<UserName, Problem> {
    match check_user(user) {
        Ok(()) => Ok(UserName::new(user)),
        Err(error) => Err(Problem::invalid(format!("user: {}", error.message))),
    }
}

pub fn parse_time(name: &str, text: &str) -> Result<Timestamp, Problem> {
    spec::past_time(text, now(), &jiff::tz::TimeZone::UTC)
        .map_err(|error| Problem::invalid(format!("{name}: {error}")))
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderName;

    use super::*;

    #[track_caller]
    fn check(expected: bool, pairs: &[(&'static str, &'static str)]) {
        let headers = pairs.iter().map(|(name, value)| {
            (HeaderName::from_static(name), value.parse().expect("valid header value"))
        });
        let here = Some(IpAddr::from([127, 0, 0, 1]));
        assert_eq!(is_cross_origin(&headers.collect(), here), expected, "{pairs:?}");
    }

    #[test]
    fn detects_cross_origin_requests() {
        check(false, &[]);
        for host in
            ["127.0.0.1:8000", "localhost:8000", "[::1]:8000", "[::1]", "box", "a.localhost"]
        {
            check(false, &[("host", host)]);
        }
        let own = ("host", "127.0.0.1:8000");
        check(
            false,
            &[own, ("origin", "http://127.0.0.1:8000"), ("sec-fetch-site", "same-origin")],
        );
        check(false, &[own, ("sec-fetch-site", "none")]);
        check(true, &[own, ("origin", "http://evil.example")]);
        check(true, &[own, ("origin", "http://127.0.0.1:9000")]);
        check(true, &[own, ("origin", "null")]);
        check(true, &[own, ("sec-fetch-site", "cross-site")]);
        // DNS rebinding: the attacker's domain resolves to loopback.
        check(true, &[("host", "evil.example:8000"), ("origin", "http://evil.example:8000")]);
        check(true, &[("host", "evil.example")]);
    }
}
