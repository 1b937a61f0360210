//! The records in the response to a command: listed while it is executed, and read afterwards.
//!
//! A short command can request the whole store many times, and every member executes it, also when it replays
//! its WAL. So executing only finds the records in the index, and never waits for the disk to list them. The
//! response is a [`LongBody`], and only the member that serves the client reads its records: at once if they
//! are short, and otherwise while it sends them. A *list* identifies the records that one operation has
//! found, without their contents.
//!
//! Every range, put and deletion has one slot for records, numbered in the order of execution.

use std::sync::Arc;

use api::etcdserverpb::TxnResponse;
use api::etcdserverpb::response_op::Response;
use api::limits::TXN_RESPONSE_BYTES;
use api::mvccpb::KeyValue;
use mvcc::{RangeQuery, ReadError, Record, RecordList};

use crate::read::Reader;
use crate::rejection::ReadFailure;
use crate::reply::{Body, Reply};

/// Records of up to this many bytes in total are read at once, without reserving memory in the member's
/// budget.
const SHORT_BYTES: usize = 4 << 10;

/// Collects the lists of one response.
pub(crate) struct Lists {
    /// The lists that are not empty, with their slots.
    lists: Vec<(usize, RecordList)>,
    /// The number of slots so far, which is the number of the next slot.
    slots: usize,
    /// The size that the response would have with all records read and decoded. If it exceeds `limit`, the
    /// response is an error.
    size: usize,
    limit: usize,
}

impl Lists {
    /// For a single range, put or deletion. Such a request lists each record at most once, so its response
    /// needs no limit.
    pub(crate) fn unlimited() -> Lists {
        Lists { lists: Vec::new(), slots: 0, size: 0, limit: usize::MAX }
    }

    /// For a transaction, which can list the same records many times, and whose response is therefore
    /// limited.
    pub(crate) fn of_txn() -> Lists {
        Lists { limit: TXN_RESPONSE_BYTES, ..Lists::unlimited() }
    }

    /// Leaves the next slot empty.
    pub(crate) fn skip(&mut self) {
        self.slots += 1;
    }

    /// Fills the next slot with the records that match `query`, and returns the values for the fields `count`
    /// and `more` of a range response. Does nothing once the response's size exceeds `self.limit`.
    pub(crate) fn select(
        &mut self,
        reader: &impl Reader,
        query: &RangeQuery,
    ) -> Result<(i64, bool), ReadFailure> {
        if self.size > self.limit {
            return Ok((0, false));
        }
        let selected = reader.select(query)?;
        if !selected.records.is_empty() {
            self.size += selected.records.bytes() + selected.records.len() * size_of::<KeyValue>();
            self.lists.push((self.slots, selected.records));
        }
        // Moves on to the next slot.
        self.skip();
        Ok((selected.count, selected.more))
    }

    /// Adds the lists to their response. Call it after the command's `mvcc` transaction has committed, when
    /// the command's own writes are in the store.
    pub(crate) fn complete(self, body: Body) -> Body {
        if self.size > self.limit {
            return Body::TooLarge;
        }
        if self.lists.is_empty() {
            return body;
        }
        let lists = self.lists.into_iter().map(|(slot, list)| (slot, Arc::new(list))).collect();
        Body::Long(Box::new(LongBody { outline: body, lists }))
    }
}

impl Reply {
    /// Reads the records into the response if they are short. They stay unread if they are not cached and the
    /// caller [must not wait for the disk](mvcc::without_waiting).
    ///
    /// # Errors
    /// When the backend fails.
    pub fn read_short(self) -> Result<Reply, ReadError> {
        let body = match self.body {
            Body::Long(long) if long.bytes() <= SHORT_BYTES => match long.records() {
                Err(error) if error.is_uncached() => Body::Long(long),
                records => long.filled(records?),
            },
            body => body,
        };
        Ok(Reply { body, ..self })
    }
}

/// A response whose records were not read yet.
#[derive(Clone, Debug)]
pub struct LongBody {
    /// The response to a range, a put, a deletion or a transaction, without any records.
    pub outline: Body,
    /// The records of the slots that have any, in order.
    pub lists: Vec<(usize, Arc<RecordList>)>,
}

impl PartialEq for LongBody {
    /// Compares the lengths of records, and not their contents.
    fn eq(&self, other: &Self) -> bool {
        let mut pairs = self.lists.iter().zip(&other.lists);
        (&self.outline, self.lists.len()) == (&other.outline, other.lists.len())
            && pairs.all(|(own, other)| own.0 == other.0 && own.1.lengths().eq(other.1.lengths()))
    }
}

impl LongBody {
    /// The length of all records, in bytes.
    pub fn bytes(&self) -> usize {
        self.lists.iter().map(|(_, list)| list.bytes()).sum()
    }

    /// The memory that the lists occupy, in bytes.
    pub fn memory(&self) -> usize {
        self.lists.iter().map(|(_, list)| list.memory()).sum()
    }

    /// Reads all records into the response.
    ///
    /// # Errors
    /// When the backend fails.
    pub fn read(self) -> Result<Body, ReadError> {
        let records = self.records()?;
        Ok(self.filled(records))
    }

    /// The records of each list.
    fn records(&self) -> Result<Vec<Vec<KeyValue>>, ReadError> {
        let read = |list: &RecordList| Ok(list.read(0..list.len())?.iter().map(Record::decode).collect());
        self.lists.iter().map(|(_, list)| read(list)).collect()
    }

    /// The response with the records of each list in its slot.
    fn filled(mut self, records: Vec<Vec<KeyValue>>) -> Body {
        let mut lists = self.lists.iter().map(|(slot, _)| *slot).zip(records).peekable();
        let mut slots = 0..;
        let mut next = || {
            let slot = slots.next();
            lists.next_if(|(at, _)| Some(*at) == slot).map_or_else(Vec::new, |(_, records)| records)
        };
        match &mut self.outline {
            Body::Range(range) => range.kvs = next(),
            Body::Put(put) => put.prev_kv = next().pop(),
            Body::DeleteRange(delete) => delete.prev_kvs = next(),
            Body::Txn(txn) => fill_txn(txn, &mut next),
            other => unreachable!("{other:?} has no records"),
        }
        self.outline
    }
}

fn fill_txn(txn: &mut TxnResponse, next: &mut dyn FnMut() -> Vec<KeyValue>) {
    for response in txn.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
        match response {
            Response::ResponseRange(range) => range.kvs = next(),
            Response::ResponsePut(put) => put.prev_kv = next().pop(),
            Response::ResponseDeleteRange(delete) => delete.prev_kvs = next(),
            Response::ResponseTxn(nested) => fill_txn(nested, next),
        }
    }
}
