//! The files of the console behind a real port. The suite `console` has a browser use them.

use crate::common::{ask_with, with_settings};
use web::{Access, Names};

const PAGE: &[(&str, &str)] = &[("Host", "good"), ("Accept", "text/html,*/*;q=0.8")];

fn header<'a>(head: &'a str, name: &str) -> &'a str {
    let found = head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    found.unwrap_or_else(|| panic!("{name} in {head}"))
}

#[test]
fn only_browsers_are_redirected_to_the_console() {
    let hosts = Names::new(["good".to_owned()]);
    with_settings(Access { hosts, ..Access::default() }, true, async |client, _peer, _stop| {
        for (request, headers, expected) in [
            ("GET /", PAGE, 307),
            ("GET /", &PAGE[..1], 404),
            ("GET /", &[("Host", "good"), ("Accept", "*/*")], 404),
            ("POST /", PAGE, 404),
            ("GET /console", &PAGE[..1], 307),
            ("GET /console/", PAGE, 200),
            ("POST /console/", PAGE, 405),
            ("GET /console/nothing.js", PAGE, 404),
            ("GET /console/", &[("Host", "bad")], 421),
        ] {
            let (status, head, _) = ask_with(client, request, headers, "").await;
            assert_eq!(status, expected, "{request} {headers:?}");
            if status == 307 {
                assert_eq!(header(&head, "Location"), "console/");
            }
        }
        let (_, head, page) = ask_with(client, "GET /console/", PAGE, "").await;
        assert!(page.starts_with("<!doctype html>"), "{page}");
        assert!(
            header(&head, "Content-Security-Policy").starts_with("default-src 'none'; script-src 'self';")
        );
        assert_eq!(header(&head, "X-Frame-Options"), "DENY");
        let tag = [PAGE[0], ("If-None-Match", header(&head, "Etag"))];
        assert_eq!(ask_with(client, "GET /console/", &tag, "").await.0, 304);
        assert_eq!(ask_with(client, "GET /console/main.js", &tag, "").await.0, 200);
    });
}

#[test]
fn there_is_no_console_without_the_api_as_json() {
    with_settings(Access::default(), false, async |client, _peer, _stop| {
        for path in ["GET /", "GET /console", "GET /console/"] {
            assert_eq!(ask_with(client, path, PAGE, "").await.0, 404, "{path}");
        }
    });
}
