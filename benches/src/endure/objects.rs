//! Objects with the sizes of Kubernetes', from 2 to 20 KB, and how a store gets them.
//!
//! A value begins with the number in its key, so that every read can be checked.

use std::net::SocketAddr;

use anyhow::Result;
use api::etcdserverpb::{RangeRequest, RangeResponse};
use api::mvccpb::KeyValue;
use bytes::{Bytes, BytesMut};
use tonic::Status;

use crate::client::{Connection, run_calls};
use crate::keys::{key, prefix_end, put_all, value};
use testkit::Random;

/// The prefix of all objects.
pub(super) const PODS: &str = "/registry/pods/default/pod-";

const SMALLEST: u64 = 2_000;
const LARGEST: u64 = 20_000;

/// The number of keys in a page when the store is read through.
const PAGE: i64 = 10_000;

/// The number of objects that take so much space.
pub(super) fn number_for(gigabytes: f64) -> u64 {
    (gigabytes * 1e9 / mean_size()) as u64
}

/// The size of an object, its key included, on average.
pub(super) fn mean_size() -> f64 {
    (SMALLEST + LARGEST) as f64 / 2.0 + key(PODS, 0).len() as f64
}

/// Makes values of random length.
pub(super) struct Values {
    longest: Bytes,
    random: Random,
}

impl Values {
    pub(super) fn new(seed: u64) -> Values {
        Values { longest: value(LARGEST as usize), random: Random::new(seed) }
    }

    /// A value for the object with this number.
    pub(super) fn next(&mut self, number: u64) -> Bytes {
        let length = SMALLEST + self.random.below(LARGEST - SMALLEST + 1);
        let mut value = BytesMut::from(&self.longest[..length as usize]);
        value[..8].copy_from_slice(&number.to_be_bytes());
        value.freeze()
    }
}

/// Checks that these are objects, in the order of their keys, each with a value of its own.
pub(super) fn check(found: &[KeyValue]) -> Result<(), Status> {
    let belongs = |object: &KeyValue| {
        let number = number(&object.key)?;
        let sized = (SMALLEST..=LARGEST).contains(&(object.value.len() as u64));
        (sized && object.value.first_chunk() == Some(&number.to_be_bytes())).then_some(())
    };
    if let Some(wrong) = found.iter().find(|object| belongs(object).is_none()) {
        return Err(Status::data_loss(format!("{:?} has the wrong value", wrong.key)));
    }
    if !found.is_sorted_by(|one, next| one.key < next.key) {
        return Err(Status::data_loss("a list is not in order"));
    }
    Ok(())
}

fn number(key: &[u8]) -> Option<u64> {
    std::str::from_utf8(key).ok()?.strip_prefix(PODS)?.parse().ok()
}

/// What [`fill`] found and did.
pub(super) struct Filled {
    /// Objects in the store now.
    pub(super) objects: u64,
    /// Those of them that were missing.
    pub(super) added: u64,
}

/// Puts the objects up to `wanted` that are missing. A store with more keeps them.
///
/// # Errors
/// The first failed call.
pub(super) fn fill(address: SocketAddr, wanted: u64) -> Result<Filled> {
    let present = run_calls(present(address))?;
    let objects = present.last().map_or(wanted, |last| wanted.max(last + 1));
    let missing: Vec<u64> = (0..objects).filter(|number| present.binary_search(number).is_err()).collect();
    let mut values = Values::new(wanted);
    put_all(address, missing.iter().map(|number| (key(PODS, *number), values.next(*number))))?;
    Ok(Filled { objects, added: missing.len() as u64 })
}

/// The numbers of all objects in the store, in order.
async fn present(address: SocketAddr) -> Result<Vec<u64>> {
    let mut kv = Connection::open(address).await?.kv();
    let (mut numbers, mut from) = (Vec::new(), Bytes::from_static(PODS.as_bytes()));
    loop {
        let page = RangeRequest {
            key: from,
            range_end: prefix_end(PODS),
            limit: PAGE,
            keys_only: true,
            ..Default::default()
        };
        let RangeResponse { kvs, more, .. } = kv.range(page).await?.into_inner();
        numbers.extend(kvs.iter().filter_map(|object| number(&object.key)));
        match kvs.last() {
            // The next key that is possible.
            Some(last) if more => from = [&last.key[..], &[0]].concat().into(),
            _ => return Ok(numbers),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn object(number: u64, value: Bytes) -> KeyValue {
        KeyValue { key: key(PODS, number), value, ..Default::default() }
    }

    #[test]
    fn a_value_belongs_to_its_key_alone() {
        let mut values = Values::new(1);
        let [one, two] = [7, 8].map(|number| object(number, values.next(number)));
        assert!(check(&[one.clone(), two.clone()]).is_ok());
        assert!(check(&[two.clone(), one.clone()]).unwrap_err().message().contains("order"));
        for wrong in [two.value.clone(), one.value.slice(..100), Bytes::new()] {
            assert!(check(&[object(7, wrong)]).unwrap_err().message().contains("wrong value"));
        }
    }

    #[test]
    fn sizes_are_spread_between_2_and_20_kb() {
        let mut values = Values::new(1);
        let lengths: Vec<usize> = (0..1000).map(|number| values.next(number).len()).collect();
        assert!(lengths.iter().all(|length| (2_000..=20_000).contains(length)));
        let mean = lengths.iter().sum::<usize>() as f64 / 1000.0;
        assert!((10_500.0..11_500.0).contains(&mean), "{mean}");
        assert_eq!(number_for(20.0), 1_812_086);
    }
}
