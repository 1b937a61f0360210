//! Rows for work whose cost must not grow faster than its result.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use api::authpb::{Permission, UserAddOptions};
use api::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    LeaseGrantRequest, RangeRequest, RangeResponse, WatchCreateRequest,
};
use prost::Message as _;
use tokio::task::JoinSet;

use super::crowds::for_each;
use super::shapes::flush;
use super::subject::{Settings, Subject, revision};
use super::watch::open_with;
use crate::client::{Connection, call_raw, run_calls};
use crate::keys::{key, prefix_end, put_all, value};
use crate::metric::{Metric, Sample};
use crate::process::First;
use crate::wire::fields;

/// The time for the server's background work after a fill.
const SETTLE: Duration = Duration::from_secs(2);

const PAGE: u64 = 500;

/// The server's CPU seconds for `work`, after its background work has settled.
fn cpu_of(subject: &Subject<'_>, work: impl Future<Output = Result<()>>) -> Result<f64> {
    std::thread::sleep(SETTLE);
    let nanos = || subject.probe.thread_nanos().context("the server's CPU time is unknown");
    let before = nanos()?;
    run_calls(work)?;
    Ok(nanos()?.saturating_sub(before) as f64 / 1e9)
}

/// 200 streams have missed 50 changes of their 5,000 keys, and 50 MB in values of other keys.
pub(super) fn resumed_watches(subject: &mut Subject<'_>, _: &Settings) -> Result<Sample> {
    const CHANGES: u64 = 50;
    let start_revision = subject.fill("nodes/", 0..5_000, 100)? + 1;
    for turn in 0..CHANGES {
        subject.fill("other/", turn * 100..(turn + 1) * 100, 10_000)?;
        subject.fill("nodes/", turn * 100..turn * 100 + 1, 100)?;
    }
    let address = subject.address();
    let range_end = prefix_end("nodes/");
    let create = WatchCreateRequest { key: "nodes/".into(), range_end, start_revision, ..Default::default() };
    let cpu = cpu_of(subject, async {
        let mut streams = JoinSet::new();
        for create in std::iter::repeat_n(create, 200) {
            streams.spawn_local(async move {
                let connection = Connection::open(address).await?;
                let mut stream = open_with(&connection, Default::default(), [create].into_iter()).await?;
                let mut events = 0;
                while events < CHANGES {
                    let answer = stream.answers.message().await?.context("the watch has ended")?;
                    events += fields(&answer).filter(|(number, _)| *number == 11).count() as u64;
                }
                anyhow::Ok(())
            });
        }
        streams.join_all().await.into_iter().collect()
    })?;
    Ok(Sample([(Metric::Cpu, cpu)].into()))
}

/// Lists all keys in pages at one revision, before and after every fiftieth is updated.
pub(super) fn paged_list(subject: &mut Subject<'_>, settings: &Settings, keys: u64) -> Result<Sample> {
    let keys = settings.sized(keys);
    subject.fill("pods/", 0..keys, 100)?;
    flush(subject)?;
    let address = subject.address();
    let revision = revision(subject.address())?;
    let list = async || {
        let mut client = Connection::open(address).await?.raw();
        for first in (0..keys).step_by(PAGE as usize) {
            let key = key("pods/", first);
            let range_end = prefix_end("pods/");
            let limit = PAGE as i64;
            let request = RangeRequest { key, range_end, limit, revision, ..Default::default() };
            let page =
                RangeResponse::decode(call_raw(&mut client, "/etcdserverpb.KV/Range", request).await?)?;
            ensure!((page.kvs.len() as u64, page.count as u64) == (PAGE, keys - first), "a page is wrong");
        }
        Ok(())
    };
    // The first list fills the caches.
    run_calls(list())?;
    let quiet = cpu_of(subject, list())?;
    put_all(address, (0..keys).step_by(50).map(|number| (key("pods/", number), value(100))))?;
    let busy = cpu_of(subject, list())?;
    Ok(Sample([(Metric::Cpu, busy), (Metric::BesideWrites, busy / quiet)].into()))
}

/// The six windows after a start with 200,000 leases of an hour.
pub(super) fn idle_leases(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    run_calls(for_each(subject.address(), settings.sized(200_000), 1_000, async |connection, _| {
        Ok(connection.lease().lease_grant(LeaseGrantRequest { id: 0, ttl: 3_600 }).await.map(drop)?)
    }))?;
    // Otherwise the start would write the last grants again.
    flush(subject)?;
    let server = subject.own_server()?;
    server.start_again(First::Put)?;
    subject.probe = server.probe();
    let began = Instant::now();
    let cpu = cpu_of(subject, async {
        tokio::time::sleep(6 * settings.window).await;
        Ok(())
    })?;
    Ok(Sample([(Metric::Cpu, cpu), (Metric::Idle, cpu / (began.elapsed() - SETTLE).as_secs_f64())].into()))
}

/// Grants 100 permissions to each of two roles with 500. One has 20 users, and the other 2,000.
pub(super) fn shared_role(subject: &mut Subject<'_>, _: &Settings) -> Result<Sample> {
    let address = subject.address();
    let grant = async |role: &str, numbers: std::ops::Range<u64>| {
        let mut auth = Connection::open(address).await?.auth();
        for key in numbers.map(|number| key("app/", 2 * number)) {
            let perm = Some(Permission { perm_type: 2, key, ..Default::default() });
            auth.role_grant_permission(AuthRoleGrantPermissionRequest { name: role.into(), perm }).await?;
        }
        Ok(())
    };
    let rss = subject.probe.rss();
    let mut costs = Vec::new();
    for (role, users) in [("few", 20), ("many", 2_000)] {
        run_calls(async {
            Connection::open(address)
                .await?
                .auth()
                .role_add(AuthRoleAddRequest { name: role.into() })
                .await?;
            grant(role, 0..500).await?;
            for_each(address, users, 20, async move |connection, number| {
                let name = format!("{role}{number}");
                let options = Some(UserAddOptions { no_password: true });
                let mut auth = connection.auth();
                auth.user_add(AuthUserAddRequest { name: name.clone(), options, ..Default::default() })
                    .await?;
                Ok(auth
                    .user_grant_role(AuthUserGrantRoleRequest { user: name, role: role.into() })
                    .await
                    .map(drop)?)
            })
            .await
        })?;
        costs.push(cpu_of(subject, grant(role, 500..600))?);
    }
    let mut sample =
        Sample([(Metric::PerCpu, 100.0 / costs[1]), (Metric::Hundredfold, costs[1] / costs[0])].into());
    let growth = subject.probe.rss().zip(rss).map(|(now, before)| now.saturating_sub(before));
    sample.set(Metric::Each, growth.map(|bytes| bytes as f64 / 2_020.0));
    Ok(sample)
}
