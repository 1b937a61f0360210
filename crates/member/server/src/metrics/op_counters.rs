//! Counts applied operations, with etcd's names.
//!
//! The counting rules are etcd's. Each operation of a transaction counts separately. Each key that is deleted
//! with a lease counts as a delete. An entry or a read with more than one operation also counts as one
//! transaction. A DeleteRange counts once, however many keys it finds. The operations are read from the
//! response, which shows the branch that ran.

use api::etcdserverpb::TxnResponse;
use api::etcdserverpb::response_op::Response;
use apply::{Applied, Body};

use crate::metrics::Metrics;

/// Operations of one entry or read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counts {
    ranges: u64,
    puts: u64,
    deletes: u64,
}

impl Counts {
    fn add(&mut self, response: &TxnResponse) {
        for op in &response.responses {
            match &op.response {
                Some(Response::ResponseRange(_)) => self.ranges += 1,
                Some(Response::ResponsePut(_)) => self.puts += 1,
                Some(Response::ResponseDeleteRange(_)) => self.deletes += 1,
                Some(Response::ResponseTxn(nested)) => self.add(nested),
                None => {}
            }
        }
    }

    fn count(self, metrics: &Metrics) {
        let Counts { ranges, puts, deletes } = self;
        metrics.ranges.inc_by(ranges);
        metrics.puts.inc_by(puts);
        metrics.deletes.inc_by(deletes);
        metrics.txns.inc_by(u64::from(ranges + puts + deletes > 1));
    }
}

/// Counts a transaction that only read.
pub(crate) fn read_only(metrics: &Metrics, response: &TxnResponse) {
    let mut counts = Counts::default();
    counts.add(response);
    counts.count(metrics);
}

/// Counts an applied entry, unless it was rejected.
pub(crate) fn applied(metrics: &Metrics, applied: &Applied) {
    let Ok(reply) = &applied.outcome else { return };
    let mut counts = Counts::default();
    // The outline is the response without its key-value records, which are not needed for counting.
    match reply.body.outline() {
        Body::Put(_) => counts.puts = 1,
        Body::DeleteRange(_) => counts.deletes = 1,
        Body::Txn(response) => counts.add(response),
        Body::LeaseGrant(grant) => {
            metrics.leases_granted.inc();
            metrics.lease_ttl.observe(grant.ttl as f64);
        }
        Body::LeaseRevoke(_) => {
            metrics.leases_revoked.inc();
            counts.deletes = applied.events.as_ref().map_or(0, |(_, events)| events.len() as u64);
        }
        _ => {}
    }
    if let Some((_, events)) = applied.events.as_ref().filter(|_| counts.puts > 0) {
        // `listed` returns all events except long runs of deletions, which are stored in a compact form. So
        // it includes all puts.
        let size: usize =
            events.listed().iter().filter(|event| !event.tombstone).map(mvcc::Event::size).sum();
        metrics.put_size.add(i64::try_from(size).unwrap_or(i64::MAX));
    }
    counts.count(metrics);
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::{DeleteRangeResponse, PutResponse, RangeResponse, ResponseOp};

    use super::*;

    fn txn(responses: Vec<Response>) -> TxnResponse {
        let responses =
            responses.into_iter().map(|response| ResponseOp { response: Some(response) }).collect();
        TxnResponse { responses, ..TxnResponse::default() }
    }

    #[test]
    fn operations_of_nested_transactions_count_one_by_one() {
        let nested = txn(vec![
            Response::ResponsePut(PutResponse::default()),
            Response::ResponseDeleteRange(DeleteRangeResponse { deleted: 7, ..Default::default() }),
        ]);
        let outer = txn(vec![
            Response::ResponsePut(PutResponse::default()),
            Response::ResponseRange(RangeResponse::default()),
            Response::ResponseTxn(nested),
        ]);
        let metrics = Metrics::new();
        read_only(&metrics, &outer);
        assert_eq!((metrics.ranges.get(), metrics.puts.get()), (1, 2));
        assert_eq!((metrics.deletes.get(), metrics.txns.get()), (1, 1));
    }

    #[test]
    fn a_single_operation_is_no_transaction() {
        let metrics = Metrics::new();
        read_only(&metrics, &txn(vec![Response::ResponseRange(RangeResponse::default())]));
        assert_eq!((metrics.ranges.get(), metrics.txns.get()), (1, 0));
    }
}
