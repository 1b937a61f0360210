//! Rows, tables and batches, and their encoding in redb.

use crate::error::Error;
use crate::values::{Span, value_field};
use bytes::Bytes;

/// etcd's revision key: 8 bytes main revision, big endian; `_`; 8 bytes sub revision, big endian.
///
/// etcd appends a `t` to the key of a tombstone. Here the key of a tombstone has no suffix, and the `t` is
/// added only in hashes and snapshot files.
pub type RowKey = [u8; 17];

/// The key of the row at this revision, which must not be negative.
pub fn row_key(main: i64, sub: i64) -> RowKey {
    let mut key = [b'_'; 17];
    key[..8].copy_from_slice(&main.to_be_bytes());
    key[9..].copy_from_slice(&sub.to_be_bytes());
    key
}

/// The row of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// Whether the key was deleted at this revision.
    pub tombstone: bool,
    /// An encoded `mvccpb.KeyValue` in an allocation of its own.
    pub record: Bytes,
}

/// etcd's buckets except for `key`, which holds the rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(missing_docs)]
pub enum Table {
    Meta,
    Lease,
    Alarm,
    Cluster,
    Members,
    MembersRemoved,
    Auth,
    AuthUsers,
    AuthRoles,
}

impl Table {
    /// Every table, in the order of etcd's bucket names.
    pub const ALL: [Table; 9] = [
        Table::Alarm,
        Table::Auth,
        Table::AuthRoles,
        Table::AuthUsers,
        Table::Cluster,
        Table::Lease,
        Table::Members,
        Table::MembersRemoved,
        Table::Meta,
    ];

    /// The name of etcd's bucket.
    pub const fn name(self) -> &'static str {
        match self {
            Table::Meta => "meta",
            Table::Lease => "lease",
            Table::Alarm => "alarm",
            Table::Cluster => "cluster",
            Table::Members => "members",
            Table::MembersRemoved => "members_removed",
            Table::Auth => "auth",
            Table::AuthUsers => "authUsers",
            Table::AuthRoles => "authRoles",
        }
    }
}

/// One change of one table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableOp {
    /// The table it changes.
    pub table: Table,
    /// The key in that table.
    pub key: Bytes,
    /// The new value; `None` deletes.
    pub value: Option<Bytes>,
}

impl TableOp {
    /// Sets `key` to `value`.
    pub fn put(table: Table, key: impl Into<Bytes>, value: impl Into<Bytes>) -> TableOp {
        TableOp { table, key: key.into(), value: Some(value.into()) }
    }

    /// Removes `key`, if it is there.
    pub fn delete(table: Table, key: impl Into<Bytes>) -> TableOp {
        TableOp { table, key: key.into(), value: None }
    }
}

/// The end of a batch, which becomes durable together with the rows inserted since the previous seal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seal {
    /// The index of the last log entry in the batch.
    pub index: u64,
    /// That entry's term.
    pub term: u64,
    /// The raft configuration at `index` in etcd's JSON, if the batch changed it.
    pub conf_state: Option<Bytes>,
    /// The ID of the last request in the log up to `index`, if it is known. See [`crate::LogPosition`].
    pub last_request: Option<u64>,
    /// Changes of the tables, in order.
    pub ops: Vec<TableOp>,
}

/// The position of the durable state in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Consistent {
    /// The index of the last log entry with durable effects; 0 in a new store.
    pub index: u64,
    /// That entry's term.
    pub term: u64,
    /// The raft configuration at `index` in etcd's JSON.
    pub conf_state: Option<Bytes>,
}

// The encoding in redb.

/// Rows under their 17-byte key. A stored row is a tag byte, the row's checksum and a body. The checksum is a
/// CRC-32C (4 bytes, big endian) of the key, the tag and the body. The tag decides what the body holds:
///
/// - `LIVE` or `TOMBSTONE`: the whole record.
/// - `APART`: the record's value field is long, and is stored apart (see `values.rs`). The body has the
///   field's span (its position and length in the stream), the field's checksum, the field's offset in the
///   record, and the rest of the record.
/// - `COMPRESSED`: like `APART`, but the field is compressed. Before the rest of the record, the body also
///   has the field's uncompressed length and the number of its compression dictionary. The field's checksum
///   is that of the uncompressed bytes.
///
/// A tombstone is marked by the tag and not by an 18th byte of the key, because keys of one width take less
/// space, and a row can be found without knowing its kind. Every read checks the row's checksum. Unlike a
/// page's checksum, the row's is not computed again when the row moves to another page.
pub(crate) const ROWS: redb::TableDefinition<&'static RowKey, &'static [u8]> =
    redb::TableDefinition::new("key");

const LIVE: u8 = b'p';
const TOMBSTONE: u8 = b't';
const APART: u8 = b'v';
const COMPRESSED: u8 = b'z';
/// The length of a row's tag and checksum.
const ROW_PREFIX: usize = 5;

/// A decoded row.
pub(crate) enum Stored<'a> {
    /// A row with its whole record.
    Whole { tombstone: bool, record: &'a [u8] },
    /// A put whose value field is stored apart. `rest` is the record without that field, which is an encoded
    /// `KeyValue` too. `at` is the field's offset in the record, and `checksum` is its CRC-32C.
    Apart { rest: &'a [u8], field: Field, checksum: u32, at: usize },
}

/// A value field that is stored apart.
#[derive(Clone, Copy)]
pub(crate) struct Field {
    pub(crate) span: Span,
    /// The field's uncompressed length in the record.
    pub(crate) length: u32,
    /// The number of its dictionary, if it is compressed.
    pub(crate) dictionary: Option<u64>,
}

impl Field {
    /// The bytes that its compression saves.
    pub(crate) fn saved(self) -> u64 {
        self.length.saturating_sub(self.span.length).into()
    }
}

impl Stored<'_> {
    /// The length of the whole record.
    pub(crate) fn record_len(&self) -> usize {
        match self {
            Stored::Whole { record, .. } => record.len(),
            Stored::Apart { rest, field, .. } => rest.len() + field.length as usize,
        }
    }

    /// The row's value field, if that is stored apart.
    pub(crate) fn field(&self) -> Option<Field> {
        match self {
            Stored::Whole { .. } => None,
            Stored::Apart { field, .. } => Some(*field),
        }
    }

    /// The part of the value stream that belongs to this row.
    pub(crate) fn span(&self) -> Option<Span> {
        self.field().map(|field| field.span)
    }
}

fn row_checksum(key: &RowKey, tag: u8, record: &[u8]) -> [u8; 4] {
    let mut head = [tag; 18];
    head[..17].copy_from_slice(key);
    crc32c::crc32c_append(crc32c::crc32c(&head), record).to_be_bytes()
}

/// Encodes a row into `value`.
pub(crate) fn encode_row(key: &RowKey, row: &Row, value: &mut Vec<u8>) {
    let tag = if row.tombstone { TOMBSTONE } else { LIVE };
    value.clear();
    value.push(tag);
    value.extend_from_slice(&row_checksum(key, tag, &row.record));
    value.extend_from_slice(&row.record);
}

/// The range of the value field within a row's record, if that field must be stored apart. `apart` is the
/// smallest length, in bytes, of a field that is stored apart.
pub(crate) fn field_apart(row: &Row, apart: usize) -> Option<std::ops::Range<usize>> {
    if row.tombstone || row.record.len() < apart {
        return None;
    }
    value_field(&row.record).filter(|field| field.len() >= apart)
}

/// Encodes into `value` a row whose value field is stored apart. `range` is the place of the field in
/// `record`, and `field` is its place in the stream of long values.
pub(crate) fn encode_row_apart(
    key: &RowKey,
    record: &[u8],
    range: &std::ops::Range<usize>,
    field: Field,
    value: &mut Vec<u8>,
) {
    let tag = if field.dictionary.is_some() { COMPRESSED } else { APART };
    value.clear();
    value.resize(ROW_PREFIX, tag);
    value.extend_from_slice(&field.span.begin.to_be_bytes());
    value.extend_from_slice(&field.span.length.to_be_bytes());
    value.extend_from_slice(&crc32c::crc32c(&record[range.clone()]).to_be_bytes());
    // The offset fits in 32 bits: the value field is shorter than 4 GiB, and no other field is as long.
    value.extend_from_slice(&(range.start as u32).to_be_bytes());
    if let Some(dictionary) = field.dictionary {
        value.extend_from_slice(&field.length.to_be_bytes());
        value.extend_from_slice(&dictionary.to_be_bytes());
    }
    value.extend_from_slice(&record[..range.start]);
    value.extend_from_slice(&record[range.end..]);
    set_checksum(key, value);
}

/// Changes the position of the value field in a row that [`encode_row_apart`] has encoded.
pub(crate) fn move_field(key: &RowKey, begin: u64, value: &mut [u8]) {
    value[ROW_PREFIX..][..size_of::<u64>()].copy_from_slice(&begin.to_be_bytes());
    set_checksum(key, value);
}

fn set_checksum(key: &RowKey, value: &mut [u8]) {
    let checksum = row_checksum(key, value[0], &value[ROW_PREFIX..]);
    value[1..ROW_PREFIX].copy_from_slice(&checksum);
}

/// Decodes a row and checks its checksum.
pub(crate) fn decode_row<'a>(key: &RowKey, value: &'a [u8]) -> Result<Stored<'a>, Error> {
    if let Some((&[tag, a, b, c, d], rest)) = value.split_first_chunk::<ROW_PREFIX>()
        && [a, b, c, d] == row_checksum(key, tag, rest)
    {
        match tag {
            LIVE | TOMBSTONE => return Ok(Stored::Whole { tombstone: tag == TOMBSTONE, record: rest }),
            APART | COMPRESSED => {
                if let Some(stored) = decode_apart(tag, rest) {
                    return Ok(stored);
                }
            }
            _ => {}
        }
    }
    Err(row_damaged(key))
}

fn decode_apart(tag: u8, bytes: &[u8]) -> Option<Stored<'_>> {
    let (begin, bytes) = bytes.split_first_chunk()?;
    let (length, bytes) = bytes.split_first_chunk()?;
    let (checksum, bytes) = bytes.split_first_chunk()?;
    let (at, mut rest) = bytes.split_first_chunk()?;
    let span = Span { begin: u64::from_be_bytes(*begin), length: u32::from_be_bytes(*length) };
    let mut field = Field { span, length: span.length, dictionary: None };
    if tag == COMPRESSED {
        let (length, bytes) = rest.split_first_chunk()?;
        let (dictionary, bytes) = bytes.split_first_chunk()?;
        field.length = u32::from_be_bytes(*length);
        field.dictionary = Some(u64::from_be_bytes(*dictionary));
        rest = bytes;
    }
    let at = u32::from_be_bytes(*at) as usize;
    (at <= rest.len()).then_some(Stored::Apart { rest, field, checksum: u32::from_be_bytes(*checksum), at })
}

pub(crate) fn row_damaged(key: &RowKey) -> Error {
    Error::Corrupt(format!("the row at revision key {} fails its checksum", key.escape_ascii()))
}

/// Cairn's own metadata of the store, which is not part of etcd's buckets and hash.
pub(crate) const OWN: redb::TableDefinition<&'static str, &'static [u8]> =
    redb::TableDefinition::new("cairn");

/// The key in `OWN` of the store's format, and its value for a new store.
pub(crate) const FORMAT: (&str, &[u8]) = ("format", b"2");

/// The format of a store that may have compressed values and dictionaries.
pub(crate) const COMPRESSED_FORMAT: &[u8] = b"3";

/// The previous format, in which every row holds its whole record.
pub(crate) const WHOLE_ROWS_FORMAT: &[u8] = b"1";

/// The key in `OWN` that is present while a store still has rows of the previous format.
pub(crate) const OLD_FORMAT_ROWS: &str = "taken_over";

/// The key in `OWN` of the count of live bytes, 8 bytes big endian.
pub(crate) const LIVE_BYTES: &str = "live_bytes";

/// The key in `OWN` of the bytes that compression saves, in the same encoding. It is absent if there are
/// none.
pub(crate) const SAVED_BYTES: &str = "saved_bytes";

/// etcd's keys in `meta` that this crate writes.
pub(crate) const CONSISTENT_INDEX: &[u8] = b"consistent_index";
pub(crate) const TERM: &[u8] = b"term";
pub(crate) const CONF_STATE: &[u8] = b"confState";

/// etcd's key in `meta` for the version of the layout, which may differ between members.
pub(crate) const STORAGE_VERSION: &[u8] = b"storageVersion";

/// The changes of the table `meta` that record the log position `at`. If `at` has no Raft configuration, the
/// stored configuration stays.
pub(crate) fn position(at: &Consistent) -> impl Iterator<Item = TableOp> {
    let number = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
    let conf_state = at.conf_state.clone().map(|conf| TableOp::put(Table::Meta, CONF_STATE, conf));
    let index = TableOp::put(Table::Meta, CONSISTENT_INDEX, number(at.index));
    [index, TableOp::put(Table::Meta, TERM, number(at.term))].into_iter().chain(conf_state)
}

pub(crate) type EntryTable = redb::TableDefinition<'static, &'static [u8], &'static [u8]>;

impl Table {
    pub(crate) const fn definition(self) -> EntryTable {
        redb::TableDefinition::new(self.name())
    }
}

/// The size of a row on disk in bytes: key, tag and checksum, a record of `record` bytes, and 4 bytes for the
/// row's end offset in its redb page.
pub(crate) fn row_bytes(record: usize) -> u64 {
    (size_of::<RowKey>() + ROW_PREFIX + record + 4) as u64
}

/// The size of a table entry on disk, in bytes.
pub(crate) fn entry_bytes(key: usize, value: usize) -> u64 {
    (key + value + 8) as u64
}
