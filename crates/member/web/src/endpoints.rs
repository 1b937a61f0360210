//! The plain HTTP paths of the client port: the version, variables, profiles, metrics and health checks.

use std::io::Write as _;
use std::sync::Arc;

use api::access::{Caller, Certificate, Port, Route};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use go_compat::page::TEXT;
pub(crate) use go_compat::page::{error, not_allowed, not_found, reply};
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use server::Member;
use tonic::body::Body;
use transport::profile;

use crate::health;
use crate::probes::{self, ProbeMetrics, ProbeResult};
use crate::vars::Vars;

/// Responds to a request on the client port that is for neither the API nor the console.
pub(crate) async fn respond<B>(
    member: &Arc<Member>,
    probe_metrics: &ProbeMetrics,
    request: &Request<B>,
) -> Response<Body> {
    let path = request.uri().path();
    let query = request.uri().query().unwrap_or_default();
    let response = match (Route::find(Port::Client, path), request.method()) {
        (Some(Route::ClientVersion), &Method::GET) => server::respond_with_version(&**member),
        (Some(Route::ClientVersion), _) => not_allowed(&Method::GET),
        (Some(Route::Variables), &Method::GET) => {
            let text = serde_json::to_vec_pretty(&Vars::of(member)).unwrap_or_default();
            reply(StatusCode::OK, "application/json; charset=utf-8", text)
        }
        (Some(Route::Variables), _) => not_allowed(&Method::GET),
        (Some(Route::Profiles), method) if member.config().pprof => match *method {
            Method::GET => {
                let seconds = query_values(query, "seconds");
                let seconds = seconds.first().map(String::as_str);
                // `spare` is the memory that the profiler may allocate.
                profile::serve(&path[profile::PREFIX.len()..], seconds, member.memory().spare()).await
            }
            _ => not_allowed(&Method::GET),
        },
        _ => return respond_to_monitoring(member, probe_metrics, request).await,
    };
    response.map(|body| Body::new(Full::new(body)))
}

/// Responds to a request for metrics or health, which may also arrive on a port of their own.
pub(crate) async fn respond_to_monitoring<B>(
    member: &Arc<Member>,
    probe_metrics: &ProbeMetrics,
    request: &Request<B>,
) -> Response<Body> {
    let path = request.uri().path();
    let query = request.uri().query().unwrap_or_default();
    let response = match (Route::find(Port::Metrics, path), request.method()) {
        (Some(Route::Health), &Method::GET) => health_response(member, query).await,
        (Some(Route::Health), _) => not_allowed(&Method::GET),
        (Some(Route::Metrics), _) => {
            let kind = "text/plain; version=0.0.4; charset=utf-8";
            // The caller's certificate decides whether the metrics may include the names of tenants.
            let has_client_certificate = request.extensions().get::<grpc::ClientCertificate>().is_some();
            let certificate = if has_client_certificate { Certificate::Client } else { Certificate::None };
            let scrape =
                move |member: &Member| grpc::scrape(member, Caller { certificate, ..Caller::default() });
            // `server::report` runs the closure on another thread.
            if accepts_gzip(request.headers()) {
                let text = server::report(member, move |member| gzip(&scrape(member), Compression::fast()));
                let mut response = reply(StatusCode::OK, kind, text.await);
                response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
                response
            } else {
                reply(StatusCode::OK, kind, server::report(member, scrape).await)
            }
        }
        (Some(Route::Probes), method) => match probes::find(path) {
            Some(selection) if method == Method::GET => {
                let probe_result =
                    probes::run(member, probe_metrics, selection, &query_values(query, "exclude")).await;
                probe_response(path, probe_result, query)
            }
            Some(_) => not_allowed(&Method::GET),
            None => not_found(),
        },
        _ => not_found(),
    };
    response.map(|body| Body::new(Full::new(body)))
}

/// Whether a client accepts responses that are compressed with gzip.
pub(crate) fn accepts_gzip(headers: &HeaderMap) -> bool {
    let lists = headers.get_all(ACCEPT_ENCODING);
    lists.iter().filter_map(|list| list.to_str().ok()).flat_map(|list| list.split(',')).any(|coding| {
        let mut parts = coding.split(';').map(str::trim);
        let is_gzip = parts.next().is_some_and(|name| name.eq_ignore_ascii_case("gzip"));
        let is_refused = |part: &str| {
            part.strip_prefix("q=")
                .and_then(|weight| weight.parse().ok())
                .is_some_and(|weight: f32| weight <= 0.0)
        };
        is_gzip && !parts.any(is_refused)
    })
}

/// Compresses a text.
pub(crate) fn gzip(text: &[u8], level: Compression) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(text.len() / 4), level);
    let written = encoder.write_all(text).and_then(|()| encoder.finish());
    written.expect("a vector takes all that is written")
}

/// All values of a name in a query.
fn query_values(query: &str, name: &str) -> Vec<String> {
    let pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.filter(|(key, _)| *key == name).map(|(_, value)| value.to_owned()).collect()
}

async fn health_response(member: &Arc<Member>, query: &str) -> Response<Bytes> {
    let serializable = query_values(query, "serializable").first().is_some_and(|value| value == "true");
    let health = health::check(member, &query_values(query, "exclude"), serializable).await;
    let text = serde_json::to_string(&health).unwrap_or_default();
    if health.is_good() {
        // etcd sets no content type here, so Go's server reports the JSON as plain text.
        return reply(StatusCode::OK, TEXT, text);
    }
    tracing::warn!(output = text, "/health error");
    error(StatusCode::SERVICE_UNAVAILABLE, &text)
}

/// The response of `/livez`, `/readyz` and the checks below them. If a check has failed, it is an error with
/// a line for each check. Otherwise it is `ok`, preceded by these lines if the query has `verbose`.
fn probe_response(path: &str, probe_result: ProbeResult, query: &str) -> Response<Bytes> {
    if !probe_result.is_good {
        tracing::error!(path, reason = probe_result.lines, "Health check error");
        return error(StatusCode::SERVICE_UNAVAILABLE, &probe_result.lines);
    }
    let verbose = query.split('&').any(|pair| pair.split('=').next() == Some("verbose"));
    let text = if verbose { probe_result.lines + "ok\n" } else { "ok\n".to_owned() };
    let mut response = reply(StatusCode::OK, TEXT, text);
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::Read as _;

    use super::*;

    #[test]
    fn gzip_is_for_clients_that_accept_it() {
        let accepts = |lists: &[&str]| {
            let lists = lists.iter().map(|list| (ACCEPT_ENCODING, list.parse().unwrap()));
            accepts_gzip(&lists.collect())
        };
        for lists in [&["gzip"][..], &["deflate, GZIP;q=0.5"], &["identity", "gzip ; q=1"]] {
            assert!(accepts(lists), "{lists:?}");
        }
        for lists in [&[][..], &["identity"], &["gzip;q=0"], &["gzip; q=0.0, br"], &["x-gzipped"]] {
            assert!(!accepts(lists), "{lists:?}");
        }
        let text = b"etcd_server_has_leader 1\n".repeat(1000);
        let mut back = Vec::new();
        let small = gzip(&text, Compression::fast());
        flate2::read::GzDecoder::new(small.as_slice()).read_to_end(&mut back).unwrap();
        assert!(back == text && small.len() < text.len() / 10);
    }
}
