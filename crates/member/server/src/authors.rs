//! Which client wrote which revision, for `cairn log`.
//!
//! The Raft log does not contain client addresses. So each member remembers the authors of the writes that it
//! served, and queries its peers for the authors of all other writes (`calls::authors`). The memory is
//! bounded, and lost at a restart; the access log is the durable record.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use api::cairnpb::Author;
use api::etcdserverpb::InternalRaftRequest;
use api::raft_request::Op;
use apply::Applied;
use parking_lot::Mutex;
use prost::Message as _;

/// The most writes that are remembered. The same limit applies to lease revocations.
const MAX_RECORDS: usize = 100_000;

/// The bytes of a user name or user agent that are remembered.
const NAME_BYTES: usize = 64;

/// The number of slots in the cache of recent clients. The cache lets the writes of one client share one
/// [`Client`] allocation.
const CACHE_SLOTS: usize = 1_024;

/// The client of a request.
#[derive(Clone, Copy, Debug)]
pub struct Writer<'a> {
    /// The user, or the common name in the client's certificate.
    pub user: &'a str,
    /// None on a Unix socket.
    pub address: Option<IpAddr>,
    /// The client's `user-agent` header.
    pub user_agent: &'a [u8],
}

/// A lease whose revocation or expiry has deleted keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseEnd {
    /// The lease's ID.
    pub lease: i64,
    /// False if a client revoked it.
    pub has_expired: bool,
}

/// The authors that one member knows.
#[derive(Default)]
pub struct Authors(Mutex<Records>);

#[derive(Default)]
struct Records {
    /// This queue and `lease_ends` are sorted by revision.
    writes: VecDeque<(i64, Write)>,
    lease_ends: VecDeque<(i64, LeaseEnd)>,
    /// Recent clients, each in the slot that its hash selects.
    cache: Vec<Option<Arc<Client>>>,
}

struct Write {
    client: Arc<Client>,
    /// The lease that the request revoked, or 0.
    revoked: i64,
}

struct Client {
    user: Box<[u8]>,
    address: Option<IpAddr>,
    user_agent: Box<[u8]>,
}

impl Authors {
    /// Records that a request of `writer` created `revision`.
    pub fn wrote(&self, revision: i64, writer: Writer<'_>) {
        self.revoked(revision, 0, writer);
    }

    /// Records that `writer` revoked a lease, and got `revision` in the response. Revoking a lease without
    /// keys creates no revision, so `revision` may come from an earlier write. A later lookup therefore
    /// counts `writer` as the author only if `lease_ends` shows that the end of this lease created the
    /// revision. A `lease` of 0 records an ordinary write.
    pub fn revoked(&self, revision: i64, lease: i64, writer: Writer<'_>) {
        let kept_length = |name: &[u8]| name.len().min(NAME_BYTES);
        let user = writer.user.as_bytes();
        let agent = writer.user_agent;
        let user = &user[..kept_length(user)];
        let agent = &agent[..kept_length(agent)];
        let address = writer.address;
        let bits = match address {
            Some(IpAddr::V4(address)) => address.to_bits().into(),
            Some(IpAddr::V6(address)) => address.to_bits(),
            None => 0,
        };
        let hash = [user, agent, &bits.to_le_bytes()].into_iter().fold(0, crc32c::crc32c_append);
        let mut records = self.0.lock();
        records.cache.resize(CACHE_SLOTS, None);
        let slot = &mut records.cache[hash as usize % CACHE_SLOTS];
        // Evicts another client whose hash selects the same slot.
        slot.take_if(|client| (&*client.user, &*client.user_agent, client.address) != (user, agent, address));
        let new = || Arc::new(Client { user: user.into(), address, user_agent: agent.into() });
        let client = Arc::clone(slot.get_or_insert_with(new));
        insert(&mut records.writes, revision, Write { client, revoked: lease });
    }

    /// Records a [`LeaseEnd`] if an applied entry has revoked a lease with keys. `data` is the entry's
    /// payload.
    pub(crate) fn applied(&self, data: &[u8], applied: &Applied) {
        if applied.op == Op::LeaseRevoke
            && let Some((revision, _)) = applied.events.as_ref().filter(|(_, events)| !events.is_empty())
            && let Some(revoke) = InternalRaftRequest::decode(data).ok().and_then(|entry| entry.lease_revoke)
        {
            // Cairn proposes an expiry without a request ID. etcd gives its expiries an ID, so they count as
            // a client's revocations.
            let end = LeaseEnd { lease: revoke.id, has_expired: applied.id == 0 };
            insert(&mut self.0.lock().lease_ends, *revision, end);
        }
    }

    /// The lease whose revocation or expiry created `revision`, if that is known.
    pub fn lease_end(&self, revision: i64) -> Option<LeaseEnd> {
        items_at(&self.0.lock().lease_ends, revision).next().copied()
    }

    /// The authors of those `revisions` that this member served.
    pub(crate) fn of(&self, revisions: &[i64]) -> BTreeMap<i64, Author> {
        let author = |&revision: &i64| {
            let lease = self.lease_end(revision).map_or(0, |end| end.lease);
            let records = self.0.lock();
            let client = &items_at(&records.writes, revision).find(|write| write.revoked == lease)?.client;
            let author = Author {
                user: String::from_utf8_lossy(&client.user).into_owned(),
                address: client.address.map(|ip| ip.to_canonical().to_string()).unwrap_or_default(),
                user_agent: String::from_utf8_lossy(&client.user_agent).into_owned(),
            };
            Some((revision, author))
        };
        revisions.iter().filter_map(author).collect()
    }
}

/// Inserts into a sorted queue, and drops the oldest item of a full one. Revisions arrive almost in order.
fn insert<T>(queue: &mut VecDeque<(i64, T)>, revision: i64, item: T) {
    if queue.len() == MAX_RECORDS {
        queue.pop_front();
    }
    let later = queue.iter().rev().take_while(|(other, _)| *other > revision).count();
    queue.insert(queue.len() - later, (revision, item));
}

fn items_at<T>(queue: &VecDeque<(i64, T)>, revision: i64) -> impl Iterator<Item = &T> {
    let first = queue.partition_point(|(other, _)| *other < revision);
    queue.range(first..).take_while(move |(other, _)| *other == revision).map(|(_, item)| item)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn writer(user: &str) -> Writer<'_> {
        Writer { user, address: None, user_agent: &[b'x'; 1_000] }
    }

    #[test]
    fn the_newest_authors_are_kept_in_whatever_order_they_arrive() {
        let authors = Authors::default();
        let last = MAX_RECORDS as i64 + 10;
        for revision in (2..=last).step_by(2).flat_map(|even| [even, even - 1]) {
            authors.wrote(revision, writer(&format!("user {}", revision % 3_000)));
        }
        let found = authors.of(&(1..=last + 1).collect::<Vec<_>>());
        assert!(found.keys().copied().eq(11..=last));
        for (revision, author) in found {
            assert_eq!(author.user, format!("user {}", revision % 3_000));
            assert_eq!(author.user_agent.len(), NAME_BYTES);
        }
    }

    #[test]
    fn revoking_a_lease_without_keys_does_not_claim_the_revision_before() {
        let authors = Authors::default();
        authors.revoked(5, 77, writer("bystander"));
        assert!(authors.of(&[5]).is_empty());
        authors.wrote(5, writer("ann"));
        assert_eq!(authors.of(&[5])[&5].user, "ann");
    }
}
