//! What holds for every row of the table of methods: the access log has its keys, and root's certificate is
//! as good as a token.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use api::Method;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, Value};
use tests::{Cluster, Plan, Server, System, wait_for};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tower::ServiceExt as _;

use crate::commands::run;
use crate::commands_secured::PATIENT;

const SECRET: &str = "what-nobody-may-read";

/// A message with `key` in all fields for keys. A new field of bytes counts as one until it is listed here.
fn filled(kind: MessageDescriptor, key: &str) -> DynamicMessage {
    let mut message = DynamicMessage::new(kind.clone());
    for field in kind.fields() {
        let value = match (field.kind(), field.name()) {
            (_, "success" | "failure" | "cancel_request" | "progress_request" | "separator" | "from") => {
                continue;
            }
            (Kind::Bytes, "value" | "text") => Value::Bytes(SECRET.into()),
            (Kind::Bytes, "range_end") => Value::Bytes(format!("{key}end").into()),
            (Kind::Bytes, _) => Value::Bytes(key.to_owned().into()),
            (Kind::Message(inner), _) => Value::Message(filled(inner, key)),
            _ => continue,
        };
        message.set_field(&field, if field.is_list() { Value::List(vec![value]) } else { value });
    }
    message
}

fn request(pool: &DescriptorPool, method: Method, key: &str) -> Result<Vec<u8>> {
    // The descriptors lack gRPC's own service.
    if method.service() == Method::HealthCheck.service() {
        return Ok(Vec::new());
    }
    let service = pool.get_service_by_name(method.service()).context(method.path())?;
    let input = service.methods().find(|one| one.name() == method.name()).context(method.path())?.input();
    Ok(filled(input, key).encode_to_vec())
}

/// The response of a call, or its refusal. A stream is left after its first frame, and an observer at once.
async fn call(
    channel: &Channel,
    method: Method,
    request: &[u8],
    token: Option<&str>,
) -> Result<Result<Bytes, (Code, String)>> {
    let framed = Bytes::from([&[0][..], &u32::try_from(request.len())?.to_be_bytes(), request].concat());
    let mut head = http::Request::post(method.path()).header("content-type", "application/grpc");
    if let Some(token) = token {
        head = head.header("token", token);
    }
    let mut response = channel.clone().oneshot(head.body(tonic::body::Body::new(Full::new(framed)))?).await?;
    let mut status = Status::from_header_map(response.headers());
    let mut data = Vec::new();
    while method != Method::Observe
        && (data.is_empty() || method.kind() == api::MethodKind::Unary)
        && let Some(frame) = response.body_mut().frame().await.transpose()?
    {
        data.extend(frame.data_ref().into_iter().flatten());
        status = status.or(frame.trailers_ref().and_then(Status::from_header_map));
    }
    Ok(match status.filter(|status| status.code() != Code::Ok) {
        Some(status) => Err((status.code(), status.message().to_owned())),
        None => Ok(data.into_iter().skip(5).collect()),
    })
}

/// Adds root and ann, who has no role, enables authentication, and returns their tokens.
async fn enable(endpoint: String) -> Result<Vec<String>> {
    let mut client = etcd_client::Client::connect([&endpoint], None).await?;
    for user in ["root", "ann"] {
        client.user_add(user, SECRET, None).await?;
    }
    client.user_grant_role("root", "root").await?;
    client.auth_enable().await?;
    let mut tokens = Vec::new();
    for user in ["root", "ann"] {
        tokens.push(client.auth_client().authenticate(user.into(), SECRET.into()).await?.token().to_owned());
    }
    Ok(tokens)
}

/// Runs `work` at a member with an access log and the tokens of [`enable`]. Returns the lines of that log.
async fn logged(
    level: &str,
    work: impl AsyncFnOnce(&Server, Channel, Vec<String>) -> Result<()>,
) -> Result<Vec<serde_json::Value>> {
    let directory = tempfile::tempdir()?;
    let log = directory.path().join("access.log");
    let flags = [&format!("--access-log={}", log.display()), "--access-log-level", level, "--bcrypt-cost=4"];
    let server = Server::start(&directory.path().join("data"), &flags)?;
    let channel = Endpoint::from_shared(server.endpoint())?.connect().await?;
    work(&server, channel, enable(server.endpoint()).await?).await?;
    server.terminate()?;
    let text = std::fs::read_to_string(log)?;
    ensure!(!text.contains(SECRET), "{text}");
    Ok(text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_access_log_has_the_keys_of_every_served_or_refused_method() -> Result<()> {
    let pool = DescriptorPool::decode(api::DESCRIPTORS)?;
    let mut missing = Vec::new();
    let lines = logged("all", async |_, channel, tokens| {
        for &method in Method::ALL {
            for (at, who) in ["root", "ann", "nobody"].into_iter().enumerate() {
                let key = format!("/{who}/{method:?}/");
                let request = request(&pool, method, &key)?;
                let has = |text: &String| String::from_utf8_lossy(&request).contains(text);
                if has(&key) {
                    let _ = call(&channel, method, &request, tokens.get(at).map(String::as_str)).await?;
                    missing.push((method, Some(format!("{key}end")).filter(has), key));
                }
            }
        }
        Ok(())
    })
    .await?;
    ensure!(missing.len() >= 3 * 26, "{missing:?}");
    missing.retain(|(method, end, key)| {
        !lines.iter().any(|line| {
            line["method"] == method.path()
                && line["key"].as_str().is_some_and(|logged| logged.starts_with(key))
                && end.as_ref().is_none_or(|end| line["range_end"] == *end)
        })
    });
    ensure!(missing.is_empty(), "{missing:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_passwords_snapshots_and_grants_are_logged_by_default() -> Result<()> {
    let lines = logged("write", async |server, channel, tokens| {
        let password = || "wrong".to_owned();
        let login = api::etcdserverpb::AuthenticateRequest { name: "eve".into(), password: password() };
        let promotion = api::cairnpb::PromoteReplicaRequest {
            user: "ann".into(),
            password: password(),
            ..Default::default()
        };
        for (method, request, parts) in [
            (Method::Authenticate, login.encode_to_vec(), ["invalid authentication", "\"eve\""]),
            (Method::PromoteReplica, promotion.encode_to_vec(), ["invalid authentication", "\"ann\""]),
            (Method::Snapshot, Vec::new(), ["snapshot", "\"root\""]),
        ] {
            let _ = call(&channel, method, &request, Some(&tokens[0])).await?;
            let is_it =
                |line: &String| line.contains("127.0.0.1:") && parts.iter().all(|part| line.contains(part));
            wait_for(method.name(), async || server.log().into_iter().find(is_it)).await?;
        }
        // With a tenant's user, a compaction only raises a floor.
        for line in ["tenant set a --prefix /a/ --quota 1MiB --user a", "put k v", "ctl compaction 2"] {
            run(&format!(
                "ETCDCTL_USER=root:{SECRET} cairn {line} --endpoints {} {PATIENT}",
                server.endpoint()
            ))?
            .ok()?;
        }
        Ok(())
    })
    .await?;
    for (method, field, value) in [
        (Method::Authenticate, "request", "authenticate:<name:eve>"),
        (Method::PromoteReplica, "code", "InvalidArgument"),
        (Method::Snapshot, "user", "root"),
        (
            Method::RoleGrantPermission,
            "request",
            "auth_role_grant_permission:<name:tenant-a permType:READWRITE>",
        ),
        (Method::Compact, "request", "compaction:<revision:2 >"),
    ] {
        let first = lines.iter().find(|line| line["method"] == method.path()).context(method.name())?;
        assert_eq!(first[field], value);
    }
    Ok(())
}

async fn channel_of_root(files: &Path, endpoint: &str) -> Result<Channel> {
    let [cert_file, key_file, trusted_ca_file] =
        ["root.crt", "root.key", "ca.crt"].map(|name| Some(files.join(name)));
    let client =
        tls::Client::new(tls::Settings { cert_file, key_file, trusted_ca_file, ..Default::default() })?;
    let address = endpoint.trim_start_matches("https://").to_owned();
    let connector = tower::service_fn(move |_| {
        let client = client.clone();
        let address = address.clone();
        async move {
            let stream = tokio::net::TcpStream::connect(address).await?;
            client.connect(stream.into(), "127.0.0.1").await.map(hyper_util::rt::TokioIo::new)
        }
    });
    Ok(Endpoint::from_static("http://localhost").connect_with_connector(connector).await?)
}

/// The leader m0, the follower m1 and the learner m2, with certificates and without a secret.
async fn secured(files: &Path, leader: System) -> Result<Cluster> {
    crate::tls::certificates(files);
    let plan = Plan { systems: vec![leader, System::Cairn], ..Plan::of(0) };
    let plan = plan.flags(&["--bcrypt-cost=4", "--strict-reconfig-check=false"]);
    let mut cluster = Cluster::prepare(plan.security(files.to_owned()))?;
    for member in cluster.indexes() {
        let advertised = format!("--advertise-client-urls={}", cluster.secure_endpoint(member));
        cluster.flags_mut().push(advertised);
        cluster.start_member(member)?;
        cluster.flags_mut().pop();
    }
    cluster.ready().await?;
    let learner = cluster.add(System::Cairn, true).await?;
    cluster.start_member(learner)?;
    cluster.ready().await?;
    cluster.make_leader(0).await?;
    Ok(cluster)
}

/// Only root's certificate promotes the learner at the follower.
async fn promote_at_follower(cluster: &Cluster, files: &Path) -> Result<()> {
    let files = files.display();
    let endpoint = cluster.secure_endpoint(1);
    let id = cluster.id(2);
    let promote = |user: &str| {
        let login = format!("--cacert {files}/ca.crt --cert {files}/{user}.crt --key {files}/{user}.key");
        run(&format!("cairn member promote {id:x} --endpoints {endpoint} {login} {PATIENT}"))
    };
    promote("ann")?.fails_with("permission denied")?;
    let attempt = async || promote("root").ok().filter(|ran| !ran.err.contains("in sync with leader"));
    wait_for("the learner has caught up", attempt).await?.ok().map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_root_certificate_and_the_root_token_have_equal_permissions() -> Result<()> {
    let files = tempfile::tempdir()?;
    let pool = DescriptorPool::decode(api::DESCRIPTORS)?;
    let cluster = secured(files.path(), System::Cairn).await?;
    let token = enable(cluster.endpoint(0)).await?.remove(0);
    for member in cluster.indexes() {
        let channel = channel_of_root(files.path(), &cluster.secure_endpoint(member)).await?;
        // Only the first compaction succeeds.
        let _ = call(&channel, Method::Compact, &[], Some(&token)).await?;
        for &method in Method::ALL.iter().filter(|method| **method != Method::AuthDisable) {
            let request = |login| request(&pool, method, &format!("/{member}/{method:?}/{login}/"));
            let by_token = call(&channel, method, &request("token")?, Some(&token)).await?;
            let by_certificate = call(&channel, method, &request("certificate")?, None).await?;
            assert_eq!(by_certificate.as_ref().err(), by_token.as_ref().err(), "{method:?} at m{member}");
        }
        wait_for("all peers report", async || {
            let response = call(&channel, Method::Members, &[], None).await.ok()?.ok()?;
            api::cairnpb::MembersResponse::decode(response)
                .ok()?
                .members
                .iter()
                .all(|one| one.overview.is_some())
                .then_some(())
        })
        .await?;
    }
    promote_at_follower(&cluster, files.path()).await?;
    let follower = channel_of_root(files.path(), &cluster.secure_endpoint(1)).await?;
    assert_eq!(call(&follower, Method::AuthDisable, &[], None).await?.err(), None);
    Ok(())
}

/// A leader that runs etcd accepts only a token from a follower.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn roots_certificate_promotes_at_a_follower_of_etcd() -> Result<()> {
    let files = tempfile::tempdir()?;
    let cluster = secured(files.path(), System::Etcd).await?;
    enable(cluster.endpoint(0)).await?;
    promote_at_follower(&cluster, files.path()).await
}
