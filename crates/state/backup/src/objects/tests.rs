//! The bucket layer against a small S3 server on 127.0.0.1. The suite `backups` runs it against real
//! emulators.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use http::{HeaderMap, Method, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use object_store::multipart::PartId;
use object_store::{MultipartId, PutPayload, PutResult};
use parking_lot::Mutex;

use super::*;

const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "environment"), ("AWS_SECRET_ACCESS_KEY", "secret")];

/// Stands for the status 400 with which a bucket with Object Lock asks for a checksum.
const LOCKED: u16 = 0;
/// Stands for the status 403 with which S3 refuses to read an archived object.
const ARCHIVED: u16 = 1;

/// A request that the server has received.
#[derive(Clone)]
struct Seen {
    method: Method,
    uri: String,
    headers: HeaderMap,
}

impl Seen {
    fn is_conditional(&self) -> bool {
        self.headers.contains_key("if-none-match")
    }

    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }
}

/// Returns the status with which a request is refused, given the number of earlier requests.
type Refusal = Box<dyn Fn(&Seen, usize) -> Option<u16> + Send>;

struct State {
    objects: BTreeMap<String, Bytes>,
    seen: Vec<Seen>,
    refusal: Refusal,
}

struct Server {
    endpoint: String,
    state: Arc<Mutex<State>>,
}

impl Server {
    async fn start(refusal: impl Fn(&Seen, usize) -> Option<u16> + Send + 'static) -> Server {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let state = State { objects: BTreeMap::new(), seen: Vec::new(), refusal: Box::new(refusal) };
        let server = Server { endpoint, state: Arc::new(Mutex::new(state)) };
        let state = Arc::clone(&server.state);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let state = Arc::clone(&state);
                let service = hyper::service::service_fn(move |request| respond(Arc::clone(&state), request));
                tokio::spawn(
                    hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(socket), service),
                );
            }
        });
        server
    }

    async fn plain() -> Server {
        Server::start(|_, _| None).await
    }

    fn open(&self) -> Objects {
        open(&format!("s3://b?endpoint={}", self.endpoint), &KEYS).unwrap()
    }

    fn object(&self, name: &str) -> Option<Bytes> {
        self.state.lock().objects.get(&format!("/b/{name}")).cloned()
    }

    fn seen(&self) -> Vec<Seen> {
        self.state.lock().seen.clone()
    }

    fn last(&self) -> Seen {
        self.seen().pop().unwrap()
    }
}

async fn respond(
    state: Arc<Mutex<State>>,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let path = head.uri.path().to_owned();
    let seen = Seen { method: head.method, uri: head.uri.to_string(), headers: head.headers };
    let mut state = state.lock();
    let (status, body) = match ((state.refusal)(&seen, state.seen.len()), &seen.method) {
        (Some(LOCKED), _) => {
            (400, "<Error><Message>Object Lock requires Content-MD5</Message></Error>".into())
        }
        (Some(ARCHIVED), _) => (403, "<Error><Code>InvalidObjectState</Code></Error>".into()),
        (Some(status), _) => (status, Bytes::new()),
        (None, &Method::PUT) if seen.is_conditional() && state.objects.contains_key(&path) => {
            (412, Bytes::new())
        }
        (None, &Method::PUT) => {
            state.objects.insert(path, body);
            (200, Bytes::new())
        }
        (None, &Method::DELETE) => {
            state.objects.remove(&path);
            (204, Bytes::new())
        }
        (None, _) => state.objects.get(&path).map_or((404, Bytes::new()), |found| (200, found.clone())),
    };
    state.seen.push(seen);
    let response = Response::builder().status(status).header("etag", "\"1\"");
    Ok(response.header("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT").body(Full::new(body)).unwrap())
}

fn open(url: &str, variables: &[(&str, &str)]) -> Result<Objects, Error> {
    let environment = variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
    Objects::open_in(url, &tls::Client::default(), &environment)
}

/// Every status at each of the first requests of a write, with every earlier state of the object.
#[tokio::test]
async fn a_write_succeeds_only_if_the_object_holds_its_bytes() {
    for before in [None, Some("new"), Some("old"), Some("")] {
        for status in [304, 400, 403, 404, 405, 409, 412] {
            for refused in [0..1, 1..2, 2..3, 0..2, 0..100] {
                let case = format!("{before:?}, {status} to requests {refused:?}");
                let server =
                    Server::start(move |_, number| refused.contains(&number).then_some(status)).await;
                server.state.lock().objects.extend(before.map(|bytes| ("/b/a".to_owned(), bytes.into())));
                if server.open().put("a", b"new".to_vec()).await.is_ok() {
                    assert_eq!(server.object("a"), Some("new".into()), "{case}");
                }
            }
        }
    }
}

#[tokio::test]
async fn a_conflict_without_an_object_is_retried() {
    let server = Server::start(|_, number| (number == 0).then_some(409)).await;
    server.open().put("a", b"new".to_vec()).await.unwrap();
    assert_eq!(server.object("a"), Some("new".into()));

    let server = Server::start(|seen, _| (seen.method == Method::PUT).then_some(409)).await;
    let error = server.open().put("a", b"new".to_vec()).await.unwrap_err().to_string();
    assert!(error.contains("409") && error.contains("the object does not exist"), "{error}");
}

#[tokio::test]
async fn an_object_is_overwritten_only_if_its_bytes_differ() {
    let server = Server::plain().await;
    let objects = server.open();
    for (bytes, overwrites) in [("one", 0), ("one", 0), ("two", 1)] {
        objects.put("a", bytes.into()).await.unwrap();
        assert_eq!(server.object("a"), Some(bytes.into()));
        let seen = server.seen();
        assert_eq!(
            seen.iter().filter(|seen| seen.method == Method::PUT && !seen.is_conditional()).count(),
            overwrites
        );
    }
}

#[tokio::test]
async fn rejected_features_are_tried_once() {
    let is_optional = |seen: &Seen| seen.is_conditional() || seen.uri.ends_with("?delete");
    for status in [400, 405, 501] {
        let server = Server::start(move |seen, _| is_optional(seen).then_some(status)).await;
        let objects = server.open();
        for name in ["a", "b", "c"] {
            objects.put(name, name.into()).await.unwrap();
            assert_eq!(server.object(name), Some(name.into()));
        }
        let names = ["a".to_owned(), "b".to_owned()];
        let (removed, refused) = objects.delete_all(&names).await;
        assert!(removed == names && refused.is_none(), "{status}: {removed:?} {refused:?}");
        objects.folder("").delete("c").await.unwrap();
        assert!(server.state.lock().objects.is_empty());
        assert_eq!(server.seen().iter().filter(|seen| is_optional(seen)).count(), 2, "{status}");
    }
}

#[tokio::test]
async fn uploads_have_a_checksum_only_where_the_bucket_requires_one() {
    let has_checksum = |seen: &Seen| !seen.header("x-amz-checksum-sha256").is_empty();
    for (is_locked, requests) in [(true, 4), (false, 2)] {
        let server = Server::start(move |seen, _| (is_locked && !has_checksum(seen)).then_some(LOCKED)).await;
        let objects = server.open();
        for name in ["a", "b"] {
            objects.put(name, name.into()).await.unwrap();
            assert!(has_checksum(&server.last()) == is_locked && server.last().is_conditional());
        }
        assert_eq!(server.seen().len(), requests);
        // This server has no multipart uploads, but sees how one begins.
        objects.put_pieces("c", LARGEST_WHOLE + 1, pieces(&[""])).await.unwrap_err();
        assert_eq!(server.last().header("x-amz-checksum-algorithm") == "SHA256", is_locked);
    }
}

fn pieces(all: &[&'static str]) -> Pieces {
    let (send, pieces) = mpsc::channel(all.len());
    all.iter().for_each(|&piece| send.try_send(Ok(piece.into())).unwrap());
    pieces
}

#[tokio::test]
async fn a_producer_that_stops_early_leaves_no_object() {
    for (all, expected) in [
        (&["half", "full"][..], Some("halffull")),
        (&["half", ""], Some("half")),
        (&["half"], None),
        (&["", "half"], None),
        (&["half", "full", "x"], None),
    ] {
        let server = Server::plain().await;
        let written = server.open().put_pieces("a", 8, pieces(all)).await;
        assert_eq!(
            (written.is_ok(), server.object("a")),
            (expected.is_some(), expected.map(Bytes::from)),
            "{all:?}"
        );
    }
}

/// A store that responds to a part after a second.
struct Distant(Arc<object_store::memory::InMemory>);

#[async_trait::async_trait]
impl MultipartStore for Distant {
    async fn create_multipart(&self, path: &Path) -> Result<MultipartId, StoreError> {
        self.0.create_multipart(path).await
    }
    async fn put_part(
        &self,
        path: &Path,
        id: &MultipartId,
        at: usize,
        part: PutPayload,
    ) -> Result<PartId, StoreError> {
        tokio::time::sleep(Duration::from_secs(1)).await;
        self.0.put_part(path, id, at, part).await
    }
    async fn complete_multipart(
        &self,
        path: &Path,
        id: &MultipartId,
        parts: Vec<PartId>,
    ) -> Result<PutResult, StoreError> {
        self.0.complete_multipart(path, id, parts).await
    }
    async fn abort_multipart(&self, path: &Path, id: &MultipartId) -> Result<(), StoreError> {
        self.0.abort_multipart(path, id).await
    }
}

#[tokio::test(start_paused = true)]
async fn two_parts_are_in_flight() {
    let store = Distant(Arc::default());
    let pieces = pieces(&["abcdefghijk"]);
    let objects = Objects::of(store.0.clone());
    let began = tokio::time::Instant::now();
    let content = Content { name: "a", size: 11, pieces, rest: Bytes::new(), received: 0, is_closed: false };
    objects.put_parts(&store, 2, content).await.unwrap();
    assert_eq!((objects.get("a").await.unwrap(), began.elapsed().as_secs()), ("abcdefghijk".into(), 3));
}

#[tokio::test]
async fn upload_parts_have_equal_sizes_for_any_piece_sizes() {
    let pieces = pieces(&["a", "bcdefgh", "ij"]);
    let mut content =
        Content { name: "a", size: 10, pieces, rest: Bytes::new(), received: 0, is_closed: false };
    for expected in [Some("abc"), Some("def"), Some("ghi"), Some("j"), None] {
        assert_eq!(content.next_part(3).await.unwrap(), expected.map(Bytes::from));
    }
}

#[tokio::test]
async fn the_endpoint_in_the_url_takes_precedence() {
    for variable in ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"] {
        let named = Server::plain().await;
        let other = Server::plain().await;
        let variables = [KEYS[0], KEYS[1], (variable, other.endpoint.as_str())];
        let objects = open(&format!("s3://b?endpoint={}", named.endpoint), &variables).unwrap();
        objects.put("a", Vec::new()).await.unwrap();
        assert_eq!((named.seen().len(), other.seen().len()), (1, 0), "{variable}");
        open("s3://b", &variables).unwrap().put("a", Vec::new()).await.unwrap();
        assert_eq!(other.seen().len(), 1, "{variable}");
    }
}

#[tokio::test]
async fn profiles_supply_keys_and_settings_in_the_order_of_the_aws_tools() {
    let server = Server::plain().await;
    let home = tempfile::tempdir().unwrap();
    let folder = home.path().join(".aws");
    std::fs::create_dir(&folder).unwrap();
    let write_keys = |team: &str| {
        let text = format!(
            "[default]\naws_access_key_id=usual\naws_secret_access_key=s\n\n; comment\r\n[ team ]\r\n  \
             AWS_ACCESS_KEY_ID = {team} # comment\r\n  aws_secret_access_key = s\r\n  aws_session_token = t==\r\n\
             [half]\naws_access_key_id=x\n"
        );
        std::fs::write(folder.join("credentials"), text).unwrap();
    };
    write_keys("first");
    let config = format!(
        "[profile team]\nregion = north\ns3 =\n  region = nested\nendpoint_url = {0}\n[team]\nregion = wrong\n\
         [profile sso]\nsso_session = x\n\
         [default]\nservices = ours\nendpoint_url = no url\n[services ours]\ns3 =\n  endpoint_url = {0}\n",
        server.endpoint
    );
    std::fs::write(folder.join("config"), config).unwrap();
    // Credentials that are not found would be requested here.
    let base = [("HOME", home.path().to_str().unwrap()), ("AWS_METADATA_ENDPOINT", &server.endpoint)];
    let with = |query: &str, more: &[(&str, &str)]| open(&format!("s3://b?{query}"), &[&base, more].concat());
    let endpoint = format!("endpoint={}", server.endpoint);
    let team = ("AWS_PROFILE", "team");
    for (query, variables, key, region) in [
        (endpoint.as_str(), &[][..], "usual", "us-east-1"),
        ("", &[], "usual", "us-east-1"),
        (&endpoint, &KEYS, "environment", "us-east-1"),
        (&endpoint, &[KEYS[0], KEYS[1], ("AWS_PROFILE", "missing")], "environment", "us-east-1"),
        ("", &[team], "first", "north"),
        ("", &[team, ("AWS_REGION", "south"), ("AWS_ACCESS_KEY_ID", "")], "first", "south"),
        ("", &[team, KEYS[0], KEYS[1]], "environment", "north"),
        ("profile=team&region=west", &KEYS, "first", "west"),
    ] {
        with(query, variables).unwrap().put("a", Vec::new()).await.unwrap();
        let last = server.last();
        let signature = last.header("authorization");
        let is_right =
            signature.contains(&format!("={key}/")) && signature.contains(&format!("/{region}/s3/"));
        assert!(is_right, "{query} {variables:?}: {signature}");
        assert_eq!(last.header("x-amz-security-token"), if key == "first" { "t==" } else { "" });
    }

    let objects = with("", &[team]).unwrap();
    write_keys("rotated");
    objects.put("a", Vec::new()).await.unwrap();
    assert!(server.last().header("authorization").contains("=rotated/"));

    for (name, expected) in [
        ("missing", "no AWS profile \"missing\" in"),
        ("sso", "uses sso_session"),
        ("half", "aws_secret_access_key"),
    ] {
        let error = with("", &[("AWS_PROFILE", name)]).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }

    // As PowerShell saves it.
    let text = "\u{feff}[team]\r\naws_access_key_id=wide\r\naws_secret_access_key=s\r\n".encode_utf16();
    std::fs::write(folder.join("credentials"), Vec::from_iter(text.flat_map(u16::to_le_bytes))).unwrap();
    objects.put("a", Vec::new()).await.unwrap();
    assert!(server.last().header("authorization").contains("=wide/"));
}

#[tokio::test]
async fn container_credentials_take_precedence_with_any_token_kind() {
    let bucket = Server::plain().await;
    let issuer = Server::plain().await;
    let machine = Server::plain().await;
    let issue = |key: &str, minutes: i64| {
        let expires = (chrono::Utc::now() + chrono::TimeDelta::minutes(minutes)).to_rfc3339();
        let body = format!(
            r#"{{"AccessKeyId":"{key}","SecretAccessKey":"s","Token":"t\n","Expiration":"{expires}"}}"#
        );
        issuer.state.lock().objects.insert("/role".to_owned(), body.into());
    };
    let home = tempfile::tempdir().unwrap();
    let token_file = home.path().join("token");
    let profile_file = home.path().join("credentials");
    std::fs::write(&token_file, "from-file\r\n").unwrap();
    std::fs::write(&profile_file, "[default]\naws_access_key_id=profile\naws_secret_access_key=s\n").unwrap();
    let url = format!("{}/role", issuer.endpoint);
    let base =
        [("AWS_CONTAINER_CREDENTIALS_FULL_URI", url.as_str()), ("AWS_METADATA_ENDPOINT", &machine.endpoint)];
    let with = |more: &[(&str, &str)]| {
        open(&format!("s3://b?endpoint={}", bucket.endpoint), &[&base, more].concat())
    };
    let assert_signs = async |objects: &Objects, key: &str| {
        objects.put("a", Vec::new()).await.unwrap();
        assert!(bucket.last().header("authorization").contains(&format!("={key}/")), "{key}");
    };
    let text = ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "from-variable\n");
    let file = ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token_file.to_str().unwrap());
    issue("container", 60);
    for (variables, token) in [(&[][..], ""), (&[text], "from-variable"), (&[text, file], "from-file")] {
        let objects = with(variables).unwrap();
        let before = issuer.seen().len();
        assert_signs(&objects, "container").await;
        assert_signs(&objects, "container").await;
        assert_eq!((issuer.last().header("authorization"), issuer.seen().len()), (token, before + 1));
    }
    assert_signs(&with(&KEYS).unwrap(), "environment").await;
    assert_signs(
        &with(&[("AWS_SHARED_CREDENTIALS_FILE", profile_file.to_str().unwrap())]).unwrap(),
        "profile",
    )
    .await;

    let objects = with(&[]).unwrap();
    for key in ["expiring", "renewed"] {
        issue(key, 2);
        assert_signs(&objects, key).await;
    }
    issuer.state.lock().objects.clear();
    assert_signs(&objects, "renewed").await;
    let error = with(&[]).unwrap().put("a", Vec::new()).await.unwrap_err().to_string();
    assert!(error.contains("AWS_CONTAINER_CREDENTIALS_FULL_URI") && error.contains("404"), "{error}");
    assert!(with(&[("AWS_CONTAINER_CREDENTIALS_FULL_URI", "/role")]).is_err());
    assert!(machine.seen().is_empty());
}

#[tokio::test]
async fn line_breaks_in_a_value_are_ignored() {
    let server = Server::plain().await;
    let url = format!("s3://b?user_agent=ours&http1_only=true&endpoint={}\n", server.endpoint);
    let with = |key| open(&url, &[("AWS_ACCESS_KEY_ID", key), KEYS[1], ("AWS_ALLOW_HTTP", "true")]);
    for key in ["writer\r\n", "wri\nter"] {
        let objects = with(key).unwrap();
        objects.put("a", Vec::new()).await.unwrap();
        assert!(server.last().header("authorization").contains("=writer/"));
        assert_eq!(server.last().header("user-agent"), "ours");
        assert!(objects.warnings().is_empty());
    }
}

/// Members of 0.7.0 have started with each of these.
#[tokio::test]
async fn a_setting_without_effect_gets_a_warning_and_the_bucket_works() {
    let server = Server::plain().await;
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("config");
    std::fs::write(
        &config,
        "[profile p]\nservices = none\naws_access_key_id = a\naws_secret_access_key = b\n",
    )
    .unwrap();
    for (url, expected, written) in [
        ("s3://b?timeout=soon", "timeout is ignored: the value must be a duration", "/b/a"),
        ("s3://b?aws_http2_only=true", "aws_http2_only is ignored", "/b/a"),
        ("s3://b?allow_invalid_certificates=true", "ca_bundle", "/b/a"),
        ("s3://b?allow_http=false", "allow_http is ignored", "/b/a"),
        ("s3://b?profile=p", "no section [services none]", "/b/a"),
        ("s3://ann:hid/den@b/path?", "credentials", "/b/path/a"),
        ("s3://b/path #x?", "contains a # comment", "/b/path%20%23x/a"),
    ] {
        let variables = [KEYS[0], KEYS[1], ("AWS_CONFIG_FILE", config.to_str().unwrap())];
        let objects = open(&format!("{url}&endpoint={}", server.endpoint), &variables).unwrap();
        let [warning] = objects.warnings() else { panic!("{url}: {:?}", objects.warnings()) };
        assert!(warning.contains(expected) && !warning.contains("hid"), "{url}: {warning}");
        objects.put("a", Vec::new()).await.unwrap();
        assert!(server.last().uri.ends_with(written), "{url}: {}", server.last().uri);
    }
}

#[tokio::test]
async fn the_timeout_in_the_url_applies() {
    // It accepts connections, and never responds.
    let timed_out = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let objects =
        open(&format!("s3://b?timeout=10ms&endpoint=http://{}", timed_out.local_addr().unwrap()), &KEYS);
    let error = objects.unwrap().put("a", Vec::new()).await.unwrap_err().to_string();
    let took_the_default = error.contains("in 30") && !error.contains("ms - ");
    assert!(error.contains("the request to the bucket timed out") && !took_the_default, "{error}");
}

#[test]
fn a_request_that_has_timed_out_has_time_for_a_retry() {
    let mut connector = crate::http::Connector::new(tls::Client::default());
    for _ in 0..2 {
        let retry = bucket::retry(&connector);
        assert!(retry.retry_timeout > connector.stall_timeout + retry.backoff.max_backoff);
        connector.stall_timeout *= 10;
    }
}

/// Each response breaks off after `step` bytes, more often than the library retries.
#[tokio::test]
async fn a_download_is_resumed_while_it_makes_progress() {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    const OBJECT: &str = "abcdefghijklmnopqrstuvwxyz";
    for (step, is_replaced, expected) in [(3, false, Some(OBJECT)), (0, false, None), (3, true, None)] {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let objects =
            open(&format!("s3://b?endpoint=http://{}", listener.local_addr().unwrap()), &KEYS).unwrap();
        tokio::spawn(async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                let mut lines = BufReader::new(&mut socket).lines();
                let mut from = 0;
                while let Some(line) = lines.next_line().await.unwrap().filter(|line| !line.is_empty()) {
                    if let Some(range) = line.strip_prefix("range: bytes=") {
                        from = range.split('-').next().unwrap().parse().unwrap();
                    }
                }
                let rest = &OBJECT[from..];
                let status = if from == 0 { 200 } else { 206 };
                let tag = if is_replaced { from } else { 0 };
                let response = format!(
                    "HTTP/1.1 {status} OK\r\netag: \"{tag}\"\r\ncontent-length: {}\r\ncontent-range: bytes {from}-25/26\r\n\r\n{}",
                    rest.len(),
                    &rest[..step.min(rest.len())]
                );
                socket.write_all(response.as_bytes()).await.unwrap();
            }
        });
        assert_eq!(objects.get("a").await.ok(), expected.map(Bytes::from));
    }
}

#[tokio::test]
async fn a_refused_deletion_names_only_its_first_object() {
    let server = Server::start(|_, _| Some(403)).await;
    let (removed, refused) = server.open().delete_all(&["first", "second"].map(str::to_owned)).await;
    let message = refused.unwrap().to_string();
    assert!(removed.is_empty() && message.contains("403") && !message.contains("second"), "{message}");
}

#[tokio::test]
async fn azure_deletes_single_blobs_if_it_may_not_send_batches() {
    let server = Server::start(|seen, _| {
        (seen.uri.contains("comp=batch") || seen.method == Method::DELETE && seen.uri.ends_with("locked"))
            .then_some(403)
    })
    .await;
    let url = format!("az://b/a folder?account_name=one&endpoint={}", server.endpoint);
    let objects = open(&url, &[("AZURE_STORAGE_ACCOUNT_KEY", "a2V5\n")]).unwrap();
    let names = ["locked".to_owned(), "old".to_owned()];
    for name in &names {
        objects.put(name, "x".into()).await.unwrap();
    }
    let (removed, refused) = objects.delete_all(&names).await;
    assert!(removed == ["old"] && refused.unwrap().to_string().contains("403"));
    assert_eq!(server.state.lock().objects.keys().collect::<Vec<_>>(), ["/b/a%20folder/locked"]);
    assert!(server.last().header("authorization").starts_with("SharedKey one:"));
}

#[tokio::test]
async fn an_archived_object_differs_from_a_forbidden_one() {
    for (status, archived) in [(ARCHIVED, Some("a")), (403, None)] {
        let error = Server::start(move |_, _| Some(status)).await.open().get("a").await.unwrap_err();
        assert_eq!((error.archived(), error.object()), (archived, None), "{error}");
    }
}

#[tokio::test]
async fn errors_name_their_cause() {
    let server = Server::plain().await;
    let variables = [("AWS_METADATA_ENDPOINT", server.endpoint.as_str())];
    server.state.lock().refusal = Box::new(|_, _| Some(404));
    let objects = open(&format!("s3://b?endpoint={}", server.endpoint), &variables).unwrap();
    let error = objects.get("a").await.unwrap_err();
    assert!(!error.is_missing() && error.to_string().contains("AWS_SECRET_ACCESS_KEY"), "{error}");

    // A bound socket that does not listen refuses connections.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let objects = open(&format!("s3://b?endpoint=http://{}", closed.local_addr().unwrap()), &KEYS).unwrap();
    let error = objects.get("a").await.unwrap_err().to_string();
    assert!(error.contains("Connection refused"), "{error}");

    let error = folder_error(std::io::Error::from_raw_os_error(30).to_string()).to_string();
    assert!(
        error.contains("ReadWritePaths=") && error.contains("parent directory of its mount point"),
        "{error}"
    );
}

#[test]
fn invalid_urls_are_refused_before_any_connection() {
    for (url, expected) in [
        ("/srv/backups", "must begin with file://"),
        ("ftp://b", "must begin with file://"),
        ("file://srv", "three slashes"),
        ("s3:///path", "no bucket"),
        ("s3://b?endpont=http://127.0.0.1:1", "unknown option \"endpont\""),
        ("s3://b?endpoint=127.0.0.1:1", "must begin with https://"),
        ("s3://b?endpoint=localhost", "must begin with https://"),
        ("s3://my bucket/path", "characters"),
        ("s3://b?region=eu central", "characters"),
        ("s3://b?secret_access_key=x", "AWS_SECRET_ACCESS_KEY"),
        ("s3://b?profile=p", "no AWS profile"),
        ("s3://b?ca_bundle=/no/such/file", "/no/such/file"),
        ("gs://", "no bucket"),
        ("gs://b?region=x", "unknown option"),
        ("gs://b?endpoint=x", "must begin with https://"),
        ("gs://b?bearer_token=x", "GOOGLE_BEARER_TOKEN"),
        ("gs://b?service_account=/no/such/file", "/no/such/file"),
        ("az://c", "account_name"),
        ("az://c?account_name=a b", "characters"),
        ("az://c?account_name=a&endpoint=x", "must begin with https://"),
        ("az://c?account_name=a&sas_token=x", "AZURE_STORAGE_SAS_TOKEN"),
    ] {
        let error = open(url, &[]).unwrap_err().to_string();
        assert!(error.contains(expected), "{url}: {error}");
    }
    let error = open("s3://b", &[("AWS_ENDPOINT_URL_S3", "no url")]).unwrap_err().to_string();
    assert!(error.contains("must begin with https://"), "{error}");
}

#[tokio::test]
async fn azure_accepts_the_variables_of_its_tools() {
    let server = Server::plain().await;
    let connection = format!(
        "DefaultEndpointsProtocol=http;AccountName=one;AccountKey=a2V5;BlobEndpoint={};",
        server.endpoint
    );
    let url = format!("az://b?endpoint={}", server.endpoint);
    let identity = ("AZURE_MSI_ENDPOINT", server.endpoint.as_str());
    for (url, variables, account) in [
        ("az://b", &[identity, ("AZURE_STORAGE_CONNECTION_STRING", connection.as_str())][..], "one"),
        (&url, &[identity, ("AZURE_STORAGE_ACCOUNT", "two"), ("AZURE_STORAGE_KEY", "a2V5")], "two"),
        (
            &url,
            &[identity, ("AZURE_STORAGE_ACCOUNT_NAME", "three"), ("AZURE_STORAGE_ACCOUNT_KEY", "a2V5")],
            "three",
        ),
    ] {
        open(url, variables).unwrap().put(account, "x".into()).await.unwrap();
        assert!(server.last().header("authorization").starts_with(&format!("SharedKey {account}:")));
        assert_eq!(server.object(account), Some("x".into()));
    }
}

#[test]
fn the_part_size_grows_to_stay_below_the_part_limit() {
    let sizes = [9 << 20, 45_000 << 20, (45_000 << 20) + 1, 1 << 40];
    assert_eq!(sizes.map(|size| part_bytes(size) >> 20), [5, 5, 6, 117]);
}

#[tokio::test]
async fn an_unfinished_upload_is_aborted_only_once_it_is_old() {
    let store = Arc::new(object_store::memory::InMemory::new());
    let objects = Objects { parts: Some(store.clone()), ..Objects::of(store.clone()) };
    let path = Path::from("full/one.db");
    let id = store.create_multipart(&path).await.unwrap();
    objects.put("upload/full_one.db", id.clone().into_bytes()).await.unwrap();
    let begun = objects.list(UPLOADS).await.unwrap()[0].written;
    for (before, is_kept) in [(begun, true), (begun + 1, false)] {
        objects.end_stale_uploads(before).await.unwrap();
        assert_eq!(store.put_part(&path, &id, 0, "part".into()).await.is_ok(), is_kept);
        assert_eq!(objects.list(UPLOADS).await.unwrap().len(), usize::from(is_kept));
    }
}
