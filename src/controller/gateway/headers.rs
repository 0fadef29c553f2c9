//! Rewrites the headers of proxied requests and responses.

use std::net::IpAddr;

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};

/// The name prefix of the gateway's session cookies. The gateway removes such cookies from requests to jobs and from their
/// responses.
pub const SESSION_COOKIE_PREFIX: &str = "drigs-gateway";

/// Headers that apply to one connection only (RFC 9110, 7.6.1).
const HOP_BY_HOP: [&str; 9] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
/// Request headers that the gateway does not pass on to a job: those that carry a DRIGS token, those with which a client could fake
/// its address, and `Expect`, which the gateway handles itself.
const NOT_FORWARDED: [&str; 5] = ["authorization", "x-api-key", "forwarded", "x-real-ip", "expect"];
/// Response headers with which one service could change how a browser treats the dashboard or other services.
const SITE_WIDE: [&str; 6] = [
    "alt-svc",
    "clear-site-data",
    "nel",
    "report-to",
    "service-worker-allowed",
    "strict-transport-security",
];

/// The URL under which a client addressed a service.
#[derive(Debug)]
pub struct PublicUrl {
    pub scheme: &'static str,
    /// The request's `Host` header.
    pub host: String,
    /// The service's path prefix, `/USER/NAME`.
    pub prefix: String,
}

/// Returns a header's value, or an empty string if it is missing or not ASCII.
pub fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Returns the `NAME=VALUE` pairs of a request's cookies.
pub fn cookies(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all(header::COOKIE).into_iter();
    lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';')).map(<[u8]>::trim_ascii)
}

pub fn is_websocket(headers: &HeaderMap) -> bool {
    text(headers, "upgrade").eq_ignore_ascii_case("websocket")
}

/// Removes the caller's credentials from a request, and adds `X-Forwarded-For`, `-Host` and `-Proto`.
pub fn rewrite_request(headers: &mut HeaderMap, url: &PublicUrl, client: Option<IpAddr>) {
    let is_chunked = headers.contains_key(header::TRANSFER_ENCODING);
    remove_hop_by_hop(headers);
    if is_chunked {
        set(headers, "transfer-encoding", "chunked");
    }
    let is_dropped = |name: &&HeaderName| {
        // WSGI and CGI servers treat `_` and `-` in header names alike.
        let name = name.as_str().replace('_', "-");
        NOT_FORWARDED.contains(&name.as_str()) || name.starts_with("x-forwarded-")
    };
    let dropped: Vec<HeaderName> = headers.keys().filter(is_dropped).cloned().collect();
    for name in dropped {
        headers.remove(name);
    }
    let kept = cookies(headers).filter(|pair| !pair.starts_with(SESSION_COOKIE_PREFIX.as_bytes()));
    let kept = kept.collect::<Vec<_>>().join(b"; ".as_slice());
    set(headers, "cookie", kept);
    set(headers, "x-forwarded-for", client.map(|it| it.to_string()).unwrap_or_default());
    set(headers, "x-forwarded-host", &url.host);
    set(headers, "x-forwarded-proto", url.scheme);
}

/// Rewrites a job's response headers so that its redirects and cookies stay under the service's path prefix. `port` is the port on
/// which the job listens.
pub fn rewrite_response(headers: &mut HeaderMap, url: &PublicUrl, port: u16) {
    remove_hop_by_hop(headers);
    for name in SITE_WIDE {
        headers.remove(name);
    }
    if let Some(path) = local_redirect(text(headers, "location"), &url.host, port) {
        let location = with_prefix(path, &url.prefix);
        set(headers, "location", location);
    }
    let lines = headers.get_all(header::SET_COOKIE).iter();
    let scoped: Vec<HeaderValue> =
        lines.filter_map(|line| scope_cookie(line, &url.prefix)).collect();
    headers.remove(header::SET_COOKIE);
    for line in scoped {
        headers.append(header::SET_COOKIE, line);
    }
}

/// Sets a header, or removes it if `value` is empty or invalid.
pub fn set(headers: &mut HeaderMap, name: &'static str, value: impl AsRef<[u8]>) {
    match HeaderValue::from_bytes(value.as_ref()) {
        Ok(value) if !value.is_empty() => headers.insert(name, value),
        Ok(_) | Err(_) => headers.remove(name),
    };
}

/// Removes the headers that apply to one connection only, except those of a WebSocket handshake.
fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let is_upgrade = is_websocket(headers);
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH);
    }
    let lines = headers.get_all(header::CONNECTION).iter().filter_map(|line| line.to_str().ok());
    let listed = lines.collect::<Vec<_>>().join(",");
    for name in listed.split(',').map(str::trim).chain(HOP_BY_HOP) {
        headers.remove(name);
    }
    if is_upgrade {
        set(headers, "connection", "Upgrade");
        set(headers, "upgrade", "websocket");
    }
}

/// Returns the absolute path of a redirect that points at the service itself. Returns `None` for relative redirects and for
/// other sites.
fn local_redirect<'a>(location: &'a str, host: &str, port: u16) -> Option<&'a str> {
    let absolute = ["http://", "https://", "//"].iter().find_map(|it| location.strip_prefix(it));
    let Some(rest) = absolute else { return location.starts_with('/').then_some(location) };
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let job_host = authority.strip_suffix(&format!(":{port}"));
    let is_job = matches!(job_host, Some("localhost" | "127.0.0.1" | "0.0.0.0" | "[::1]"));
    (is_job || authority.eq_ignore_ascii_case(host)).then_some(path)
}

/// Prepends the service's path prefix to `path`, unless `path` already starts with it.
fn with_prefix(path: &str, prefix: &str) -> String {
    match path.strip_prefix(prefix) {
        Some(rest) if rest.is_empty() || rest.starts_with(['/', '?', '#']) => path.to_owned(),
        Some(_) | None => format!("{prefix}{path}"),
    }
}

/// Restricts a `Set-Cookie` header to the gateway's host and the service's path. Returns `None` if it must be dropped.
fn scope_cookie(line: &HeaderValue, prefix: &str) -> Option<HeaderValue> {
    let mut parts = str::from_utf8(line.as_bytes()).ok()?.split(';').map(str::trim);
    let pair = parts.next().filter(|pair| !pair.contains(SESSION_COOKIE_PREFIX))?;
    let mut kept = vec![pair.to_owned()];
    for attribute in parts {
        let (name, value) = attribute.split_once('=').unwrap_or((attribute, ""));
        match name.trim().to_ascii_lowercase().as_str() {
            "path" if value.trim().starts_with('/') => {
                kept.push(format!("Path={}", with_prefix(value.trim(), prefix)));
            }
            "path" | "domain" => {}
            _ => kept.push(attribute.to_owned()),
        }
    }
    HeaderValue::try_from(kept.join("; ")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(name: &'static str, from_job: &str, to_client: &str) {
        let url = PublicUrl { scheme: "https", host: "ctl:1".into(), prefix: "/ann/app".into() };
        let mut headers = HeaderMap::new();
        set(&mut headers, name, from_job);
        rewrite_response(&mut headers, &url, 8000);
        assert_eq!(text(&headers, name), to_client);
    }

    #[test]
    fn redirects_to_the_service_get_its_prefix() {
        check("location", "/login?next=/", "/ann/app/login?next=/");
        check("location", "http://ctl:1/docs/", "/ann/app/docs/");
        check("location", "http://127.0.0.1:8000", "/ann/app");
        check("location", "/ann/apple", "/ann/app/ann/apple");
        for same in ["/ann/app/x", "next", "//other.example/x", "http://localhost:9/callback"] {
            check("location", same, same);
        }
    }

    #[test]
    fn cookies_stay_within_the_service() {
        check("set-cookie", "a=b; path = /; Domain=example; Secure", "a=b; Path=/ann/app/; Secure");
        check("set-cookie", "a=b; Path=le", "a=b");
        check("set-cookie", "drigs-gateway-1-61000=x; Path=/", "");
        check("set-cookie", "=drigs-gateway-1-61000=x", "");
    }
}
