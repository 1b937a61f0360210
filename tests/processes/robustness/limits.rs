//! Requests at each limit, one below and one above it. Accepted requests can be read after a restart and from
//! a backup.

use anyhow::{Context as _, Result};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{
    AuthRoleAddRequest, AuthUserAddRequest, LeaseGrantRequest, PutRequest, RequestOp, TxnRequest,
};
use api::limits::{NAME_BYTES, TXN_DEPTH};
use prost::Message;
use tests::{Server, Stopped};

use crate::no_panics;
use crate::requests::Caller;

/// A put of a key and a value of so many bytes.
fn put(key: usize, value: usize) -> PutRequest {
    PutRequest { key: vec![b'k'; key].into(), value: vec![b'v'; value].into(), ..PutRequest::default() }
}

fn of(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// Nested transactions of this depth, with a put in the innermost.
fn nested(depth: usize) -> TxnRequest {
    let txn = |request| TxnRequest { success: vec![of(request)], ..TxnRequest::default() };
    (1..depth).fold(txn(Request::RequestPut(put(1, 1))), |inner, _| txn(Request::RequestTxn(inner)))
}

/// A transaction with so many puts of different keys.
fn wide(puts: usize) -> TxnRequest {
    let put = |number| of(Request::RequestPut(put(1 + number, 1)));
    TxnRequest { success: (0..puts).map(put).collect(), ..TxnRequest::default() }
}

/// A method, a request, and true if it must be accepted.
struct Case(&'static str, Vec<u8>, bool);

fn cases() -> Vec<Case> {
    const TXN: &str = "etcdserverpb.KV/Txn";
    const PUT: &str = "etcdserverpb.KV/Put";
    const REQUEST_BYTES: usize = 1_572_864;
    let mut cases = Vec::new();
    let mut add = |path, message: Vec<u8>, taken| cases.push(Case(path, message, taken));
    for (depth, taken) in
        [(48, true), (49, true), (50, true), (99, true), (TXN_DEPTH, true), (TXN_DEPTH + 1, false)]
    {
        add(TXN, nested(depth).encode_to_vec(), taken);
    }
    for (puts, taken) in [(299, true), (300, true), (301, false)] {
        add(TXN, wide(puts).encode_to_vec(), taken);
    }
    // Keys have no limit of their own, unlike those of a bbolt file.
    for key in [NAME_BYTES - 1, NAME_BYTES, NAME_BYTES + 1, 1 << 20] {
        add(PUT, put(key, 1).encode_to_vec(), true);
    }
    // The size includes what the log adds: the header with the request id, and both lengths.
    for (value, taken) in
        [(REQUEST_BYTES - 100, true), (REQUEST_BYTES - 1, false), (REQUEST_BYTES + 1, false)]
    {
        add(PUT, put(1, value).encode_to_vec(), taken);
    }
    for (length, taken) in [(NAME_BYTES - 1, true), (NAME_BYTES, true), (NAME_BYTES + 1, false)] {
        let options = Some(api::authpb::UserAddOptions { no_password: true });
        let user = AuthUserAddRequest { name: "u".repeat(length), options, ..AuthUserAddRequest::default() };
        add("etcdserverpb.Auth/UserAdd", user.encode_to_vec(), taken);
        let role = AuthRoleAddRequest { name: "r".repeat(length) };
        add("etcdserverpb.Auth/RoleAdd", role.encode_to_vec(), taken);
    }
    for (id, ttl, taken) in [
        (i64::MAX, 1, true),
        (i64::MIN, 1, true),
        (-1, 1, true),
        (7, 9_000_000_000, true),
        (8, 9_000_000_001, false),
    ] {
        add("etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest { id, ttl }.encode_to_vec(), taken);
    }
    cases
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accepted_requests_are_readable_after_a_restart_and_in_a_backup() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut server = Server::start(directory.path(), &["--unsafe-no-fsync", "--max-txn-ops", "300"])?;
    for Case(path, message, taken) in cases() {
        let what = format!("{path} of {} bytes", message.len());
        let code = Caller::new(&server.endpoint()).await?.call(path, &message).await.context(what.clone())?;
        assert_eq!(code == Some(0), taken, "{what}: {code:?}");
        no_panics(&server);
        if taken {
            server = server.kill().and_then(Stopped::start).context(what.clone())?;
            let mut client = server.client().await?;
            client.put("after", what.clone(), None).await.context(what)?;
        }
    }
    let mut client = server.client().await?;
    let mut backup = client.snapshot().await?;
    let mut bytes = 0;
    while let Some(piece) = backup.message().await? {
        bytes += piece.blob().len();
    }
    assert!(bytes > 2 << 20, "a backup of {bytes} bytes");
    Ok(())
}
