//! The main job of Cairn, on the real binary, with an etcd client that others have written.
//!
//! These tests are part of `cargo test --workspace`, so they run unoptimised, and on machines that stall.
//! They count operations, and assert nothing about time. `scripts/test/system` tests the same subjects in
//! depth.

mod backup;
#[cfg(target_os = "linux")]
mod cores;
mod faults;
mod keys;
mod leases;
#[allow(dead_code, reason = "the cluster suite uses the rest")]
#[path = "../cluster/load.rs"]
mod load;
mod watches;

use anyhow::{Context as _, Result};
use etcd_client::{Client, GetOptions, ResponseHeader};
use tests::{Cluster, TIMEOUT};

/// A client of one member.
async fn client(cluster: &Cluster, index: usize) -> Result<Client> {
    cluster.client_within(&[index], TIMEOUT).await
}

fn revision(header: Option<&ResponseHeader>) -> Result<i64> {
    Ok(header.context("a header")?.revision())
}

/// A key with everything that is stored for it.
#[derive(Debug, PartialEq, Eq)]
struct Stored {
    key: String,
    value: String,
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    lease: i64,
}

/// All keys, in order.
async fn all_keys(client: &mut Client) -> Result<Vec<Stored>> {
    let found = client.get("", Some(GetOptions::new().with_all_keys())).await?;
    let stored = |kv: &etcd_client::KeyValue| {
        Ok(Stored {
            key: kv.key_str()?.to_owned(),
            value: kv.value_str()?.to_owned(),
            create_revision: kv.create_revision(),
            mod_revision: kv.mod_revision(),
            version: kv.version(),
            lease: kv.lease(),
        })
    };
    found.kvs().iter().map(stored).collect()
}
