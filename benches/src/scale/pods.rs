//! The keys and values of pods. Clones would flatter a compression dictionary, so the values vary.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use api::etcdserverpb::RangeRequest;
use api::mvccpb::KeyValue;
use bytes::Bytes;
use testkit::Random;

use crate::client::{Connection, run_calls};
use crate::keys::prefix_end;

pub(super) const PREFIX: &str = "/registry/pods/";

const WORKLOADS: usize = 500;

/// The values that are used in turn. They are a thousand times as large as a dictionary.
const VALUES: usize = 6_007;

/// The keys in a page, as kube-apiserver asks for them.
const PAGE: i64 = 500;

/// Keys are not created in their order.
pub(super) fn key(number: usize) -> Bytes {
    let suffix = (number as u32).wrapping_mul(2_654_435_761);
    format!("{PREFIX}team-{:03}/workload-{:03}-{suffix:08x}", number % 100, number % WORKLOADS).into()
}

/// Text of 6 to 14 kB in three layers: common to all pods, common to a workload, and a pod's own.
pub(super) fn generate() -> Vec<Bytes> {
    let random = &mut Random::new(1);
    let words: Vec<String> = (0..400).map(|_| word(random)).collect();
    let mut field = || format!("\"f:{}\":{{}},", random.pick(&words));
    let phrases: Vec<String> = (0..160).map(|_| [field(), field(), field()].concat()).collect();
    let workloads: Vec<String> = (0..WORKLOADS).map(|_| workload(random, &phrases)).collect();
    let pod = |workload: &String| {
        let mut value = Vec::new();
        for part in workload.as_bytes().chunks(workload.len().div_ceil(6)) {
            value.extend_from_slice(part);
            for _ in 0..3 {
                value.extend_from_slice(format!("{:016x}", random.next_u64()).as_bytes());
            }
        }
        Bytes::from(value)
    };
    workloads.iter().cycle().take(VALUES).map(pod).collect()
}

fn word(random: &mut Random) -> String {
    let syllables = 2 + random.below(4_usize);
    (0..syllables)
        .flat_map(|_| [random.pick(b"bcdfgklmnprstv"), random.pick(b"aeiou")])
        .map(char::from)
        .collect()
}

fn workload(random: &mut Random, phrases: &[String]) -> String {
    let names: Vec<String> = (0..35).map(|_| format!("{}-{}", word(random), word(random))).collect();
    let size = 5_700 + random.below(8_000_usize);
    let mut text = "k8s\0".to_owned();
    while text.len() < size {
        text += &phrases[random.below(phrases.len() - 3)..][..4].concat();
        text += &format!("{}\x12{}", random.pick(&names), random.pick(&names));
    }
    text
}

/// The values of all pods in another server.
pub(super) fn fetch(address: SocketAddr) -> Result<Vec<Bytes>> {
    let mut values = Vec::new();
    list(address, false, |pod| values.push(pod.value))?;
    ensure!(values.len() >= WORKLOADS, "{address} has {} pods; {WORKLOADS} are needed", values.len());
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
