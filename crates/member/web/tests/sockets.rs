//! The JSON gateway over WebSockets, with the client of a library.

use std::net::SocketAddr;

use crate::common::{ask_with, with_ports, with_settings};
use futures_util::{SinkExt as _, StreamExt as _};
use http::{HeaderName, HeaderValue};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_websockets::{ClientBuilder, Message, WebSocketStream};
use web::{Access, Names};

struct Call(WebSocketStream<TcpStream>);

impl Call {
    async fn begin(client: SocketAddr, path: &str, headers: &[(&'static str, &str)]) -> Call {
        let uri = format!("ws://{client}/v3/{path}");
        let builder = ClientBuilder::new().uri(&uri).unwrap();
        let builder = headers.iter().fold(builder, |builder, (name, value)| {
            let value = HeaderValue::from_str(value).unwrap();
            builder.add_header(HeaderName::from_static(name), value).unwrap()
        });
        let stream = TcpStream::connect(client).await.unwrap();
        Call(builder.connect_on(stream).await.unwrap().0)
    }

    async fn send(&mut self, value: Value) {
        self.0.send(Message::text(value.to_string())).await.unwrap();
    }

    /// The next answer; none if the server closes the socket.
    async fn answer(&mut self) -> Option<Value> {
        loop {
            let message = self.0.next().await?.unwrap();
            if let Some(text) = message.as_text() {
                return Some(serde_json::from_str(text).unwrap());
            }
            assert!(message.is_close() || message.is_pong(), "{message:?}");
        }
    }
}

/// A call with one request, and its answer, which is the last.
async fn once(client: SocketAddr, path: &str, headers: &[(&'static str, &str)], request: Value) -> Value {
    let mut call = Call::begin(client, path, headers).await;
    call.send(request).await;
    let answer = call.answer().await.unwrap();
    assert_eq!(call.answer().await, None);
    answer
}

#[test]
fn a_stream_goes_both_ways() {
    with_ports(async |client, _peer, _stop| {
        let mut watch = Call::begin(client, "watch", &[]).await;
        watch.send(json!({"create_request": {"key": "YQ==", "watch_id": "7"}})).await;
        let created = watch.answer().await.unwrap();
        assert_eq!(
            (&created["result"]["created"], &created["result"]["watch_id"]),
            (&json!(true), &json!("7"))
        );
        let put = once(client, "kv/put", &[], json!({"key": "YQ==", "value": "Yg=="})).await;
        assert_eq!(put["header"]["revision"], "2");
        let event = watch.answer().await.unwrap();
        assert_eq!(event["result"]["events"][0]["kv"]["value"], "Yg==");
        // Text and binary messages are accepted, and a ping is answered.
        watch.0.send(Message::ping("there?")).await.unwrap();
        watch.0.send(Message::binary(r#"{"cancel_request": {"watch_id": 7}}"#)).await.unwrap();
        assert_eq!(watch.answer().await.unwrap()["result"]["canceled"], true);
        watch.send(json!("no request")).await;
        assert_eq!(watch.answer().await.unwrap()["error"]["grpc_code"], 3);
        assert_eq!(watch.answer().await, None);
    });
}

#[test]
fn errors_are_sent_on_the_socket() {
    with_ports(async |client, _peer, _stop| {
        let unknown = once(client, "kv/guess", &[], json!({})).await;
        assert_eq!((&unknown["code"], &unknown["message"]), (&json!(5), &json!("Not Found")));
        let no_key = once(client, "kv/put", &[], json!({})).await;
        assert_eq!(no_key["message"], "etcdserver: key is not provided");
        // Longer than any request may be.
        let mut call = Call::begin(client, "kv/put", &[]).await;
        let _ = call.0.send(Message::text("x".repeat(10 << 20))).await;
        while let Some(Ok(message)) = call.0.next().await {
            assert!(message.is_close(), "{message:?}");
        }
    });
}

/// A silent client does not delay the member's end.
#[test]
fn a_member_that_stops_ends_its_sockets() {
    with_ports(async |client, _peer, stop| {
        let mut watch = Call::begin(client, "watch", &[]).await;
        watch.send(json!({"create_request": {"key": "YQ=="}})).await;
        watch.answer().await.unwrap();
        let mut silent = Call::begin(client, "watch", &[]).await;
        stop();
        while let Some(Ok(_)) = watch.0.next().await {}
        while let Some(Ok(_)) = silent.0.next().await {}
    });
}

#[test]
fn a_token_may_be_sent_in_any_way_that_browsers_allow() {
    with_ports(async |client, _peer, _stop| {
        for (path, request) in [
            ("auth/user/add", json!({"name": "root", "password": "r"})),
            ("auth/user/grant", json!({"user": "root", "role": "root"})),
            ("auth/enable", json!({})),
        ] {
            let answer = once(client, path, &[], request).await;
            assert_eq!(answer.get("error"), None, "{path}: {answer}");
        }
        let told = once(client, "auth/authenticate", &[], json!({"name": "root", "password": "r"})).await;
        let token = told["token"].as_str().unwrap();
        let range = json!({"key": "YQ=="});
        for (header, value) in [
            ("sec-websocket-protocol", format!("Bearer, {token}")),
            ("cookie", format!("a=b; token={token}")),
            ("authorization", token.to_owned()),
        ] {
            let answer = once(client, "kv/range", &[(header, &value)], range.clone()).await;
            assert_eq!(answer["header"]["revision"], "1", "{header}: {answer}");
        }
        let nobody = once(client, "kv/range", &[], range).await;
        assert_eq!(nobody["message"], "etcdserver: user name is empty");
    });
}

#[test]
fn only_valid_requests_become_sockets() {
    let connection = ("Connection", "Upgrade");
    let upgrade = ("Upgrade", "websocket");
    let version = ("Sec-WebSocket-Version", "13");
    let key = ("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ==");
    let origins = Names::new(["http://page".to_owned()]);
    with_settings(Access { origins, ..Access::default() }, true, async |client, _peer, _stop| {
        let base = [("Host", "x"), connection, upgrade];
        for (request, more, expected) in [
            ("GET /v3/watch", vec![version], 400),
            ("GET /v3/watch", vec![version, ("Sec-WebSocket-Key", "c2hvcnQ=")], 400),
            ("GET /v3/watch", vec![("Sec-WebSocket-Version", "8"), key], 400),
            ("POST /v3/watch", vec![version, key], 405),
            ("GET /v3/watch", vec![version, key, ("Origin", "http://other")], 403),
            ("GET /health", vec![version, key], 200),
        ] {
            let (status, _, text) = ask_with(client, request, &[&base[..], &more].concat(), "").await;
            assert_eq!(status, expected, "{request} {more:?}: {text}");
        }
        let mut watch = Call::begin(client, "watch", &[("origin", "http://page")]).await;
        watch.send(json!({"create_request": {"key": "YQ=="}})).await;
        assert_eq!(watch.answer().await.unwrap()["result"]["created"], true);
    });
}

#[test]
fn a_long_response_is_one_frame() {
    with_ports(async |client, _peer, _stop| {
        let value = "QUJD".repeat(2_500);
        for letter in ('a'..='z').chain('A'..='Z') {
            let put =
                once(client, "kv/put", &[], json!({"key": format!("aaa{letter}"), "value": value})).await;
            assert!(put["header"].is_object(), "{put}");
        }
        let request = json!({"key": "YQ==", "range_end": "eg=="});
        let list = once(client, "kv/range", &[], request.clone()).await;
        assert!((0..52).all(|at| list["kvs"][at]["value"] == value));
        let mut watch = Call::begin(client, "watch", &[]).await;
        watch
            .send(json!({"create_request": {"key": "YQ==", "range_end": "eg==", "start_revision": 1}}))
            .await;
        let mut events = 0;
        while events < 52 {
            watch.0.send(Message::ping("there?")).await.unwrap();
            for event in watch.answer().await.unwrap()["result"]["events"].as_array().into_iter().flatten() {
                assert!(event["kv"]["value"] == value);
                events += 1;
            }
        }
        // The first frame is text, and the last of its message.
        let mut raw = Call::begin(client, "kv/range", &[]).await;
        raw.send(request).await;
        assert_eq!(tokio::io::AsyncReadExt::read_u8(raw.0.get_mut()).await.unwrap(), 0x81);
    });
}
