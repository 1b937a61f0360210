//! `cairn dev`: its life cycle, and its controls. Each effect is checked at once, without waiting or
//! retrying.
#![allow(clippy::unwrap_used)]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use cairntest::{Cluster, Error, Status};
use serde_json::{Value, json};
use testkit::{Port, Process, Signal, TIMEOUT, member_flags, wait_until};

const CAIRN: &str = env!("CARGO_BIN_EXE_cairn");

/// "k" in base64.
const KEY: &str = "aw==";

fn start(members: usize) -> Cluster {
    Cluster::start_binary(CAIRN, members).unwrap()
}

fn connect(url: &str) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect(url.trim_start_matches("http://"))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Sends a request. `head` has its method and path.
fn send(url: &str, head: &str, headers: &str, body: &str) -> TcpStream {
    let mut stream = connect(url).unwrap();
    let length = body.len();
    let request = format!(
        "{head} HTTP/1.1\r\nHost: x\r\n{headers}Connection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).unwrap();
    stream
}

fn receive(mut stream: TcpStream) -> (u16, String) {
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

fn call(url: &str, path: &str, request: &Value) -> Value {
    serde_json::from_str(&receive(send(url, &format!("POST /v3/{path}"), "", &request.to_string())).1)
        .unwrap()
}

fn put(url: &str) -> Value {
    call(url, "kv/put", &json!({ "key": KEY }))
}

/// The version of the key in the member's own state.
fn local_version(url: &str) -> Value {
    call(url, "kv/range", &json!({ "key": KEY, "serializable": true }))["kvs"][0]["version"].clone()
}

fn has_leader(url: &str) -> bool {
    let status = call(url, "maintenance/status", &json!({}));
    assert!(status["version"].is_string(), "{status}");
    status["leader"].is_string()
}

fn endpoint<'a>(status: &'a Status, name: &str) -> &'a str {
    &status.members.iter().find(|member| member.name == name).unwrap().endpoint
}

/// Opens a watch, and waits until it is created.
fn watch(url: &str) -> BufReader<TcpStream> {
    let request = json!({ "create_request": { "key": KEY } }).to_string();
    let mut stream = BufReader::new(send(url, "POST /v3/watch", "", &request));
    assert!(stream.by_ref().lines().any(|line| line.unwrap().contains("\"created\":true")));
    stream
}

fn refusal(result: Result<Status, Error>) -> (u16, String) {
    match result {
        Err(Error::Refused(code, message)) => (code, message),
        other => panic!("{other:?}"),
    }
}

/// Starts a command that runs `cairn dev`, and reads the ready line.
fn spawn(command: &mut Command) -> (Child, Status) {
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    let ready: Status = serde_json::from_str(&line).unwrap();
    assert!(Path::new(&ready.data_dir).join("m1/member").is_dir());
    (child, ready)
}

#[test]
fn it_prints_one_line_and_cleans_up_when_its_input_closes_or_a_signal_arrives() {
    for signal in [None, Some(Signal::TERM), Some(Signal::INT), Some(Signal::HUP)] {
        let input = if signal.is_some() { Stdio::null() } else { Stdio::piped() };
        let (child, ready) = spawn(Command::new(CAIRN).arg("dev").stdin(input).stderr(Stdio::piped()));
        assert_eq!(put(&ready.endpoints[0])["header"]["revision"], "2");
        let _open = watch(&ready.endpoints[0]);
        if let Some(signal) = signal {
            testkit::signal(ready.pid, signal).unwrap();
        }
        let Output { status, stdout, stderr } = child.wait_with_output().unwrap();
        assert_eq!((status.code(), stdout, stderr), (Some(0), vec![], vec![]), "{signal:?}");
        assert!(!Path::new(&ready.data_dir).exists(), "{signal:?}");
    }
}

#[test]
fn it_cleans_up_when_its_parent_dies() {
    let mut shell = Command::new("sh");
    let (mut parent, ready) = spawn(shell.args(["-c", "\"$0\" dev; exit", CAIRN]).stdin(Stdio::piped()));
    assert_ne!(ready.pid, parent.id());
    let _stays_open = parent.stdin.take();
    parent.kill().unwrap();
    parent.wait().unwrap();
    wait_until("the data is removed", || !Path::new(&ready.data_dir).exists());
}

#[cfg(target_os = "linux")]
#[test]
fn it_exits_if_its_parent_has_died_before_it_starts() {
    // The background job starts Cairn when the shell is gone. The shell leads a session, so another one
    // adopts the job.
    let script = "(while kill -0 $$ 2> /dev/null; do :; done; exec \"$0\" dev) &";
    let mut command = Command::new("setsid");
    let mut shell = command.args(["sh", "-c", script, CAIRN]).stdout(Stdio::piped()).spawn().unwrap();
    let mut stdout = shell.stdout.take().unwrap();
    shell.wait().unwrap();
    let closed = std::thread::spawn(move || stdout.read_to_end(&mut Vec::new()));
    wait_until("cairn dev exits", || closed.is_finished());
}

#[test]
fn a_killed_member_leaves_the_keys_of_its_lock_waiters() {
    let cluster = start(1);
    let status = cluster.status().unwrap();
    let url = endpoint(&status, "m1");
    assert_eq!(call(url, "maintenance/status", &json!({}))["dbSizeQuota"], "2147483648");
    // The range holds the keys of the lock "k".
    let queue = || call(url, "kv/range", &json!({ "key": "ay8=", "range_end": "azA=" }))["count"].clone();
    let lock = || json!({ "name": KEY, "lease": call(url, "lease/grant", &json!({ "TTL": 600 }))["ID"] });
    call(url, "lock/lock", &lock());
    for length in ["2", "3", "4", "5", "6", "7", "8", "9"] {
        let _waiting = send(url, "POST /v3/lock/lock", "", &lock().to_string());
        wait_until("the client waits", || queue() == length);
        cluster.kill("m1").unwrap();
        cluster.restart().unwrap();
        assert_eq!(queue(), length);
    }
}

#[test]
fn no_member_has_a_leader_once_a_control_has_ended_the_quorum() {
    let cluster = start(5);
    let [_, _, status] = [(); 3].map(|()| cluster.kill("follower").unwrap());
    let running = status.members.iter().filter(|member| member.state == "running");
    assert_eq!(running.map(|member| has_leader(&member.endpoint)).collect::<Vec<_>>(), [false, false]);
}

#[test]
fn a_member_does_not_restart_without_its_data() {
    let cluster = start(1);
    std::fs::remove_dir_all(Path::new(&cluster.kill("m1").unwrap().data_dir).join("m1")).unwrap();
    let (code, message) = refusal(cluster.restart());
    assert!(code == 409 && message.starts_with("cannot restart m1, since its data"), "{message}");
}

#[test]
fn it_does_not_preallocate_files() {
    let cluster = start(1);
    let wal = Path::new(&cluster.status().unwrap().data_dir).join("m1/member/wal");
    let bytes: u64 = wal.read_dir().unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum();
    assert!(bytes < 1 << 20, "{bytes}");
}

#[test]
fn advancing_expires_leases_on_all_members_and_outlasts_the_leader() {
    let cluster = start(3);
    let first = &cluster.endpoints()[0];
    call(first, "lease/grant", &json!({ "ID": 1, "TTL": 10_000 }));
    call(first, "lease/grant", &json!({ "ID": 2, "TTL": 90_000 }));
    call(first, "kv/put", &json!({ "key": KEY, "lease": 1 }));
    assert_eq!(cluster.advance(Duration::from_secs(4_000)).unwrap().expired_leases, 0);
    cluster.endpoints().iter().for_each(|url| assert_eq!(local_version(url), "1"));
    cluster.kill("leader").unwrap();
    cluster.restart().unwrap();
    assert_eq!(cluster.advance(Duration::from_secs(6_000)).unwrap().expired_leases, 1);
    cluster.endpoints().iter().for_each(|url| assert_eq!(local_version(url), Value::Null));
    let left = call(first, "lease/timetolive", &json!({ "ID": 2 }));
    assert!((79_000..=80_000).contains(&left["TTL"].as_str().unwrap().parse().unwrap()), "{left}");
}

#[test]
fn a_lease_is_expired_by_its_key_or_its_lock_and_the_others_stay() {
    let cluster = start(3);
    let first = &cluster.endpoints()[0];
    // The keys are "k/b", "k/a", "k/c" and "k0". The oldest in the folder is not the first by name.
    for (id, key) in [(1, "ay9i"), (2, "ay9h"), (3, "ay9j"), (4, "azA=")] {
        call(first, "lease/grant", &json!({ "ID": id, "TTL": 600 }));
        call(first, "kv/put", &json!({ "key": key, "lease": id }));
    }
    for (key, left) in [("k", "234"), ("k/c", "24"), ("k/", "4")] {
        assert_eq!(cluster.expire(key).unwrap().expired_leases, 1);
        for url in cluster.endpoints() {
            let all = json!({ "key": KEY, "range_end": "AA==", "serializable": true });
            let pairs = call(url, "kv/range", &all)["kvs"].as_array().unwrap().clone();
            let mut leases = Vec::from_iter(pairs.iter().map(|pair| pair["lease"].as_str().unwrap()));
            leases.sort_unstable();
            assert_eq!(leases.concat(), left, "{key}");
        }
    }
    assert!(refusal(cluster.expire("k")).1.contains("does not exist"));
    put(first);
    assert!(refusal(cluster.expire("k")).1.contains("has no lease"));
}

#[test]
fn held_clients_get_nothing_until_their_release_even_from_a_restarted_member() {
    let cluster = start(1);
    let url = &cluster.endpoints()[0];
    let bypass = &cluster.bypass_endpoints()[0];
    let mut cut = watch(url);
    assert!(cluster.hold().unwrap().held);
    put(bypass);
    assert!(!cluster.release().unwrap().held);
    let mut rest = String::new();
    cut.read_to_string(&mut rest).unwrap();
    assert!(rest.contains("etcdserver: server stopped") && !rest.contains("events"), "{rest}");

    cluster.hold().unwrap();
    cluster.kill("m1").unwrap();
    assert_eq!(connect(bypass).unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
    cluster.restart().unwrap();
    let waiting = send(url, "POST /v3/kv/range", "", &json!({ "key": KEY, "revision": 2 }).to_string());
    put(bypass);
    cluster.compact().unwrap();
    cluster.release().unwrap();
    assert!(receive(waiting).1.contains("required revision has been compacted"));
}

#[test]
fn members_listen_from_the_given_port_on_and_a_port_in_use_is_named() {
    // Another process may have the port after a free one.
    let attempt = |_| {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        Cluster::start_binary_on_port(CAIRN, 2, free).ok().map(|cluster| (cluster, free))
    };
    let (cluster, port) = (0..20).find_map(attempt).unwrap();
    assert_eq!(cluster.endpoints(), [port, port + 1].map(|port| format!("http://127.0.0.1:{port}")));
    assert_eq!(put(&cluster.endpoints()[1])["header"]["revision"], "2");
    let second = Command::new(CAIRN).args(["dev", &format!("--port={port}")]).output().unwrap();
    let error = String::from_utf8(second.stderr).unwrap();
    assert!(!second.status.success() && error.contains(&format!("cannot listen on port {port}")), "{error}");
}

#[test]
fn a_killed_leader_is_replaced_and_returns_with_all_writes() {
    let cluster = start(3);
    let status = cluster.kill("leader").unwrap();
    let old = endpoint(&status, &status.affected[0]);
    let new = endpoint(&status, status.leader.as_ref().unwrap());
    assert_eq!(connect(old).unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
    assert_eq!(put(new)["header"]["revision"], "2");
    assert_eq!(cluster.restart().unwrap().affected, status.affected);
    assert_eq!(local_version(old), "1");

    // Without a quorum, and back from no member at all.
    cluster.kill("m1").unwrap();
    assert_eq!(cluster.kill("m2").unwrap().leader, None);
    assert!(!has_leader(endpoint(&status, "m3")));
    assert_eq!(refusal(cluster.compact()).0, 409);
    cluster.kill("m3").unwrap();
    assert_eq!(cluster.control("restart", &[("member", "m1")]).unwrap().leader, None);
    let m1 = endpoint(&status, "m1");
    let read = json!({ "key": KEY, "serializable": true }).to_string();
    let waiting = send(m1, "POST /v3/kv/range", "", &read);
    assert!(receive(send(m1, "GET /health", "", "")).1.contains("RAFT NO LEADER"));
    assert_eq!(cluster.restart().unwrap().affected, ["m2", "m3"]);
    assert!(receive(waiting).1.contains(r#""version":"1""#));
    assert_eq!(put(old)["header"]["revision"], "3");
}

#[test]
fn a_paused_member_responds_only_after_it_is_resumed() {
    let cluster = start(3);
    let status = cluster.pause("leader").unwrap();
    let old = endpoint(&status, &status.affected[0]);
    let new = endpoint(&status, status.leader.as_ref().unwrap());
    let waiting = send(old, "GET /version", "", "");
    assert_eq!(put(new)["header"]["revision"], "2");
    waiting.set_nonblocking(true).unwrap();
    assert_eq!(waiting.peek(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    waiting.set_nonblocking(false).unwrap();
    cluster.resume().unwrap();
    assert_eq!(local_version(old), "1");
    assert_eq!(receive(waiting).0, 200);
}

#[test]
fn a_partitioned_member_has_no_leader_and_stale_data_until_it_is_healed() {
    let cluster = start(3);
    for role in ["leader", "follower"] {
        let status = cluster.partition(role).unwrap();
        let isolated = endpoint(&status, &status.affected[0]);
        let leader = endpoint(&status, status.leader.as_ref().unwrap());
        assert!(!has_leader(isolated), "{role}");
        let before = local_version(isolated);
        assert!(put(leader)["header"].is_object());
        assert_eq!(local_version(isolated), before, "{role}");
        cluster.heal().unwrap();
        assert_eq!(local_version(isolated), local_version(leader), "{role}");
        assert_ne!(local_version(isolated), before, "{role}");
    }
}

#[test]
fn watches_are_cut_history_is_compacted_and_the_quota_is_filled() {
    let cluster = start(1);
    let url = &cluster.endpoints()[0];
    let mut cut = watch(url);
    assert_eq!(cluster.cut_watches().unwrap().cut_watches, 1);
    let later = watch(url);
    put(url);
    let mut rest = String::new();
    cut.read_to_string(&mut rest).unwrap();
    assert!(rest.contains("etcdserver: server stopped") && !rest.contains("events"), "{rest}");
    assert!(later.lines().any(|line| line.unwrap().contains("events")));

    put(url);
    for _ in 0..2 {
        assert_eq!(cluster.compact().unwrap().compact_revision, 3);
    }
    let old = call(url, "kv/range", &json!({ "key": KEY, "revision": 2 }));
    assert_eq!(old["message"], "etcdserver: mvcc: required revision has been compacted");

    cluster.fill_quota().unwrap();
    assert_eq!(put(url)["message"], "etcdserver: mvcc: database space exceeded");
    cluster.kill("m1").unwrap();
    cluster.restart().unwrap();
    assert_eq!(put(url)["message"], "etcdserver: mvcc: database space exceeded");
    cluster.free_quota().unwrap();
    assert_eq!(put(url)["header"]["revision"], "4");
}

#[test]
fn invalid_controls_are_refused_and_change_nothing() {
    let cluster = start(1);
    let control = cluster.status().unwrap().control;
    for (head, headers, body, code, message) in [
        ("POST /explode", "", "", 404, "unknown control /explode"),
        ("GET /kill", "", "", 405, "use POST"),
        ("POST /kill", "Origin: http://localhost\r\n", "", 403, "web pages"),
        ("POST /kill", "", r#"{"member":"m2"}"#, 400, "in the query"),
        ("POST /kill?name=m1", "", "", 400, "parameter"),
        ("POST /kill?member=m2", "", "", 400, "use leader, follower, m1"),
        ("POST /kill?member=follower", "", "", 409, "no follower"),
        ("POST /partition", "", "", 409, "--members 3"),
        ("POST /resume?member=m1", "", "", 409, "m1 is running, not paused"),
        ("POST /advance", "", "", 400, "a duration is required"),
        ("POST /advance?by=60", "", "", 400, "needs a unit"),
        ("POST /advance?by=3000000h", "", "", 400, "between 0 and 292 years"),
        ("POST /advance?by=-1s", "", "", 400, "between 0 and"),
        ("POST /expire?key=", "", "", 400, "a key is required"),
        ("POST /compact?revision=0", "", "", 400, "positive"),
        ("POST /compact?revision=9", "", "", 409, "future revision"),
        ("GET /status", "", "", 200, r#""state":"running""#),
    ] {
        let response = receive(send(&control, head, headers, body));
        assert!(response.0 == code && response.1.contains(message), "{head}: {response:?}");
    }
}

#[test]
fn subcommands_send_the_controls() {
    let cluster = start(1);
    let control = cluster.status().unwrap().control;
    let run = |line: &str, variable: &str| {
        let mut command = Command::new(CAIRN);
        let output =
            command.arg("dev").args(line.split(' ')).env("CAIRN_DEV_CONTROL", variable).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    for (line, variable, code, text) in [
        (&*format!("advance 1h --control {control}"), "", 0, r#""expired_leases":0"#),
        ("compact 1", &control, 0, r#""compact_revision":1"#),
        ("pause m1", &control, 0, r#""state":"paused""#),
        ("pause m1", &control, 1, "Error: m1 is already paused"),
        ("resume", &control, 0, r#""affected":["m1"]"#),
        ("status", "", 128, "CAIRN_DEV_CONTROL"),
        ("advance", &control, 128, "requires a duration"),
        ("expire", &control, 128, "requires a key"),
        ("expire a&b", &control, 1, r#"the key "a&b" does not exist"#),
        ("hold", &control, 0, r#""held":true"#),
        ("release", &control, 0, r#""held":false"#),
        ("--members 3 --port 65534", "", 128, "--port must be at most 65533"),
        ("--members 0", "", 128, "between 1 and 9"),
    ] {
        let result = run(line, variable);
        assert!(result.0 == code && result.1.contains(text), "{line}: {result:?}");
    }
}

#[test]
fn a_normal_server_has_no_controls() {
    let directory = tempfile::tempdir().unwrap();
    let client = Port::reserve().unwrap();
    let peer = Port::reserve().unwrap();
    let flags =
        member_flags("m1", directory.path(), &client.url(), &peer.url(), &format!("m1={}", peer.url()));
    let server = Process::spawn(Path::new(CAIRN), &flags, &[]).unwrap();
    server.ready().unwrap();
    // The cluster lists its controls when it refuses an unknown one.
    let (_, message) = refusal(start(1).control("unknown", &[]));
    let paths: Vec<&str> = message.split_once("the controls are ").unwrap().1.split(", ").collect();
    assert!(paths.contains(&"/kill"), "{message}");
    for url in [client.url(), peer.url()] {
        for path in &paths {
            assert_eq!(receive(send(&url, &format!("POST {path}"), "", "")).0, 404, "{url}{path}");
        }
    }
    assert_eq!(put(&client.url())["header"]["revision"], "2");
}

#[test]
fn the_binary_starts_with_the_flags_of_envtest() {
    let directory = tempfile::tempdir().unwrap();
    let port = Port::reserve().unwrap();
    let flags = [
        "--listen-peer-urls=http://localhost:0".to_owned(),
        format!("--data-dir={}", directory.path().display()),
        format!("--advertise-client-urls={}", port.url()),
        format!("--listen-client-urls={}", port.url()),
        "--unsafe-no-fsync=true".to_owned(),
    ];
    let server = Process::spawn(Path::new(CAIRN), &flags, &[]).unwrap();
    server.ready().unwrap();
    assert_eq!(receive(send(&port.url(), "GET /health", "", "")).0, 200);
}

#[test]
fn a_removed_member_stays_out_and_the_revision_never_falls() {
    let cluster = start(3);
    let status = cluster.status().unwrap();
    let control = |path: &str| -> Value {
        let (code, body) = receive(send(&status.control, &format!("POST /{path}"), "", ""));
        assert_eq!(code, 200, "{path}: {body}");
        serde_json::from_str(&body).unwrap()
    };
    control("kill?member=m3");
    let id = u64::from_str_radix(&status.members[2].id, 16).unwrap();
    let first = endpoint(&status, "m1");
    // A member refuses removals until it has been connected to a quorum for a while.
    wait_until("m3 is removed", || {
        call(first, "cluster/member/remove", &json!({ "ID": id.to_string() }))["members"].is_array()
    });
    assert_eq!(put(first)["header"]["revision"], "2");
    control("kill?member=m1");
    assert_eq!(control("kill?member=m2")["revision"], 2);
    let restarted = control("restart");
    assert_eq!(restarted["affected"], json!(["m1", "m2"]));
    assert_eq!(restarted["members"][2]["state"], "removed");
}
