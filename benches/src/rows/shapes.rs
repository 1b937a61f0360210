//! Rows for unusual shapes of data, and for a hash on a busy machine.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use api::authpb::{Permission, permission};
use api::etcdserverpb::range_request::SortOrder;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use super::subject::{Settings, Subject, compact};
use crate::client::{Connection, run_calls};
use crate::keys::{key, prefix_end, put_all, value};
use crate::metric::{Metric, Sample};

/// The prefixes and the sizes of two sets of keys.
const SETS: [(&str, u64); 2] = [("set/small/", 10_000), ("set/large/", 100_000)];

const LONG_KEYS: u64 = 10_000;
const LONG_PREFIX: usize = 4_000;

pub(super) fn last_key(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    SETS.into_iter().try_for_each(|(prefix, keys)| subject.fill(prefix, 0..keys, 8).map(drop))?;
    flush(subject)?;
    run_calls(async {
        let mut kv = Connection::open(subject.address()).await?.kv();
        on_both_sets(subject, settings, async |prefix, keys| {
            let range_end = prefix_end(prefix);
            let sort_order = SortOrder::Descend.into();
            let last =
                RangeRequest { key: key(prefix, 0), range_end, sort_order, limit: 1, ..Default::default() };
            let found = kv.range(last).await?.into_inner().kvs.pop();
            ensure!(found.is_some_and(|found| found.key == key(prefix, keys - 1)), "the last key is wrong");
            Ok(())
        })
        .await
    })
}

/// Each set has a lease, whose ID is its size. A user who is not root needs permission for all keys of the
/// lease.
pub(super) fn leased_put(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let put = |key, lease: u64| PutRequest { key, lease: lease as i64, ..Default::default() };
    run_calls(async {
        let connection = Connection::open(subject.address()).await?;
        for (prefix, keys) in SETS {
            connection.lease().lease_grant(LeaseGrantRequest { id: keys as i64, ttl: 3_600 }).await?;
            for first in (0..keys).step_by(100) {
                let attach =
                    |at| RequestOp { request: Some(Request::RequestPut(put(key(prefix, at), keys))) };
                let success = (first..first + 100).map(attach).collect();
                connection.kv().txn(TxnRequest { success, ..Default::default() }).await?;
            }
        }
        Ok(())
    })?;
    flush(subject)?;
    run_calls(async {
        let mut kv = log_in(Connection::open(subject.address()).await?, "set/").await?.kv();
        on_both_sets(subject, settings, async |prefix, keys| {
            Ok(kv.put(put(key(prefix, 0), keys)).await.map(drop)?)
        })
        .await
    })
}

/// Enables authentication, and logs in as a user who may read and write only one prefix.
pub(crate) async fn log_in(connection: Connection, prefix: &'static str) -> Result<Connection> {
    let mut auth = connection.auth();
    for name in ["root", "app"] {
        auth.role_add(AuthRoleAddRequest { name: name.into() }).await?;
        auth.user_add(AuthUserAddRequest { name: name.into(), password: name.into(), ..Default::default() })
            .await?;
        auth.user_grant_role(AuthUserGrantRoleRequest { user: name.into(), role: name.into() }).await?;
    }
    let perm_type = permission::Type::Readwrite.into();
    let perm = Some(Permission { perm_type, key: prefix.into(), range_end: prefix_end(prefix) });
    auth.role_grant_permission(AuthRoleGrantPermissionRequest { name: "app".into(), perm }).await?;
    auth.auth_enable(AuthEnableRequest {}).await?;
    let login = auth.authenticate(AuthenticateRequest { name: "app".into(), password: "app".into() }).await?;
    Ok(connection.with_token(Some(login.into_inner().token.parse()?)))
}

/// Repeats a call for one window on each set.
async fn on_both_sets(
    subject: &Subject<'_>,
    settings: &Settings,
    mut call: impl AsyncFnMut(&str, u64) -> Result<()>,
) -> Result<Sample> {
    let mut sample = Sample::default();
    for (prefix, keys) in SETS {
        let began = Instant::now();
        let before = cpu(subject)?;
        let mut calls = 0.0;
        while began.elapsed() < settings.window {
            call(prefix, keys).await?;
            calls += 1.0;
        }
        let per_cpu = calls / (cpu(subject)? - before);
        sample.set(Metric::Tenfold, sample.get(Metric::PerCpu).map(|small| small / per_cpu));
        sample.set(Metric::PerCpu, per_cpu);
    }
    Ok(sample)
}

pub(super) fn put_long_keys(subject: &mut Subject<'_>, _: &Settings) -> Result<Sample> {
    let prefix = "l".repeat(LONG_PREFIX);
    let value = value(8);
    let objects = (0..LONG_KEYS).map(|number| (key(&prefix, number * 7_919 % LONG_KEYS), value.clone()));
    per_long_key(subject, || put_all(subject.address(), objects).map(drop))
}

pub(super) fn compact_long_keys(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    put_long_keys(subject, settings)?;
    let all = DeleteRangeRequest { key: "l".into(), range_end: prefix_end("l"), prev_kv: false };
    per_long_key(subject, || {
        run_calls(async {
            Ok(Connection::open(subject.address()).await?.kv().delete_range(all).await.map(drop)?)
        })
    })
}

/// Measures `work`, and a compaction after it.
fn per_long_key(subject: &Subject<'_>, work: impl FnOnce() -> Result<()>) -> Result<Sample> {
    let before = cpu(subject)?;
    let mut sample = Sample::default();
    work()?;
    flush(subject)?;
    sample.set(Metric::PerCpu, LONG_KEYS as f64 / (cpu(subject)? - before));
    sample.set(Metric::PeakRss, subject.probe.peak_rss().map(|bytes| bytes as f64));
    Ok(sample)
}

/// Hashes 200 MB in values of this length for one window, while another program keeps every core busy.
pub(super) fn hash(subject: &mut Subject<'_>, settings: &Settings, length: usize) -> Result<Sample> {
    subject.fill("hashed/", 0..settings.sized(200_000_000) / length as u64, length)?;
    flush(subject)?;
    let is_done = AtomicBool::new(false);
    let cores = std::thread::available_parallelism()?.get();
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| while !std::hint::black_box(&is_done).load(Ordering::Relaxed) {});
        }
        let sample = run_calls(async {
            let mut maintenance = Connection::open(subject.address()).await?.maintenance();
            let began = Instant::now();
            let mut hashes = 0;
            let mut sample = Sample::default();
            while began.elapsed() < settings.window {
                maintenance.hash_kv(HashKvRequest { revision: 0 }).await?;
                hashes += 1;
            }
            sample.set(Metric::WorkTime, began.elapsed().as_secs_f64() / f64::from(hashes));
            Ok(sample)
        });
        is_done.store(true, Ordering::Relaxed);
        sample
    })
}

/// A physical compaction makes both servers write what they have buffered. It keeps the tombstones of its own
/// revision, so a put comes first.
pub(super) fn flush(subject: &Subject<'_>) -> Result<()> {
    compact(subject.address(), subject.fill("flush/", 0..1, 1)?)
}

fn cpu(subject: &Subject<'_>) -> Result<f64> {
    subject.probe.cpu_seconds().context("the server's CPU time is unknown")
}
