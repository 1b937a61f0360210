//! Keys and values, and the data that a server has before the window opens.

use std::iter::Peekable;
use std::net::SocketAddr;
use std::ops::Range;

use anyhow::Result;
use api::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request};
use bytes::Bytes;
use tokio::task::JoinSet;

use crate::client::{Connection, run_calls};

/// Puts per transaction while filling, and bytes of their values: below etcd's limits of 128 operations and
/// of 1.5 MiB.
const BATCH: usize = 100;
const BATCH_BYTES: usize = 1_000_000;
/// The number of concurrent transactions while filling.
const TASKS: usize = 8;

/// A key: a prefix and a number with ten digits, so that keys sort by number.
pub(crate) fn key(prefix: &str, number: u64) -> Bytes {
    Bytes::from(format!("{prefix}{number:010}"))
}

/// The end of the range that begins with `prefix`.
pub(crate) fn prefix_end(prefix: &str) -> Bytes {
    // The prefixes are ASCII, so the last byte can be incremented.
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.into()
}

/// A value of `length` bytes that compresses badly.
pub(crate) fn value(length: usize) -> Bytes {
    let mut random = testkit::Random::new(length as u64);
    (0..length).map(|_| random.below(256) as u8).collect::<Vec<_>>().into()
}

/// Writes numbered keys in large transactions, and returns the last revision.
///
/// # Errors
/// The first failed transaction.
pub(crate) fn fill(address: SocketAddr, prefix: &str, numbers: Range<u64>, length: usize) -> Result<i64> {
    let value = value(length);
    put_all(address, numbers.map(|number| (key(prefix, number), value.clone())))
}

/// Puts keys with their values as [`fill`] does.
///
/// # Errors
/// The first failed transaction.
pub(crate) fn put_all(address: SocketAddr, objects: impl Iterator<Item = (Bytes, Bytes)>) -> Result<i64> {
    put_in_batches(address, objects, BATCH)
}

/// As [`put_all`], with at most `batch` puts per transaction and as many puts in flight.
pub(crate) fn put_in_batches(
    address: SocketAddr,
    objects: impl Iterator<Item = (Bytes, Bytes)>,
    batch: usize,
) -> Result<i64> {
    run_calls(async {
        let connection = Connection::open(address).await?;
        let mut objects = objects.peekable();
        let mut tasks = JoinSet::<Result<i64>>::new();
        let mut reached = 0;
        while objects.peek().is_some() {
            if tasks.len() == TASKS * BATCH / batch
                && let Some(revision) = tasks.join_next().await
            {
                reached = reached.max(revision??);
            }
            let mut kv = connection.kv();
            let success = next_batch(&mut objects, batch);
            tasks.spawn_local(async move {
                let answer = kv.txn(TxnRequest { success, ..Default::default() }).await?.into_inner();
                Ok(answer.header.map_or(0, |header| header.revision))
            });
        }
        while let Some(revision) = tasks.join_next().await {
            reached = reached.max(revision??);
        }
        Ok(reached)
    })
}

/// At least one put, if there is one, and as many as a transaction may hold.
fn next_batch(objects: &mut Peekable<impl Iterator<Item = (Bytes, Bytes)>>, batch: usize) -> Vec<RequestOp> {
    let mut puts = Vec::new();
    let mut bytes = 0;
    while puts.len() < batch
        && let Some((key, value)) =
            objects.next_if(|(_, value)| puts.is_empty() || bytes + value.len() <= BATCH_BYTES)
    {
        bytes += value.len();
        puts.push(put_op(key, value));
    }
    puts
}

fn put_op(key: Bytes, value: Bytes) -> RequestOp {
    RequestOp { request: Some(Request::RequestPut(PutRequest { key, value, ..Default::default() })) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_as_their_numbers_and_lie_within_the_prefix() {
        let keys: Vec<Bytes> = [0, 9, 10, 999_999_999].map(|number| key("p/", number)).into();
        assert!(keys.is_sorted());
        assert!(keys.iter().all(|key| key[..] >= b"p/"[..] && *key < prefix_end("p/")));
        assert_eq!(prefix_end("p/"), "p0");
    }

    #[test]
    fn a_transaction_takes_what_it_may_hold_and_at_least_one_put() {
        let sizes = |length: usize, count: u64| {
            let mut objects = (0..count).map(|number| (key("p/", number), value(length))).peekable();
            let batches = std::iter::repeat_with(|| next_batch(&mut objects, BATCH).len());
            batches.take_while(|puts| *puts > 0).collect::<Vec<_>>()
        };
        assert_eq!(sizes(10, 250), [100, 100, 50]);
        assert_eq!(sizes(300_000, 7), [3, 3, 1]);
        assert_eq!(sizes(BATCH_BYTES + 1, 2), [1, 1]);
    }

    #[test]
    fn values_have_their_length_and_are_the_same_every_time() {
        assert_eq!(value(256).len(), 256);
        assert_eq!(value(256), value(256));
    }
}
