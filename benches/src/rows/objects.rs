//! Reads of objects with the size of pods.

use anyhow::Result;
use api::etcdserverpb::RangeRequest;
use bytes::Bytes;
use testkit::Random;

use super::kv::{expect, read_pages};
use super::subject::{CONNECTIONS, Settings, Subject};
use super::updates::POD;
use crate::keys::{key, put_all, put_in_batches};
use crate::load::{Caller, Clients, closed_loop};
use crate::metric::Sample;

const PREFIX: &str = "object/";
pub(super) const CLIENTS: Clients = Clients { callers: 200, connections: CONNECTIONS };
const LISTERS: Clients = Clients { callers: 10, connections: 10 };

/// The objects in 50 MB and in 300 MB.
pub(super) const FEW: u64 = 5_000;
pub(super) const MANY: u64 = 30_000;

/// Text in which 16 of every 64 bytes differ between objects. It compresses about as well as pods do.
fn object(number: u64) -> (Bytes, Bytes) {
    let mut shared = Random::new(u64::MAX);
    let mut own = Random::new(number);
    let word = |at| format!("{:016x}", if at % 4 == 0 { own.next_u64() } else { shared.next_u64() });
    (key(PREFIX, number), (0..POD / 16).map(word).collect::<String>().into())
}

pub(super) fn pages(subject: &mut Subject<'_>, settings: &Settings, count: u64) -> Result<Sample> {
    put_all(subject.address(), (0..count).map(object))?;
    read_pages(subject, settings, LISTERS, PREFIX, count)
}

pub(super) fn compressed_pages(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    subject.restart_cairn(settings, &["--compression=zstd"])?;
    pages(subject, settings, MANY)
}

/// The order of the keys is not that of the file.
pub(super) fn updated_pages(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    let mut random = Random::new(1);
    let mut numbers: Vec<u64> = (0..MANY).collect();
    numbers.sort_by_cached_key(|_| random.next_u64());
    put_in_batches(subject.address(), numbers.into_iter().map(object), 1)?;
    read_pages(subject, settings, LISTERS, PREFIX, MANY)
}

pub(super) fn gets(subject: &mut Subject<'_>, settings: &Settings) -> Result<Sample> {
    put_all(subject.address(), (0..MANY).map(object))?;
    subject.probe.reset_peak();
    let load = closed_loop(&subject.plan(settings), &subject.probe, CLIENTS, async |mut caller: Caller| {
        let mut kv = caller.connection.kv();
        Ok(async move || {
            let key = key(PREFIX, caller.random.below(MANY));
            expect(kv.range(RangeRequest { key, ..Default::default() }).await?.get_ref().kvs.len(), 1)
        })
    })?;
    subject.sample(&load)
}
