//! Reads keys from backups without writing to a disk.
//!
//! Whether an entry changes a key, and which revision it gets, can depend on any other key: on its existence, its revisions and
//! its lease. It depends on the *value* of another key only if a transaction compares that value. So the replay runs in memory, on
//! a state without history in which all other values are empty.
//!
//! The full backup is read once, in order. Its pages with rows of keys are reduced as they arrive. The few other pages are kept,
//! and read as a database with holes afterwards.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::{self, Cursor, Read, Seek, SeekFrom};
use std::pin::pin;

use api::etcdserverpb::compare::CompareTarget;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{InternalRaftRequest, PutRequest, TxnRequest};
use api::key_range::KeyRange;
use api::mvccpb::KeyValue;
use backend::Storage;
use bolt::PAGE;
use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::TryStreamExt as _;
use moments::Moment;
use mvcc::RangeQuery;
use prost::Message as _;
use raft::{Entry, EntryKind};

use crate::archive::Archive;
use crate::error::Error;
use crate::planted::{Fault, is_planted};
use crate::replay::Replay;
use crate::room::Room;
use crate::search::{RestorePoint, Search, Wanted};
use crate::timeline::Route;

/// The bucket of the database that has the rows of keys.
const KEYS: &[u8] = b"key";

/// Returns the keys of a range in the wanted state, in order.
///
/// # Errors
/// The state is not in the backups, or an object that it needs is damaged.
pub async fn get(
    archive: &Archive,
    wanted: Wanted,
    range: &KeyRange,
) -> Result<(RestorePoint, Vec<KeyValue>), Error> {
    let mut search = Search::new(archive, wanted);
    loop {
        let found = search.next().await?;
        match read(archive, &found.route, range).await {
            Ok((state, pairs)) => {
                return Ok((
                    RestorePoint { moment: Moment { time: found.moment.time, ..state }, ..found },
                    pairs,
                ));
            }
            Err(error) => search.reject(error)?,
        }
    }
}

async fn read(archive: &Archive, route: &Route, range: &KeyRange) -> Result<(Moment, Vec<KeyValue>), Error> {
    let mut needed = Needed { keys: HashSet::new(), ranges: vec![range.clone()] };
    let mut increments = pin!(archive.read_increments(&route.log, Room::Unlimited.buffer_bytes() as u64));
    while let Some(entries) = increments.try_next().await?.map(|increment| increment.entries) {
        entries.iter().filter_map(|entry| request_of(entry)?.txn).for_each(|txn| needed.add_compared(&txn));
    }
    let damaged = |why: String| Error::damaged(&route.full.name, why);
    let rows =
        Rows { needed: &needed, keeps_others: !route.log.is_empty(), current: HashMap::new(), last: None };
    let mut scan = Scan { rows, waiting: BytesMut::new(), others: Sparse::default() };
    archive.read_full(&route.full, |bytes: &[u8]| scan.add(bytes).map_err(damaged)).await?;
    let body = Cursor::new(scan.into_database().map_err(damaged)?);
    let mut replay =
        Replay::open(&route.full, body, Storage::memory(), backend::Target::memory(), Room::Unlimited)?;
    replay.follow(archive, &route.log, route.target, |entry| needed.reduce(entry), &mut |_, _, _| {}).await?;
    let found = replay.shared.store.range(&RangeQuery::new(range.clone())).map_err(Error::local)?;
    let mut pairs: Vec<KeyValue> = found.records.iter().map(mvcc::Record::decode).collect();
    if is_planted(Fault::GetsValuesAsText) {
        pairs
            .iter_mut()
            .for_each(|pair| pair.value = String::from_utf8_lossy(&pair.value).into_owned().into());
    }
    Ok((replay.state(), pairs))
}

fn request_of(entry: &Entry) -> Option<InternalRaftRequest> {
    (entry.kind == EntryKind::Normal).then(|| api::raft_request::decode(&entry.data[..]).ok()).flatten()
}

/// The keys whose values matter.
struct Needed {
    keys: HashSet<Vec<u8>>,
    ranges: Vec<KeyRange>,
}

impl Needed {
    fn contains(&self, key: &[u8]) -> bool {
        self.keys.contains(key) || self.ranges.iter().any(|range| range.contains(key))
    }

    fn add_compared(&mut self, txn: &TxnRequest) {
        for compare in txn.compare.iter().filter(|compare| compare.target == CompareTarget::Value as i32) {
            match KeyRange::from_request(&compare.key, &compare.range_end) {
                KeyRange::Key(key) => drop(self.keys.insert(key.to_vec())),
                range if !self.ranges.contains(&range) => self.ranges.push(range),
                _ => {}
            }
        }
        for op in txn.success.iter().chain(&txn.failure) {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                self.add_compared(nested);
            }
        }
    }

    /// Empties the values of other keys in an entry.
    fn reduce(&self, entry: Entry) -> Entry {
        let Some(mut request) =
            request_of(&entry).filter(|request| request.put.is_some() || request.txn.is_some())
        else {
            return entry;
        };
        request.put.iter_mut().for_each(|put| self.reduce_put(put));
        request.txn.iter_mut().for_each(|txn| self.reduce_txn(txn));
        Entry { data: request.encode_to_vec().into(), ..entry }
    }

    fn reduce_put(&self, put: &mut PutRequest) {
        if !self.contains(&put.key) {
            put.value = Bytes::new();
        }
    }

    fn reduce_txn(&self, txn: &mut TxnRequest) {
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match &mut op.request {
                Some(Request::RequestPut(put)) => self.reduce_put(put),
                Some(Request::RequestTxn(nested)) => self.reduce_txn(nested),
                _ => {}
            }
        }
    }
}

/// A row's name, which is its revision, and its record.
type Row = (Vec<u8>, Vec<u8>);

/// The current row of each key.
struct Rows<'a> {
    needed: &'a Needed,
    /// False if no entry will be applied, so that other keys do not matter at all.
    keeps_others: bool,
    current: HashMap<Vec<u8>, Row>,
    /// The newest row determines the revision, even if it is a deletion.
    last: Option<Row>,
}

impl Rows<'_> {
    fn add(&mut self, name: &[u8], record: Bytes) -> Result<(), String> {
        if self.last.as_ref().is_some_and(|(last, _)| **last >= *name) {
            return Err("its rows are out of order".to_owned());
        }
        let mut pair = KeyValue::decode(record).map_err(|error| error.to_string())?;
        let is_needed = self.needed.contains(&pair.key);
        if !is_needed {
            pair.value = Bytes::new();
        }
        let row = (name.to_vec(), pair.encode_to_vec());
        if name.len() == 18 {
            self.current.remove(&pair.key[..]);
        } else if is_needed || self.keeps_others {
            self.current.insert(pair.key.to_vec(), row.clone());
        }
        self.last = Some(row);
        Ok(())
    }
}

/// Reads a database that Cairn has written, page by page. Such a file has no unused pages, and has its leaves in order.
struct Scan<'a> {
    rows: Rows<'a>,
    waiting: BytesMut,
    others: Sparse,
}

impl Scan<'_> {
    fn add(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.waiting.extend_from_slice(bytes);
        while self.waiting.len() >= PAGE {
            let size = (1 + (&self.waiting[12..]).get_u32_le() as usize) * PAGE;
            if self.waiting.len() < size {
                break;
            }
            let page = self.waiting.split_to(size).freeze();
            match rows_of(&page) {
                Some(rows) => rows.into_iter().try_for_each(|(name, record)| self.rows.add(&name, record))?,
                None => drop(self.others.pages.insert(self.others.length, page.to_vec())),
            }
            self.others.length += size as u64;
        }
        Ok(())
    }

    /// Writes the reduced database.
    fn into_database(mut self) -> Result<Vec<u8>, String> {
        let text = |error: bolt::Error| error.to_string();
        let mut reader = bolt::Reader::open(self.others).map_err(text)?;
        let buckets: Vec<Vec<u8>> = reader.buckets().map(<[u8]>::to_vec).collect();
        let mut writer = bolt::Writer::create(Cursor::new(Vec::new())).map_err(text)?;
        for bucket in buckets {
            writer.bucket(&bucket).map_err(text)?;
            if bucket != KEYS {
                reader.for_each(&bucket, |key, value| writer.put(&bucket, key, value)).map_err(text)?;
                continue;
            }
            if self.rows.last.is_none() {
                // A small bucket has no page of its own.
                let mut pairs = reader.pairs(KEYS).map_err(text)?;
                while let Some((name, record)) = pairs.next().map_err(text)? {
                    self.rows.add(name, Bytes::copy_from_slice(record))?;
                }
            }
            let rows = std::mem::take(&mut self.rows.current).into_values().chain(self.rows.last.take());
            for (name, record) in rows.collect::<BTreeMap<_, _>>() {
                writer.put(KEYS, &name, &record).map_err(text)?;
            }
        }
        writer.finish().map(Cursor::into_inner).map_err(text)
    }
}

/// The pairs of a leaf page whose keys are all revisions. The crate `bolt` describes the layout.
fn rows_of(page: &Bytes) -> Option<Vec<(Bytes, Bytes)>> {
    const LEAF: u16 = 2;
    let mut header = &page[8..];
    let (flags, count) = (header.get_u16_le(), usize::from(header.get_u16_le()));
    let row = |number: usize| {
        let at = 16 + 16 * number;
        let mut element = page.get(at..at + 16)?;
        let [flags, position, key, value] = [(); 4].map(|()| element.get_u32_le() as usize);
        let (key, value) =
            (at + position..at + position + key, at + position + key..at + position + key + value);
        let is_revision = matches!(page.get(key.clone())?, [_, _, _, _, _, _, _, _, b'_', 0, rest @ ..] if matches!(rest.len(), 7 | 8));
        (flags == 0 && is_revision && value.end <= page.len()).then(|| (page.slice(key), page.slice(value)))
    };
    if flags == LEAF && count > 0 { (0..count).map(row).collect() } else { None }
}

/// A file of which only some pages are kept. The others read as zeros.
#[derive(Default)]
struct Sparse {
    pages: BTreeMap<u64, Vec<u8>>,
    length: u64,
    at: u64,
}

impl Read for Sparse {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let page = self.pages.range(..=self.at).next_back();
        let kept = page
            .and_then(|(start, page)| page.get((self.at - start) as usize..))
            .filter(|rest| !rest.is_empty());
        let zeros = [0; PAGE];
        let hole = if self.at < self.length { &zeros[self.at as usize % PAGE..] } else { &[] };
        let count = kept.unwrap_or(hole).read(to)?;
        self.at += count as u64;
        Ok(count)
    }
}

impl Seek for Sparse {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::End(offset) => self.length.checked_add_signed(offset),
            SeekFrom::Current(offset) => self.at.checked_add_signed(offset),
        };
        self.at = at.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.at)
    }
}
