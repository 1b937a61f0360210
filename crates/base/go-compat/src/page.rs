//! Builds HTTP responses in the form of Go's `net/http` servers.

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE, LOCATION, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Method, Request, Response, StatusCode};

/// The content type with which Go's servers send plain text.
pub const TEXT: &str = "text/plain; charset=utf-8";

/// A response with a body, whose content type is `kind`.
pub fn reply(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// The response to a method that a path does not support. `allowed` is the supported method.
pub fn not_allowed(allowed: &Method) -> Response<Bytes> {
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    if let Ok(allowed) = HeaderValue::from_str(allowed.as_str()) {
        response.headers_mut().insert(ALLOW, allowed);
    }
    response
}

/// The response to an unknown path.
pub fn not_found() -> Response<Bytes> {
    error(StatusCode::NOT_FOUND, "404 page not found")
}

/// An error as Go's `http.Error` sends it: a line of text, whose type browsers must not guess.
pub fn error(status: StatusCode, text: &str) -> Response<Bytes> {
    let mut response = reply(status, TEXT, format!("{text}\n"));
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// If the path has empty, `.` or `..` segments, as `//health` does, returns a redirect to the normalized
/// path. The status is 307, so the client keeps its method and body.
pub fn to_clean_path<B>(request: &Request<B>) -> Option<Response<Bytes>> {
    let mut clean = clean_path(request.uri().path())?;
    if let Some(query) = request.uri().query() {
        clean = format!("{clean}?{query}");
    }
    let mut response = error(StatusCode::TEMPORARY_REDIRECT, "Temporary Redirect");
    response.headers_mut().insert(LOCATION, HeaderValue::try_from(clean).ok()?);
    Some(response)
}

/// The normalized form of a path; `None` if it is normalized already.
fn clean_path(path: &str) -> Option<String> {
    let rest = path.strip_prefix('/')?;
    let decode_dots = |part: &str| part.replace("%2e", ".").replace("%2E", ".");
    let needs_cleaning = |part: &str| part.is_empty() || matches!(decode_dots(part).as_str(), "." | "..");
    // A slash at the end is kept.
    let (parts, end) = rest.strip_suffix('/').map_or((rest, ""), |parts| (parts, "/"));
    if rest.is_empty() || !parts.split('/').any(needs_cleaning) {
        return None;
    }
    let mut clean = Vec::new();
    for part in parts.split('/') {
        match decode_dots(part).as_str() {
            "" | "." => {}
            ".." => _ = clean.pop(),
            _ => clean.push(part),
        }
    }
    let end = if clean.is_empty() { "" } else { end };
    Some(format!("/{}{end}", clean.join("/")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_with_empty_or_dotted_parts_are_cleaned() {
        for (path, clean) in [
            ("//health", "/health"),
            ("/./health", "/health"),
            ("/x/../health", "/health"),
            ("/x/%2e%2E/health", "/health"),
            ("/../../health", "/health"),
            ("//v3/kv/range", "/v3/kv/range"),
            ("/v3//kv///range", "/v3/kv/range"),
            ("/debug//pprof/", "/debug/pprof/"),
            ("//evil.example/x", "/evil.example/x"),
            ("//", "/"),
            ("/x/..", "/"),
        ] {
            assert_eq!(clean_path(path).as_deref(), Some(clean), "{path}");
            assert_eq!(clean_path(clean), None, "{clean}");
        }
        for path in ["/", "*", "/health/", "/a.b/..c/...", "/%2f"] {
            assert_eq!(clean_path(path), None, "{path}");
        }
    }

    #[test]
    fn a_redirect_keeps_the_query() {
        let request = Request::get("http://x//health?serializable=true").body(());
        let response = request.ok().and_then(|request| to_clean_path(&request));
        let place = response.and_then(|response| response.headers().get(LOCATION).cloned());
        assert_eq!(place, Some(HeaderValue::from_static("/health?serializable=true")));
    }
}
