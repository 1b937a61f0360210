//! The RPCs `Browse` and `Permissions`, which show the console the keys that its user may read and write.

use std::sync::Arc;

use api::cairnpb::{
    BrowseEntry, BrowseRequest, BrowseResponse, EditableRange, PermissionsRequest, PermissionsResponse,
};
use auth::Access;
use bytes::Bytes;
use kubernetes::Show;
use mvcc::{KeyRange, RangeQuery, ReadError, Scope, SearchQuery, UsageQuery};
use server::Member;
use service::Call;
use service::access::Reader;
use service::flow::Flow;
use tonic::Status;

use super::{LIMIT, read_on_worker, ttls};
use crate::status;

/// The most bytes of a key's value that a [`BrowseEntry`] contains.
const VALUE_PREFIX_BYTES: usize = 256;

/// A page ends once this many bytes of values were read for it. Only one value is in memory at a time.
const MAX_VALUE_BYTES: i64 = 4 << 20;

/// The most ranges that `Permissions` lists.
const MAX_RANGES: usize = 20;

pub(crate) async fn permissions(
    member: &Member,
    call: &Call,
    PermissionsRequest { prefix }: PermissionsRequest,
) -> Result<PermissionsResponse, Status> {
    let reader = Reader::of(member, call, &[]).map_err(status::of)?;
    let readable = reader.permitted(member, Access::Read, &KeyRange::prefix(&prefix));
    let editable = readable.iter().flat_map(|range| reader.permitted(member, Access::Write, range));
    let editable = editable.filter_map(|range| match range {
        KeyRange::Range { start, end } => Some(EditableRange { key: start, range_end: end }),
        KeyRange::From(key) => Some(EditableRange { key, range_end: Bytes::from_static(b"\0") }),
        KeyRange::Key(key) => Some(EditableRange { key, range_end: Bytes::new() }),
        KeyRange::Empty => None,
    });
    let editable = editable.take(MAX_RANGES).collect();
    Ok(PermissionsResponse { header: Some(member.header(0)), is_root: reader.is_root(member), editable })
}

pub(crate) async fn browse(
    member: &Arc<Member>,
    call: &Call,
    request: BrowseRequest,
) -> Result<BrowseResponse, Status> {
    let reader = Reader::of(&**member, call, &[]).map_err(status::of)?;
    let readable = reader.permitted(&**member, Access::Read, &KeyRange::prefix(&request.prefix));
    let flow = Flow::of(&**member, call, &request.prefix);
    let shared = Arc::clone(member);
    let response = read_on_worker(&flow, move || page(&shared, request, readable)).await?;
    let mut response = response.map_err(status::store)?;
    // The user's permissions may have changed during the read.
    reader.check_again(&**member).map_err(status::of)?;
    let leases = response.entries.iter().map(|entry| entry.lease).filter(|lease| *lease != 0).collect();
    let ttls = ttls::of(member, call, leases).await;
    for entry in &mut response.entries {
        entry.ttl = ttls.get(&entry.lease).copied().unwrap_or(0);
    }
    Ok(response)
}

/// One page of the folders and keys below the request's prefix or, if the request has a `text`, of the
/// results of a search for that text.
fn page(
    member: &Member,
    request: BrowseRequest,
    readable: Vec<KeyRange>,
) -> Result<BrowseResponse, ReadError> {
    let BrowseRequest { prefix, text, limit, from, count_locks } = request;
    let limit = super::limit(limit).min(LIMIT);
    // Only keys that exist now and that the user may read are listed.
    let scope = Scope::Existing(readable.clone());
    let found = if text.is_empty() {
        member.store().usage(&UsageQuery {
            prefix,
            scope,
            separator: Bytes::from_static(b"/"),
            guess_folders: true,
            depth: 1,
            folders_only: false,
            from,
            limit,
        })
    } else {
        member.store().search(&SearchQuery { prefix, scope, from, limit }, &text)
    };
    let mut response = BrowseResponse {
        header: Some(member.header(found.revision)),
        keys: found.total.keys as i64,
        entries: Vec::new(),
        next: found.next,
        locks: if count_locks { locks(member, &readable) } else { 0 },
    };
    // The bytes of the values that were read for this page.
    let mut read = 0;
    // The store calls each listed folder or key a part. This is unrelated to the parts of a long response.
    for part in found.parts {
        if read >= MAX_VALUE_BYTES {
            response.next = part.name;
            break;
        }
        if !part.is_key {
            let keys = part.sizes.keys as i64;
            response.entries.push(BrowseEntry { name: part.name, keys, ..BrowseEntry::default() });
        } else if let Some(entry) = entry(member, part.name)? {
            read += entry.value_size;
            response.entries.push(entry);
        }
    }
    Ok(response)
}

/// The number of keys in these ranges that belong to locks or elections.
fn locks(member: &Member, ranges: &[KeyRange]) -> i64 {
    let mut locks = 0;
    for range in ranges {
        member
            .store()
            .visit_leased(range, |key, info| locks += i64::from(api::undo::is_lock(key, info.lease)));
    }
    locks
}

/// The entry of a key, or None if the key was deleted after it was listed.
fn entry(member: &Member, key: Bytes) -> Result<Option<BrowseEntry>, ReadError> {
    let found = member.store().range(&RangeQuery::new(KeyRange::Key(key.clone())))?;
    let Some(pair) = found.records.first().map(|record| record.decode()) else { return Ok(None) };
    let object = kubernetes::render(&pair.value, Show::default());
    let is_secret = object.as_ref().is_some_and(|object| object.has_secrets);
    let shown = if is_secret { 0 } else { pair.value.len().min(VALUE_PREFIX_BYTES) };
    Ok(Some(BrowseEntry {
        name: key,
        is_key: true,
        keys: 1,
        // The bytes are copied, because a slice would keep the whole value in memory.
        value: Bytes::copy_from_slice(&pair.value[..shown]),
        value_size: pair.value.len() as i64,
        is_secret,
        kind: object.map(|object| kind(&object.yaml)).unwrap_or_default(),
        time: member.time_index().written(pair.mod_revision).unwrap_or(0),
        lease: pair.lease,
        ttl: 0,
    }))
}

/// The kind of a rendered object; empty if it is encrypted or damaged.
fn kind(yaml: &str) -> String {
    let kind = yaml.lines().find_map(|line| line.strip_prefix("kind: "));
    kind.unwrap_or_default().chars().take(VALUE_PREFIX_BYTES).collect()
}
