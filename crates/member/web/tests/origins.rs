//! What a web page of another origin can do through a browser. `src/origins/tests.rs` has the table of
//! senders.

use web::{Access, Names};

use crate::common::{ask, ask_with, with_ports, with_settings};

const KEY: &str = r#"{"key":"YQ=="}"#;
const BROWSER: (&str, &str) = ("Accept-Language", "en");
const SOCKET: [(&str, &str); 4] = [
    ("Connection", "Upgrade"),
    ("Upgrade", "websocket"),
    ("Sec-WebSocket-Version", "13"),
    ("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ=="),
];

#[test]
fn by_default_no_route_serves_a_foreign_or_rebound_page() {
    with_ports(async |client, peer, _stop| {
        assert_eq!(ask(client, "POST /v3/kv/put", KEY).await.0, 200);
        let own = client.to_string();
        let rebound = format!("page.example:{}", client.port());
        let origin = format!("http://{rebound}");
        for (host, advice) in [(&own, "--cors"), (&rebound, "--host-whitelist")] {
            let page = [("Host", host.as_str()), ("Origin", origin.as_str()), BROWSER];
            for path in api::Method::ALL.iter().flat_map(|method| method.json_paths()) {
                for prefix in ["/v3/", "/v3beta/"] {
                    let (status, _, text) =
                        ask_with(client, &format!("POST {prefix}{path}"), &page, KEY).await;
                    assert!(status == 403 && text.contains(advice), "{prefix}{path}: {status} {text}");
                }
                let socket = [&page[..], &SOCKET].concat();
                assert_eq!(ask_with(client, &format!("GET /v3/{path}"), &socket, "").await.0, 403, "{path}");
                assert_eq!(ask_with(client, &format!("POST /console/api/{path}"), &page, KEY).await.0, 403);
            }
            for request in ["OPTIONS /v3/kv/put", "OPTIONS /console/api/kv/txn", "GET /metrics"] {
                let (_, head, _) = ask_with(client, request, &page, "").await;
                assert!(!head.contains("Access-Control"), "{request}: {head}");
            }
            for request in ["POST /raft", "POST /members", "POST /leases"] {
                assert_eq!(ask_with(peer, request, &page, "").await.0, 403, "{request}");
            }
        }
        let stream = ask_with(peer, "GET /raft/stream/message/1", &[("Host", "x"), BROWSER], "").await;
        assert_eq!(stream.0, 403);
        assert_eq!(ask_with(peer, "GET /version", &[("Host", "x"), BROWSER], "").await.0, 200);

        // The same host name and origin from a program.
        let program = [("Host", rebound.as_str()), ("Origin", origin.as_str())];
        let (_, _, text) = ask_with(client, "POST /v3/kv/range", &program, KEY).await;
        assert!(text.contains(r#""version":"1""#), "{text}");
    });
}

#[test]
fn a_star_admits_every_page() {
    let access = Access { origins: Names::new(["*".to_owned()]), ..Access::default() };
    with_settings(access, true, async |client, _peer, _stop| {
        let page = [("Host", "x"), ("Origin", "https://page.example"), BROWSER];
        for request in ["OPTIONS /v3/kv/put", "POST /v3/kv/put", "GET /health"] {
            let (status, head, _) = ask_with(client, request, &page, KEY).await;
            assert!(status == 200 && head.contains("Access-Control-Allow-Origin: *"), "{request}: {head}");
        }
    });
}
