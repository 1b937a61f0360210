//! A run in which many reads miss the caches and wait long for the disk, while members compact, restart and
//! install snapshots.
//!
//! A read must return the keys of one revision, whatever comes between its miss and its repetition.
//! [`super::queries`] checks that, beside the usual clients and watchers. Every other run also has over a
//! thousand long keys, which it deletes at once.

use api::etcdserverpb::compare::TargetUnion;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use bytes::Bytes;

use super::checks::{Checked, Violation};
use super::disk_reads::MissCounts;
use super::plan::{MILLISECOND, Misses, Plan, SECOND, Time};
use super::queries::{all_exceed, query, query_fresh_revision};
use super::requests::ClientRequest;
use super::world::World;
use crate::Random;

/// The long keys are written in so many transactions of so many puts. A deletion of 1,024 keys is packed.
const BATCHES: usize = 11;
const BATCH: usize = 120;

pub(crate) fn run(seed: u64) -> Result<MissCounts, Violation> {
    let mut random = Random::new(seed ^ 0x0031_55e5);
    let has_long_keys = seed.is_multiple_of(2);
    let plan = Plan {
        clients: 3,
        watchers: 3,
        think_time: 200 * MILLISECOND,
        misses: Some(Misses::from_seed(seed, 6 * SECOND)),
        // Rows soon leave the write buffer, and a member that misses some entries needs a snapshot.
        flush_age: SECOND / 2,
        snapshot_count: 5,
        catch_up: 0,
        segment_bytes: 4096,
        compaction_batch: 500,
        ..Plan::quiet(seed, 3)
    };
    let mut world = World::with_plan(plan, seed);
    world.begin();
    world.expect_write_within(20 * SECOND, "the start")?;
    if has_long_keys {
        (0..BATCHES).for_each(|batch| world.send_to_leader(put_long_keys(batch)));
    }
    for round in 0..3 {
        world.query_for(2 * SECOND, &mut random)?;
        world.faults().isolate_one_member();
        world.query_for(5 * SECOND, &mut random)?;
        world.env.network.heal();
        world.query_for(2 * SECOND, &mut random)?;
        let machine = random.below(3);
        world.power_off(machine, random.one_in(2));
        world.start(machine)?;
        if has_long_keys && round == 1 {
            world.expect_write_within(20 * SECOND, "a restart")?;
            world.send_to_leader(keep_a_value());
            world.send_to_leader(delete_long_keys());
        }
    }
    world.settle()?;
    Ok(world.env.miss_counts)
}

fn long_key(number: usize) -> Bytes {
    format!("m/registry/pods/{number:05}/{}", "x".repeat(60 + number / BATCHES)).into()
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// The batches are interleaved, so that the index splits its nodes.
fn put_long_keys(batch: usize) -> ClientRequest {
    let put = |number: usize| {
        let key = long_key(number * BATCHES + batch);
        let value = (number % 7).to_string().into();
        op(Request::RequestPut(PutRequest { key, value, ..PutRequest::default() }))
    };
    ClientRequest::Txn(TxnRequest { success: (0..BATCH).map(put).collect(), ..TxnRequest::default() })
}

/// A write that reads a row while it is applied.
fn keep_a_value() -> ClientRequest {
    let exists =
        all_exceed(&RangeRequest { key: long_key(0), ..RangeRequest::default() }, TargetUnion::Version(0));
    let put = PutRequest { key: long_key(0), ignore_value: true, ..PutRequest::default() };
    let success = vec![op(Request::RequestPut(put))];
    ClientRequest::Txn(TxnRequest { compare: vec![exists], success, failure: Vec::new() })
}

/// Compares nearly all long keys, deletes them, and reads what is left. The model compares no ranges, so both
/// branches are equal.
fn delete_long_keys() -> ClientRequest {
    let key = long_key(3);
    let range_end = long_key(BATCHES * BATCH - 3);
    let range = RangeRequest { key: key.clone(), range_end: range_end.clone(), ..RangeRequest::default() };
    let compare = [TargetUnion::Version(0), TargetUnion::Value(Bytes::new())]
        .map(|bound| all_exceed(&range, bound))
        .into();
    let ops = Vec::from(
        [
            Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: true }),
            Request::RequestRange(RangeRequest { key: long_key(7), ..RangeRequest::default() }),
            Request::RequestRange(range),
        ]
        .map(op),
    );
    ClientRequest::Txn(TxnRequest { compare, success: ops.clone(), failure: ops })
}

impl World {
    fn send_to_leader(&mut self, request: ClientRequest) {
        self.send_as_admin(self.leader().unwrap_or(0), request);
    }

    /// Sends queries to all members for so long, and compacts now and then.
    fn query_for(&mut self, time: Time, random: &mut Random) -> Checked {
        const STEP: Time = 50 * MILLISECOND;
        for _ in 0..time / STEP {
            let keys = match random.below(8) {
                0 => (Bytes::from("m"), Bytes::from("n")),
                1..4 => (format!("k{}", random.below(7u8)).into(), Bytes::new()),
                _ => ("k".into(), "l".into()),
            };
            let seed = random.next_u64();
            let fresh = keys.clone();
            self.run_at_any_member(async move |thread| query(thread, keys, seed).await);
            self.run_at_any_member(async move |thread| query_fresh_revision(thread, fresh, seed).await);
            if random.one_in(30) {
                let revision = self.env.checks.revision() - random.below(10);
                self.send_to_leader(ClientRequest::Compact(CompactionRequest { revision, physical: false }));
            }
            self.run_for(STEP)?;
        }
        Ok(())
    }
}
