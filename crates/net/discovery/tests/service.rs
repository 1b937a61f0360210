//! Joins a cluster at a discovery service that the test controls.

use std::time::Duration;

use crate::common::Service;
use discovery::{Error, Settings, join};
use tempfile::TempDir;
use tests::authority::{Authority, Subject};
use tokio::net::TcpListener;
use tokio::time::timeout;

const SIZE: &str = "/_etcd/registry/t/_config/size";
const OTHER: (&str, &str) = ("/_etcd/registry/t/members/7", "other=http://10.0.0.7:2380");
const OWN: &str = "own=http://10.0.0.1:2380";

fn at(endpoints: &[String]) -> Settings {
    Settings { token: "t".to_owned(), endpoints: endpoints.to_vec(), ..Settings::default() }
}

async fn joined(settings: &Settings) -> Result<String, Error> {
    join(settings, 1, OWN, |_| true).await
}

/// A service for a cluster of one member, which joins at once.
fn alone() -> Service {
    Service::with(&[(SIZE, "1")])
}

#[tokio::test]
async fn a_cluster_is_complete_when_the_last_member_has_registered() {
    let service = Service::with(&[(SIZE, "2"), OTHER]);
    let settings = at(&[format!("http://127.0.0.1:{}", service.serve(None).await)]);
    let cluster = joined(&settings).await;
    assert_eq!(cluster.as_deref(), Ok("other=http://10.0.0.7:2380,own=http://10.0.0.1:2380"));
    assert_eq!(service.value("/_etcd/registry/t/members/1").as_deref(), Some(OWN));
    // A registered member keeps its place.
    assert_eq!(joined(&settings).await, cluster);
    let full = join(&settings, 2, "late=http://10.0.0.2:2380", |_| true).await;
    assert_eq!(full, Err(Error::Full));
    assert_eq!(service.value("/_etcd/registry/t/members/2"), None);
    assert_eq!(join(&settings, 1, OWN, |_| false).await, Err(Error::BadUrl));
}

#[tokio::test]
async fn the_member_that_registered_first_gets_the_last_place() {
    let service = alone();
    service.0.lock().unwrap().ahead = vec![OTHER];
    let settings = at(&[format!("http://127.0.0.1:{}", service.serve(None).await)]);
    assert_eq!(joined(&settings).await, Err(Error::Full));
}

#[tokio::test]
async fn registrations_before_a_canceled_watch_are_not_missed() {
    let service = Service::with(&[(SIZE, "2")]);
    {
        let mut state = service.0.lock().unwrap();
        (state.meanwhile, state.ended) = (vec![OTHER], 2);
    }
    let settings = at(&[format!("http://127.0.0.1:{}", service.serve(None).await)]);
    let cluster = joined(&settings).await;
    assert_eq!(cluster.as_deref(), Ok("own=http://10.0.0.1:2380,other=http://10.0.0.7:2380"));
}

#[tokio::test]
async fn with_a_password_requests_carry_a_token() {
    let service = alone();
    service.0.lock().unwrap().user = Some(("ann", "secret"));
    let settings = at(&[format!("http://127.0.0.1:{}", service.serve(None).await)]);
    let ann = |password: &str| Settings {
        user: "ann".to_owned(),
        password: password.to_owned(),
        ..settings.clone()
    };
    let seen = |token: Option<&str>| {
        let tokens = std::mem::take(&mut service.0.lock().unwrap().tokens);
        assert!(!tokens.is_empty());
        assert!(tokens.iter().all(|seen| seen.as_deref() == token), "{tokens:?}");
    };
    joined(&ann("secret")).await.unwrap();
    seen(Some("token of ann"));
    let words = "etcdserver: authentication failed, invalid user ID or password".to_owned();
    assert_eq!(joined(&ann("wrong")).await, Err(Error::Settings(words)));
    assert!(service.0.lock().unwrap().tokens.is_empty());
    joined(&Settings { auth_token: "jwt".to_owned(), ..ann("wrong") }).await.unwrap();
    seen(Some("jwt"));
    // Without authentication there is no token.
    service.0.lock().unwrap().user = None;
    joined(&ann("secret")).await.unwrap();
    seen(None);
}

#[tokio::test]
async fn the_certificate_of_the_service_is_verified() {
    let dir = TempDir::new().unwrap();
    let authority = Authority::new("authority");
    let cacert = Some(authority.write(&dir.path().join("ca.crt")));
    let issue = |name: &str, host: &str| {
        authority.issue(Subject { names: &[host], ..Subject::default() }).write(dir.path(), name)
    };
    let server = issue("server", "registry.example");
    let (cert, key) = issue("own", "own.example");
    let service = alone();
    let settings = tls::Settings {
        cert_file: Some(server.0),
        key_file: Some(server.1),
        trusted_ca_file: cacert.clone(),
        client_cert_auth: true,
        ..tls::Settings::default()
    };
    let port = service.serve(Some(tls::Server::new(settings, &["h2"]).unwrap())).await;
    let good = Settings {
        cacert,
        cert: Some(cert),
        key: Some(key),
        server_name: Some("registry.example".to_owned()),
        ..at(&[format!("https://127.0.0.1:{port}")])
    };
    joined(&good).await.unwrap();
    // An endpoint without a scheme uses TLS if there are settings for it.
    let bare = vec![format!("127.0.0.1:{port}")];
    joined(&Settings { endpoints: bare.clone(), ..good.clone() }).await.unwrap();
    let blind = Settings { cacert: None, server_name: None, insecure_skip_tls_verify: true, ..good.clone() };
    joined(&blind).await.unwrap();
    service.0.lock().unwrap().tokens.clear();
    let not_believed = [
        Settings { server_name: None, ..good.clone() },
        Settings { cacert: None, ..good.clone() },
        Settings { cert: None, key: None, ..good.clone() },
        Settings { endpoints: vec![format!("http://127.0.0.1:{port}")], ..good.clone() },
        at(&bare),
        Settings { insecure_transport: false, ..at(&bare) },
    ];
    // The member retries for ever, since the service may change.
    let tries = not_believed.map(|settings| async move {
        timeout(Duration::from_millis(500), joined(&settings)).await.expect_err("not believed");
    });
    futures_util::future::join_all(tries).await;
    assert_eq!(service.0.lock().unwrap().tokens.len(), 0);
    let words = joined(&Settings { key: None, ..good }).await.unwrap_err().to_string();
    assert!(words.starts_with("KeyFile and CertFile must both be present"), "{words}");
}

#[tokio::test]
async fn a_silent_endpoint_times_out() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent = format!("127.0.0.1:{}", silent.local_addr().unwrap().port());
    let service = alone();
    let good = format!("http://127.0.0.1:{}", service.serve(None).await);
    // The endpoint is silent in the TLS handshake, or after the request.
    for (scheme, dial, request) in [("https", 50, 3_600_000), ("http", 3_600_000, 50)] {
        let settings = Settings {
            dial_timeout: Duration::from_millis(dial),
            request_timeout: Duration::from_millis(request),
            ..at(&[format!("{scheme}://{silent}"), good.clone()])
        };
        timeout(Duration::from_secs(120), joined(&settings)).await.expect("another endpoint").unwrap();
    }
}
