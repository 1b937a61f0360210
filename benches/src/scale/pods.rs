//! The keys and values of pods. Clones would flatter a compression dictionary, so the values come from a real
//! API server.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use api::etcdserverpb::RangeRequest;
use api::mvccpb::KeyValue;
use bytes::{Buf as _, Bytes};

use crate::client::{Connection, run_calls};
use crate::keys::prefix_end;

pub(super) const PREFIX: &str = "/registry/pods/";

const WORKLOADS: usize = 500;

/// The keys in a page, as kube-apiserver asks for them.
const PAGE: i64 = 500;

/// Keys are not created in their order.
pub(super) fn key(number: usize) -> Bytes {
    let suffix = (number as u32).wrapping_mul(2_654_435_761);
    format!("{PREFIX}team-{:03}/workload-{:03}-{suffix:08x}", number % 100, number % WORKLOADS).into()
}

/// Reads values that each follow their length. They are used in turn, so there must be far more than a
/// dictionary can hold.
pub(crate) fn read(path: &Path) -> Result<Vec<Bytes>> {
    let mut file = Bytes::from(std::fs::read(path).with_context(|| path.display().to_string())?);
    let mut values = Vec::new();
    while !file.is_empty() {
        let length = file.try_get_u32()? as usize;
        ensure!(length <= file.len(), "{} is truncated", path.display());
        values.push(file.split_to(length));
    }
    ensure!(
        values.len() >= WORKLOADS,
        "{} has {} pods; {WORKLOADS} are needed",
        path.display(),
        values.len()
    );
    Ok(values)
}

/// Visits all pods, page by page.
pub(super) fn list(address: SocketAddr, keys_only: bool, mut visit: impl FnMut(KeyValue)) -> Result<()> {
    run_calls(async {
        let mut kv = Connection::open(address).await?.kv().max_decoding_message_size(usize::MAX);
        let limit = if keys_only { 100 * PAGE } else { PAGE };
        let mut key = Bytes::from(PREFIX);
        loop {
            let range_end = prefix_end(PREFIX);
            let page = kv.range(RangeRequest { key, range_end, limit, keys_only, ..Default::default() });
            let pods = page.await?.into_inner().kvs;
            let Some(last) = pods.last() else { return Ok(()) };
            key = [&last.key[..], &[0]].concat().into();
            pods.into_iter().for_each(&mut visit);
        }
    })
}
