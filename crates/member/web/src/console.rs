//! The console: a page for operators, at `/console/`.
//!
//! Its files are in the folder `console` beside `src`, and are sent as they are. They contain no data, so
//! they are served without a login. The scripts get all data from the JSON API through [`api`], as the
//! signed-in user.

pub(crate) mod api;
pub(crate) mod undo;

use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use flate2::Compression;
use http::header::{
    ACCEPT, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, ETAG, IF_NONE_MATCH, LOCATION,
    REFERRER_POLICY, VARY, X_CONTENT_TYPE_OPTIONS, X_FRAME_OPTIONS,
};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use ring::digest::{SHA256, digest};

use crate::endpoints::{accepts_gzip, error, gzip, not_allowed, reply};

/// The path of the page. Its files are below it.
const PATH: &str = ::api::access::Route::Console.path();

const HTML: &str = "text/html; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The files by their names, with their types.
#[rustfmt::skip]
const FILES: [(&str, &str, &str); 37] = [
    ("", HTML, include_str!("../console/index.html")),
    ("icon.svg", "image/svg+xml", include_str!("../console/icon.svg")),
    ("style.css", "text/css; charset=utf-8", include_str!("../console/style.css")),
    ("api.js", SCRIPT, include_str!("../console/api.js")),
    ("budget.js", SCRIPT, include_str!("../console/budget.js")),
    ("chart.js", SCRIPT, include_str!("../console/chart.js")),
    ("clients.js", SCRIPT, include_str!("../console/clients.js")),
    ("cluster.js", SCRIPT, include_str!("../console/cluster.js")),
    ("command.js", SCRIPT, include_str!("../console/command.js")),
    ("confirm.js", SCRIPT, include_str!("../console/confirm.js")),
    ("deletion.js", SCRIPT, include_str!("../console/deletion.js")),
    ("dialog.js", SCRIPT, include_str!("../console/dialog.js")),
    ("diff.js", SCRIPT, include_str!("../console/diff.js")),
    ("dom.js", SCRIPT, include_str!("../console/dom.js")),
    ("edit.js", SCRIPT, include_str!("../console/edit.js")),
    ("editor.js", SCRIPT, include_str!("../console/editor.js")),
    ("folder.js", SCRIPT, include_str!("../console/folder.js")),
    ("formats.js", SCRIPT, include_str!("../console/formats.js")),
    ("key.js", SCRIPT, include_str!("../console/key.js")),
    ("keys.js", SCRIPT, include_str!("../console/keys.js")),
    ("leases.js", SCRIPT, include_str!("../console/leases.js")),
    ("links.js", SCRIPT, include_str!("../console/links.js")),
    ("locks.js", SCRIPT, include_str!("../console/locks.js")),
    ("log.js", SCRIPT, include_str!("../console/log.js")),
    ("main.js", SCRIPT, include_str!("../console/main.js")),
    ("revoke.js", SCRIPT, include_str!("../console/revoke.js")),
    ("settings.js", SCRIPT, include_str!("../console/settings.js")),
    ("signin.js", SCRIPT, include_str!("../console/signin.js")),
    ("sizes.js", SCRIPT, include_str!("../console/sizes.js")),
    ("slow.js", SCRIPT, include_str!("../console/slow.js")),
    ("syntax.js", SCRIPT, include_str!("../console/syntax.js")),
    ("tenants.js", SCRIPT, include_str!("../console/tenants.js")),
    ("text.js", SCRIPT, include_str!("../console/text.js")),
    ("top.js", SCRIPT, include_str!("../console/top.js")),
    ("undo.js", SCRIPT, include_str!("../console/undo.js")),
    ("users.js", SCRIPT, include_str!("../console/users.js")),
    ("value.js", SCRIPT, include_str!("../console/value.js")),
];

/// The security and cache headers of the files. A browser may run and show the files, and let them call this
/// server. Keys and values can never become markup of the page (`require-trusted-types-for`), and no other
/// page can embed this one.
const HEADERS: [(HeaderName, &str); 6] = [
    (
        CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    (X_FRAME_OPTIONS, "DENY"),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (REFERRER_POLICY, "no-referrer"),
    // The browser revalidates each file on every use, and downloads it again only after an upgrade.
    (CACHE_CONTROL, "no-cache"),
    (VARY, "accept-encoding"),
];

/// A file as it is sent.
struct File {
    name: &'static str,
    content_type: &'static str,
    text: &'static str,
    gzip: Bytes,
    /// The `ETag`, which is a hash of the text.
    tag: HeaderValue,
}

static PREPARED_FILES: LazyLock<Vec<File>> = LazyLock::new(|| {
    let sent = FILES.iter().map(|&(name, content_type, text)| {
        let hash = URL_SAFE_NO_PAD.encode(digest(&SHA256, text.as_bytes()));
        let tag = HeaderValue::try_from(format!("W/\"{hash}\"")).expect("base64 fits into a header");
        File { name, content_type, text, gzip: gzip(text.as_bytes(), Compression::best()).into(), tag }
    });
    sent.collect()
});

/// The response to a request for one of the console's files, or None for any other path.
pub(crate) fn respond<B>(request: &Request<B>) -> Option<Response<Bytes>> {
    let path = request.uri().path();
    if path == "/console" || path == "/" && wants_html(request) {
        return Some(redirect_to_console());
    }
    let name = path.strip_prefix(PATH)?;
    let file = PREPARED_FILES.iter().find(|file| file.name == name)?;
    Some(match *request.method() {
        Method::GET | Method::HEAD => send(file, request),
        _ => not_allowed(&Method::GET),
    })
}

/// Whether the client asks for HTML. Programs that accept any type do not.
fn wants_html<B>(request: &Request<B>) -> bool {
    let mut accepted = request.headers().get_all(ACCEPT).iter();
    request.method() == Method::GET
        && accepted.any(|kinds| kinds.to_str().is_ok_and(|kinds| kinds.contains("text/html")))
}

fn redirect_to_console() -> Response<Bytes> {
    let mut response = error(StatusCode::TEMPORARY_REDIRECT, "Temporary Redirect");
    // The location is relative, so that it also works behind a proxy that adds a path prefix.
    response.headers_mut().insert(LOCATION, HeaderValue::from_static("console/"));
    response.headers_mut().insert(VARY, HeaderValue::from_static("accept"));
    response
}

fn send<B>(file: &File, request: &Request<B>) -> Response<Bytes> {
    let headers = request.headers();
    let mut cached_tags = headers.get_all(IF_NONE_MATCH).iter().filter_map(|tags| tags.to_str().ok());
    let mut response = if cached_tags.any(|tags| tags.split(',').any(|tag| file.tag == tag.trim())) {
        let mut response = Response::new(Bytes::new());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else if accepts_gzip(headers) {
        let mut response = reply(StatusCode::OK, file.content_type, file.gzip.clone());
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        response
    } else {
        reply(StatusCode::OK, file.content_type, file.text)
    };
    response.headers_mut().insert(ETAG, file.tag.clone());
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_file_is_served_and_all_are_small() {
        let folder = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/console")).unwrap();
        let names = folder.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        // This file is only for the JavaScript type checker.
        let there: BTreeSet<String> =
            names.filter(|name| !name.ends_with(".d.ts") && name != "jsconfig.json").collect();
        let served = FILES.iter().map(|(name, ..)| if name.is_empty() { "index.html" } else { name });
        assert_eq!(served.map(str::to_owned).collect::<BTreeSet<_>>(), there);
        let size: usize = FILES.iter().map(|(.., text)| text.len()).sum();
        assert!(size < 205_000, "{size} bytes");
    }
}
