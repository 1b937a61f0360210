//! The results of applying commands.

use std::fmt;

use api::authpb::Permission;
use api::etcdserverpb::{
    AlarmResponse, CompactionResponse, DeleteRangeResponse, LeaseCheckpointResponse, LeaseGrantResponse,
    LeaseRevokeResponse, PutResponse, RangeResponse, TxnResponse,
};
use api::raft_request::Op;
use prost::Message as _;

use crate::lists::LongBody;
use crate::member::Member;
use crate::rejection::Rejection;

/// The outcome of a command, the same on all members.
pub type Outcome = Result<Reply, Rejection>;

/// The response to a command that took effect.
#[derive(Clone, Debug, PartialEq)]
pub struct Reply {
    /// The revision for the response's header.
    pub revision: i64,
    /// The response without its header. As in etcd, the responses nested in a transaction's response have
    /// headers with only the revision.
    pub body: Body,
}

impl Body {
    /// The response itself, or for [`Body::Long`] its *outline*: the response without its records.
    pub fn outline(&self) -> &Body {
        match self {
            Body::Long(long) => &long.outline,
            body => body,
        }
    }

    /// The encoded size of the response in bytes; approximate for a long one.
    pub fn size(&self) -> usize {
        match self {
            Body::Range(response) => response.encoded_len(),
            Body::Put(response) => response.encoded_len(),
            Body::DeleteRange(response) => response.encoded_len(),
            Body::Txn(response) => response.encoded_len(),
            Body::Long(long) => long.outline.size() + long.bytes(),
            Body::Compaction(response) => response.encoded_len(),
            Body::LeaseGrant(response) => response.encoded_len(),
            Body::LeaseRevoke(response) => response.encoded_len(),
            Body::LeaseCheckpoint(response) => response.encoded_len(),
            Body::Alarm(response) => response.encoded_len(),
            // These bodies hold no protobuf message, so they have no encoded size.
            Body::Auth(_) | Body::Internal | Body::Members(_) | Body::Nothing | Body::TooLarge => 0,
        }
    }
}

/// The response to each kind of command.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs)]
pub enum Body {
    Range(RangeResponse),
    Put(PutResponse),
    DeleteRange(DeleteRangeResponse),
    Txn(TxnResponse),
    /// A *long* response, whose records have not been read from the store yet. It may belong to a range, a
    /// put, a deletion or a transaction.
    Long(Box<LongBody>),
    Compaction(CompactionResponse),
    LeaseGrant(LeaseGrantResponse),
    LeaseRevoke(LeaseRevokeResponse),
    LeaseCheckpoint(LeaseCheckpointResponse),
    Alarm(AlarmResponse),
    Auth(AuthReply),
    /// The response to a configuration change: all members after it.
    Members(Vec<Member>),
    /// The response to commands that only members send: cluster version, member attributes, downgrade, and
    /// Cairn's own.
    Internal,
    /// The empty entry of a new leader.
    Nothing,
    /// Stands in for a response that exceeds the size limit. The command has taken effect, but the machine
    /// reports [`Rejection::ResponseTooLarge`] as its outcome.
    TooLarge,
}

/// The response to a command about users and roles.
#[derive(Clone, PartialEq)]
#[allow(missing_docs)]
pub enum AuthReply {
    /// The login has succeeded, and its token is valid from now on.
    Authenticated {
        /// The user.
        user: String,
        /// The simple token; empty if tokens are of another kind.
        token: String,
        /// The auth revision, which signed tokens contain.
        revision: u64,
    },
    Status {
        enabled: bool,
        revision: u64,
    },
    UserRoles(Vec<String>),
    Permissions(Vec<Permission>),
    Users(Vec<String>),
    Roles(Vec<String>),
    /// The change was made, or was not necessary.
    Done,
}

impl fmt::Debug for AuthReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // Tokens must not be logged.
            AuthReply::Authenticated { user, .. } => write!(f, "Authenticated {{ user: {user:?} }}"),
            AuthReply::Status { enabled, revision } => {
                write!(f, "Status {{ enabled: {enabled}, revision: {revision} }}")
            }
            AuthReply::UserRoles(names) => write!(f, "UserRoles({names:?})"),
            AuthReply::Permissions(permissions) => write!(f, "Permissions({permissions:?})"),
            AuthReply::Users(names) => write!(f, "Users({names:?})"),
            AuthReply::Roles(names) => write!(f, "Roles({names:?})"),
            AuthReply::Done => f.write_str("Done"),
        }
    }
}

/// The result of applying one entry.
#[derive(Debug)]
pub struct Applied {
    /// The id by which the proposer finds the waiting request; zero if none waits.
    pub id: u64,
    /// The kind of the command.
    pub op: Op,
    /// The outcome for the client.
    pub outcome: Outcome,
    /// The new revision and its events, if the entry wrote keys.
    pub events: Option<(i64, mvcc::Events)>,
    /// For a configuration entry, the change for raft. A rejected change is replaced by one of node zero,
    /// which has no effect, so that raft accepts the next one.
    pub conf_change: Option<raft::ConfChange>,
    /// The write took effect although it exceeds this member's quota, and there is no NOSPACE alarm yet. The
    /// member must raise one through the log before it responds. The outcome is [`Rejection::NoSpace`].
    pub raise_no_space: bool,
}

impl Applied {
    /// The result of an entry that wrote no keys and has no further effect.
    pub(crate) fn of(id: u64, outcome: Outcome) -> Self {
        Applied { id, op: Op::Unknown, outcome, events: None, conf_change: None, raise_no_space: false }
    }
}
