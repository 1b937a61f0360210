//! Puts, deletions and transactions.
//!
//! A transaction is executed in three passes, so that it cannot fail half-way. The first evaluates all
//! comparisons, nested ones included, against the state before the transaction, which fixes the branches. The
//! second checks the operations on these branches against the same state. The third executes them, each with
//! the changes of the earlier ones. After the second pass only the disk can fail, which stops the member
//! before it commits.
//!
//! The order of checks is that of etcd 3.7.1: the operations in order, and for a put first its lease, then
//! whether the key exists if its value or lease is to be kept. etcd 3.5.1 checks all puts first, key before
//! lease, and then all ranges, so it may return another one of several errors.
//!
//! A request is validated ([`crate::check`]) only before it is proposed, and not again here. A second
//! validation would reject entries that etcd applies: etcd 3.5 appends transactions to the log whose ranges
//! have an unknown sort order, and every version of etcd applies their writes.
//!
//! The records that a response returns are not read here. Each operation only finds them in the index and
//! notes them in its numbered slot of [`Lists`], from which the member that serves the client reads them
//! later.

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use bytes::Bytes;
use lease::{LeaseId, Lessor};
use mvcc::{Committed, KeyRange, RangeQuery, Store, WriteTxn};
use parking_lot::{Mutex, MutexGuard};

use crate::compare;
use crate::lists::Lists;
use crate::read::{self, Pinned, Reader, header};
use crate::rejection::{Failure, ReadFailure, Rejection};
use crate::reply::{Body, Reply};

/// Whether both branches of a transaction only read, so that it need not go through the log. As in etcd,
/// nested transactions count as writes.
pub fn is_read_only(request: &TxnRequest) -> bool {
    ranges(request).all(|range| range.is_some())
}

/// Whether this member can serve a read-only transaction without contacting the leader, because it consists
/// only of serializable ranges. A comparison has no `serializable` flag, so a transaction with comparisons,
/// or without operations, is linearizable.
pub fn is_serializable(request: &TxnRequest) -> bool {
    let mut ranges = ranges(request).peekable();
    request.compare.is_empty()
        && ranges.peek().is_some()
        && ranges.all(|range| range.is_some_and(|range| range.serializable))
}

/// One item for each operation of both branches: its request if it is a range, and otherwise `None`.
fn ranges(request: &TxnRequest) -> impl Iterator<Item = Option<&RangeRequest>> {
    request.success.iter().chain(&request.failure).map(|op| match &op.request {
        Some(Request::RequestRange(range)) => Some(range),
        _ => None,
    })
}

/// Executes a read-only transaction at one revision, without going through the log.
///
/// # Errors
/// A rejection, or a failure to read the store.
///
/// # Panics
/// If the transaction is not read-only: see [`is_read_only`].
pub fn read_only(store: &Store, request: &TxnRequest) -> Result<Reply, ReadFailure> {
    assert!(is_read_only(request), "a transaction that may write goes through the log");
    loop {
        let reader = Pinned::new(store);
        match read_only_at(&reader, request) {
            // A compaction has passed the revision at which the transaction began, so the transaction is
            // retried at the new current revision. A range that names a compacted revision itself is rejected
            // instead.
            Err(ReadFailure::Rejected(Rejection::Compacted)) if reader.was_compacted() => {}
            done => return done,
        }
    }
}

/// Checks a transaction against the present state, as applying it would, and changes nothing.
///
/// # Errors
/// The transaction's rejection, or a failure to read the store.
pub fn check_against(store: &Store, lessor: &Mutex<Lessor>, request: &TxnRequest) -> Result<(), ReadFailure> {
    loop {
        let reader = Pinned::new(store);
        match choose_path(&reader, lessor, reader.compact_revision(), request) {
            Err(ReadFailure::Rejected(Rejection::Compacted)) if reader.was_compacted() => {}
            checked => return checked.map(drop),
        }
    }
}

fn read_only_at(reader: &Pinned<'_>, request: &TxnRequest) -> Result<Reply, ReadFailure> {
    let succeeded = compare::all(reader, &request.compare)?;
    let ops = branch(request, succeeded);
    let compacted = reader.compact_revision();
    for op in ops {
        if let Some(Request::RequestRange(range)) = &op.request {
            check_range(range, reader.revision(), compacted)?;
        }
    }
    let mut responses = Vec::with_capacity(ops.len());
    let mut lists = Lists::of_txn();
    for op in ops {
        let response = match &op.request {
            Some(Request::RequestRange(range)) => {
                Some(Response::ResponseRange(read::range(reader, range, &mut lists)?))
            }
            _ => None,
        };
        responses.push(ResponseOp { response });
    }
    match lists.complete(Body::Txn(TxnResponse { header: None, succeeded, responses })) {
        Body::TooLarge => Err(Rejection::ReadTooLarge.into()),
        body => Ok(Reply { revision: reader.revision(), body }.read_short().map_err(Failure::from)?),
    }
}

/// How many keys are moved between leases before the lessor's lock is briefly released, so that renewals can
/// proceed.
const MOVES_PER_STEP: usize = 1_024;

/// The most entries in [`Moves`]. Beyond that, deleted keys are detached from their leases at once and not at
/// the commit, so that a long deletion needs no memory per key.
const MAX_RECORDED_MOVES: usize = 4_096;

/// The keys that change their lease at the commit. Each entry is a range of positions in the transaction's
/// changes, the old lease and the new lease. Either lease may be none.
type Moves = Vec<(std::ops::Range<usize>, LeaseId, LeaseId)>;

/// Records that the change at position `at` moves its key from one lease to another. Consecutive equal moves
/// share an entry.
fn record_move(moves: &mut Moves, at: usize, from: LeaseId, to: LeaseId) {
    match moves.last_mut() {
        _ if from == to => {}
        Some((changes, a, b)) if (changes.end, *a, *b) == (at, from, to) => changes.end += 1,
        _ => moves.push((at..at + 1, from, to)),
    }
}

/// The uncommitted writes of a command, and the changes of leases that follow from them.
pub(crate) struct CommandTxn<'a> {
    txn: WriteTxn<'a>,
    moves: Moves,
    lists: Lists,
}

impl<'a> CommandTxn<'a> {
    pub(crate) fn new(txn: WriteTxn<'a>) -> Self {
        CommandTxn { txn, moves: Vec::new(), lists: Lists::unlimited() }
    }

    /// A put outside a transaction.
    pub(crate) fn standalone_put(
        &mut self,
        lessor: &Mutex<Lessor>,
        request: &PutRequest,
    ) -> Result<PutResponse, ReadFailure> {
        if request.key.is_empty() {
            return Err(Rejection::EmptyKey.into());
        }
        check_lease(lessor, request)?;
        if (request.ignore_value || request.ignore_lease) && self.txn.lookup(&request.key).is_none() {
            return Err(Rejection::KeyNotFound.into());
        }
        Ok(PutResponse { header: None, ..self.put(request)? })
    }

    /// A put that has passed its checks.
    fn put(&mut self, request: &PutRequest) -> Result<PutResponse, Failure> {
        self.list_previous(request.prev_kv.then(|| KeyRange::Key(request.key.clone())))?;
        let current_record = if request.ignore_value { self.txn.value(&request.key)? } else { None };
        let value = current_record.map_or_else(|| request.value.clone(), |record| record.decode().value);
        let lease = if request.ignore_lease {
            self.txn.lookup(&request.key).map_or(0, |info| info.lease)
        } else {
            request.lease
        };
        let before = self.txn.put(request.key.clone(), value, lease);
        let from = LeaseId(before.map_or(0, |info| info.lease));
        let to = LeaseId(lease);
        record_move(&mut self.moves, self.txn.changes() - 1, from, to);
        Ok(PutResponse { header: header(self.txn.revision()), prev_kv: None })
    }

    /// Selects the current records in `range` for the `prev_kv` of a write's response. `None` means that the
    /// request has no `prev_kv`.
    fn list_previous(&mut self, range: Option<KeyRange>) -> Result<(), Failure> {
        match range {
            Some(range) => checked(self.lists.select(&self.txn, &RangeQuery::new(range))).map(drop),
            None => {
                // The operation still occupies a slot, so that slots and operations keep the same numbers.
                self.lists.skip();
                Ok(())
            }
        }
    }

    /// A range outside a transaction. Cairn proposes none, but a log written by etcd may hold one.
    pub(crate) fn standalone_range(&mut self, request: &RangeRequest) -> Result<RangeResponse, ReadFailure> {
        Ok(RangeResponse { header: None, ..read::range(&self.txn, request, &mut self.lists)? })
    }

    /// A deletion, alone or in a transaction.
    fn delete_range(
        &mut self,
        lessor: &Mutex<Lessor>,
        request: &DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Failure> {
        let range = KeyRange::from_request(&request.key, &request.range_end);
        self.list_previous(request.prev_kv.then(|| range.clone()))?;
        let mut at = self.txn.changes();
        let base = self.txn.base_revision();
        let deleted = self.txn.delete_range(&range, |key, info| {
            // Once `moves` is full, a key is detached from its lease at once. The exception is a key that
            // this command has put (its revision is above `base`), since the move that the put has recorded
            // must be applied first.
            if self.moves.len() < MAX_RECORDED_MOVES || info.mod_revision.main > base {
                record_move(&mut self.moves, at, LeaseId(info.lease), LeaseId::NONE);
            } else if info.lease != 0 {
                let moved = lessor.lock().move_key(key, LeaseId(info.lease), LeaseId::NONE);
                moved.expect("a key can always leave its lease");
            }
            at += 1;
        }) as i64;
        Ok(DeleteRangeResponse { header: header(self.txn.revision()), deleted, prev_kvs: Vec::new() })
    }

    /// A deletion outside a transaction.
    pub(crate) fn standalone_delete(
        &mut self,
        lessor: &Mutex<Lessor>,
        request: &DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Failure> {
        Ok(DeleteRangeResponse { header: None, ..self.delete_range(lessor, request)? })
    }

    /// Publishes the writes, moves their keys between leases, and adds the listed records to the response.
    pub(crate) fn commit(
        self,
        lessor: &Mutex<Lessor>,
        body: Body,
    ) -> Result<(Body, Option<Committed>), ReadFailure> {
        let committed = self.txn.commit();
        if let Some(Committed { events, .. }) = committed.as_ref().filter(|_| !self.moves.is_empty()) {
            let mut lessor = lessor.lock();
            let moves =
                self.moves.into_iter().flat_map(|(changes, from, to)| changes.map(move |at| (at, from, to)));
            for (number, (at, from, to)) in (1usize..).zip(moves) {
                lessor
                    .move_key(&events.key(at), from, to)
                    .expect("a put's lease was checked, and only entries end leases");
                if number % MOVES_PER_STEP == 0 {
                    MutexGuard::bump(&mut lessor);
                }
            }
        }
        Ok((self.lists.complete(body), committed))
    }

    /// Executes a transaction. `compacted` is the compacted revision, below which no range may read.
    pub(crate) fn txn(
        &mut self,
        lessor: &Mutex<Lessor>,
        compacted: i64,
        request: &TxnRequest,
    ) -> Result<TxnResponse, ReadFailure> {
        let path = choose_path(&self.txn, lessor, compacted, request)?;
        self.lists = Lists::of_txn();
        Ok(self.execute(lessor, request, &mut path.iter())?)
    }

    fn execute(
        &mut self,
        lessor: &Mutex<Lessor>,
        request: &TxnRequest,
        path: &mut std::slice::Iter<'_, bool>,
    ) -> Result<TxnResponse, Failure> {
        let succeeded = next(path);
        let ops = branch(request, succeeded);
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            let response = match &op.request {
                // Planted: a read of one key misses the earlier writes of its transaction.
                Some(Request::RequestRange(range))
                    if planted::is("txn-misses-own-writes")
                        && range.revision == 0
                        && range.range_end.is_empty() =>
                {
                    let range = RangeRequest { revision: self.txn.base_revision(), ..range.clone() };
                    Some(Response::ResponseRange(checked(read::range(&self.txn, &range, &mut self.lists))?))
                }
                Some(Request::RequestRange(range)) => {
                    Some(Response::ResponseRange(checked(read::range(&self.txn, range, &mut self.lists))?))
                }
                Some(Request::RequestPut(put)) => Some(Response::ResponsePut(self.put(put)?)),
                Some(Request::RequestDeleteRange(delete)) => {
                    Some(Response::ResponseDeleteRange(self.delete_range(lessor, delete)?))
                }
                Some(Request::RequestTxn(nested)) => {
                    let mut response = self.execute(lessor, nested, path)?;
                    // etcd only fills the header of the outermost response.
                    response.header = Some(ResponseHeader::default());
                    Some(Response::ResponseTxn(response))
                }
                None => None,
            };
            responses.push(ResponseOp { response });
        }
        Ok(TxnResponse { header: None, succeeded, responses })
    }
}

/// The result of a read that has passed its checks, so that only the disk can fail.
fn checked<T>(result: Result<T, ReadFailure>) -> Result<T, Failure> {
    result.map_err(|failure| match failure {
        ReadFailure::Failed(failure) => failure,
        ReadFailure::Rejected(rejection) => panic!("a checked range is rejected: {rejection}"),
    })
}

/// Runs the first two passes. Returns the *path*: for the transaction and each nested transaction that will
/// run, whether its comparisons succeeded.
fn choose_path(
    reader: &impl Reader,
    lessor: &Mutex<Lessor>,
    compacted: i64,
    request: &TxnRequest,
) -> Result<Vec<bool>, ReadFailure> {
    let mut path = Vec::with_capacity(1);
    decide(reader, request, &mut path)?;
    Checker { reader, compacted, lessor, path: path.iter(), writes: Vec::new() }.check(request)?;
    Ok(path)
}

/// The first pass: evaluates the comparisons of all transactions on the path, in the order in which the
/// passes visit them.
fn decide(reader: &impl Reader, request: &TxnRequest, path: &mut Vec<bool>) -> Result<(), ReadFailure> {
    let succeeded = compare::all(reader, &request.compare)?;
    path.push(succeeded);
    for op in branch(request, succeeded) {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            decide(reader, nested, path)?;
        }
    }
    Ok(())
}

/// The second pass: checks the operations on the path.
struct Checker<'a, R> {
    reader: &'a R,
    compacted: i64,
    lessor: &'a Mutex<Lessor>,
    path: std::slice::Iter<'a, bool>,
    writes: Vec<Write<'a>>,
}

/// An earlier write on the path.
enum Write<'a> {
    Put(&'a [u8]),
    Delete(KeyRange),
}

impl<'a, R: Reader> Checker<'a, R> {
    fn check(&mut self, request: &'a TxnRequest) -> Result<(), ReadFailure> {
        let succeeded = next(&mut self.path);
        for op in branch(request, succeeded) {
            match &op.request {
                Some(Request::RequestRange(range)) => {
                    check_range(range, self.reader.revision(), self.compacted)?
                }
                Some(Request::RequestPut(put)) => {
                    if put.key.is_empty() {
                        return Err(Rejection::EmptyKey.into());
                    }
                    check_lease(self.lessor, put)?;
                    if (put.ignore_value || put.ignore_lease) && !self.will_exist(&put.key)? {
                        return Err(Rejection::KeyNotFound.into());
                    }
                    self.writes.push(Write::Put(&put.key));
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    self.writes.push(Write::Delete(KeyRange::from_request(&delete.key, &delete.range_end)));
                }
                Some(Request::RequestTxn(nested)) => self.check(nested)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Whether the key will exist when the current operation runs.
    fn will_exist(&self, key: &Bytes) -> Result<bool, ReadFailure> {
        for write in self.writes.iter().rev() {
            match write {
                Write::Put(put) if *put == key => return Ok(true),
                Write::Delete(range) if range.contains(key) => return Ok(false),
                _ => {}
            }
        }
        // `false`: only the key's existence matters, so its record is not read.
        Ok(self.reader.read_key(key, false)?.is_some())
    }
}

fn check_lease(lessor: &Mutex<Lessor>, request: &PutRequest) -> Result<(), Rejection> {
    if request.lease != 0 && !lessor.lock().contains(LeaseId(request.lease)) {
        return Err(Rejection::LeaseNotFound);
    }
    Ok(())
}

/// As in etcd, a negative revision in a transaction is compared with the compacted one, which is -1 before
/// the first compaction. Outside a transaction it means the current revision.
fn check_range(request: &RangeRequest, current: i64, compacted: i64) -> Result<(), Rejection> {
    match request.revision {
        0 => Ok(()),
        revision if revision > current => Err(Rejection::FutureRevision),
        revision if revision < compacted => Err(Rejection::Compacted),
        _ => Ok(()),
    }
}

fn branch(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &request.success } else { &request.failure }
}

fn next(path: &mut std::slice::Iter<'_, bool>) -> bool {
    *path.next().expect("the passes meet the same transactions in the same order")
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::Compare;

    use super::*;

    #[test]
    fn only_serializable_ranges_are_served_without_the_leader() {
        let range = |serializable| RequestOp {
            request: Some(Request::RequestRange(RangeRequest { serializable, ..Default::default() })),
        };
        let nested = RequestOp { request: Some(Request::RequestTxn(TxnRequest::default())) };
        let answer = |compare: usize, success: &[RequestOp], failure: &[RequestOp]| {
            let compare = vec![Compare::default(); compare];
            let request = TxnRequest { compare, success: success.to_vec(), failure: failure.to_vec() };
            (is_read_only(&request), is_serializable(&request))
        };
        assert_eq!(answer(0, &[range(true)], &[]), (true, true));
        assert_eq!(answer(0, &[range(true)], &[range(true)]), (true, true));
        assert_eq!(answer(0, &[range(true), range(false)], &[]), (true, false));
        assert_eq!(answer(0, &[range(true)], &[range(false)]), (true, false));
        assert_eq!(answer(1, &[], &[]), (true, false), "comparisons alone");
        assert_eq!(
            answer(1, &[range(true)], &[range(true)]),
            (true, false),
            "comparisons ask for the present"
        );
        assert_eq!(answer(0, &[], &[]), (true, false), "its revision is that of the present");
        assert_eq!(answer(0, &[nested], &[]), (false, false));
    }
}
