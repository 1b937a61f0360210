//! The IDs and results of proposals.

use std::time::Duration;

use api::etcdserverpb::RequestHeader;
use api::raft_request::{self, Command};
use apply::{Rejection, Reply};
use auth::{Auth, Caller};
use raft::{EntryKind, Proposal, Term};

use crate::error::Error;

/// The most shards that a member can have. A request ID has 8 bits for its shard, and the value 255 marks a
/// request for which no shard waits.
pub const MAX_SHARDS: usize = 255;

/// Identifies a proposal in the cluster. From high to low, it has the low 16 bits of the proposer's member ID
/// (etcd's IDs begin with them too), a counter of 40 bits that starts at random, and 8 bits for the shard
/// that waits for the result. The random start keeps an entry that an earlier process left in the log from
/// being mistaken for a new request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// The mask of the 40-bit counter within a *count*. A count is a request ID without its shard: the member's
/// 16 bits, followed by the counter.
const COUNT: u64 = (1 << 40) - 1;

impl RequestId {
    /// The ID with this count, for a request of this shard.
    pub fn new(count: u64, shard: usize) -> Self {
        assert!(shard < MAX_SHARDS, "shard {shard} does not fit in a request ID");
        Self(count << 8 | shard as u64)
    }

    /// A shard's first count, made from a random number.
    ///
    /// `--max-request-bytes` limits the size of a request including its ID, so an encoded ID must be as long
    /// as etcd's. As a varint, it has ten bytes if the highest of the member's 16 bits is set, else nine.
    pub fn first(random: u64, member: u64) -> u64 {
        // The counter's top bit is set, so that the ID is long even if the member's 16 bits are all zero.
        (member & 0xffff) << 40 | 1 << 39 | random >> 25
    }

    /// The next count. The counter wraps around at 2⁴⁰, and the member's bits stay.
    pub fn next(count: u64) -> u64 {
        count & !COUNT | (count + 1) & COUNT
    }

    /// How many requests a shard makes from `earlier` up to this one.
    pub(crate) fn since(self, earlier: RequestId) -> u64 {
        (self.0 >> 8).wrapping_sub(earlier.0 >> 8) & COUNT
    }

    /// The shard that proposed the request.
    pub fn shard(self) -> usize {
        (self.0 & 0xff) as usize
    }

    /// True if this member may have proposed the request. Another member may have the same 16 bits, but then
    /// no client waits here for that ID.
    pub fn may_be_of(self, member: u64) -> bool {
        self.0 >> 48 == member & 0xffff
    }
}

/// The result of a proposal.
#[derive(Debug)]
pub enum ProposalResult {
    /// The proposal was applied, with the same outcome on every member. The second field has the timing, if
    /// this process has applied the entry itself.
    Applied(Result<Reply, Rejection>, Option<Applying>),
    /// The proposal is in no log, or its outcome is unknown to this member.
    Failed(Error),
    /// No leader accepted the proposal. It is in no log, and may be proposed again.
    Postponed,
}

/// When an entry was applied here.
#[derive(Clone, Copy, Debug)]
pub struct Applying {
    /// When applying began, as the time since the process started.
    pub began: Duration,
    /// How long applying lasted.
    pub took: Duration,
}

/// Encodes a request of the member itself, for which no client waits. `only_in` binds it to a term, and
/// `caller` is the user whose permissions apply.
pub fn internal_proposal(command: &impl Command, only_in: Option<Term>, caller: Caller) -> Proposal {
    let header = RequestHeader { id: 0, username: caller.user, auth_revision: caller.revision };
    let data = raft_request::encode_as(&header, command);
    // Planted: revoke-in-any-term.
    let only_in = only_in.filter(|_| !planted::is("revoke-in-any-term"));
    Proposal { id: u64::MAX, kind: EntryKind::Normal, data, only_in }
}

/// The user of the member's own requests: root if authentication is enabled.
pub fn internal_caller(auth: &Auth) -> Caller {
    if auth.is_enabled() {
        Caller { user: auth::ROOT_USER.to_owned(), revision: auth.revision() }
    } else {
        Caller::default()
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_types)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn request_ids_have_the_size_of_etcds() {
        for random in [0, 1, u64::MAX / 3, u64::MAX] {
            let name = |member| RequestId::new(RequestId::first(random, member), 0).0;
            assert_eq!(name(0xb71f_7532_0dc0_6a6c).leading_zeros(), 1, "nine bytes of seven bits");
            assert_eq!(name(0xb71f_7532_0dc0_8a6c).leading_zeros(), 0, "ten of them");
        }
    }

    #[test]
    fn request_ids_are_unique_across_shards() {
        let counts = [0, 1, 2, COUNT - 1, COUNT, COUNT + 1, u64::MAX >> 8];
        let shards = [0, 1, 7, MAX_SHARDS - 1];
        let mut names = HashSet::new();
        for count in counts {
            for shard in shards {
                let id = RequestId::new(count, shard);
                assert_eq!(id.shard(), shard);
                assert!(names.insert(id), "{id:?} names two requests");
            }
        }
        // `u64::MAX` is the ID of the member's own proposals, for which no shard waits.
        assert!(!names.contains(&RequestId(u64::MAX)));
        assert_eq!(RequestId(u64::MAX).shard(), MAX_SHARDS);
    }

    #[test]
    fn request_ids_differ_between_members() {
        let own = 0xb71f_7532_0dc0_6a6c;
        let other = 0xb71f_7532_0dc0_6a6d;
        let mut count = RequestId::first(u64::MAX, own);
        for _ in 0..3 {
            let id = RequestId::new(count, 5);
            assert!(id.may_be_of(own) && !id.may_be_of(other));
            count = RequestId::next(count);
        }
    }

    #[test]
    fn request_ids_wrap_within_their_shard_and_member() {
        let last = RequestId::first(0, 7) | COUNT;
        let next = RequestId::new(RequestId::next(last), 5);
        assert_eq!((next.shard(), next.may_be_of(7)), (5, true));
    }
}
