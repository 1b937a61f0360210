//! Encodes and decodes requests in raft's log.
//!
//! An entry's payload is an `InternalRaftRequest`: a header with the request's id, and one field with the
//! command. The message has a field for every command and occupies two kilobytes, so requests are encoded
//! without building it.

use std::sync::Arc;

use bytes::Buf;
use prost::encoding::{self, DecodeContext, WireType, message};
use prost::{DecodeError, Message};

use crate::cairnpb::state_change::TenancyChange;
use crate::cairnpb::{ChangeFence, StateChange};
use crate::etcdserverpb::compare::CompareTarget;
use crate::etcdserverpb::{
    AlarmRequest, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
    AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest, AuthRoleRevokePermissionRequest,
    AuthStatusRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
    AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
    CompactionRequest, DeleteRangeRequest, InternalAuthenticateRequest, InternalRaftRequest,
    LeaseCheckpointRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, Request, RequestHeader,
    TxnRequest,
};
use crate::lenient::{self, Root};
use crate::limits::TXN_DEPTH_IN_LOG;
use crate::membershippb::{ClusterMemberAttrSetRequest, ClusterVersionSetRequest, DowngradeInfoSetRequest};
use crate::txn_request;

/// The field number of `InternalRaftRequest.header`.
const HEADER: u32 = 100;

/// A message that is a field of `InternalRaftRequest`.
pub trait Command: Message {
    /// The field's number.
    const FIELD: u32;
    /// The command's kind, for metrics.
    const OP: Op;
}

macro_rules! commands {
    ($($op:ident: $message:ident = $field:literal;)+) => {
        /// The kind of a request, with its name in etcd's metrics.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs)]
        pub enum Op {
            $($op,)+
            // Cairn decodes these two kinds in the log, but never proposes them.
            Range,
            DowngradeVersionTest,
            /// All other entries: the empty entry of a new leader, configuration changes, and the entries of
            /// etcd before 3.5.
            Unknown,
        }

        impl Op {
            /// All kinds, in the order of their values.
            pub const ALL: &'static [Op] = &[$(Op::$op,)+ Op::Range, Op::DowngradeVersionTest, Op::Unknown];

            /// The name in etcd's metrics.
            pub fn name(self) -> &'static str {
                match self {
                    $(Op::$op => stringify!($op),)+
                    Op::Range => "Range",
                    Op::DowngradeVersionTest => "DowngradeVersionTest",
                    Op::Unknown => "unknown",
                }
            }
        }

        $(impl Command for $message {
            const FIELD: u32 = $field;
            const OP: Op = Op::$op;
        })+
    };
}

commands! {
    Put: PutRequest = 4;
    DeleteRange: DeleteRangeRequest = 5;
    Txn: TxnRequest = 6;
    Compaction: CompactionRequest = 7;
    LeaseGrant: LeaseGrantRequest = 8;
    LeaseRevoke: LeaseRevokeRequest = 9;
    Alarm: AlarmRequest = 10;
    LeaseCheckpoint: LeaseCheckpointRequest = 11;
    AuthEnable: AuthEnableRequest = 1000;
    AuthDisable: AuthDisableRequest = 1011;
    Authenticate: InternalAuthenticateRequest = 1012;
    AuthStatus: AuthStatusRequest = 1013;
    AuthUserAdd: AuthUserAddRequest = 1100;
    AuthUserDelete: AuthUserDeleteRequest = 1101;
    AuthUserGet: AuthUserGetRequest = 1102;
    AuthUserChangePassword: AuthUserChangePasswordRequest = 1103;
    AuthUserGrantRole: AuthUserGrantRoleRequest = 1104;
    AuthUserRevokeRole: AuthUserRevokeRoleRequest = 1105;
    AuthUserList: AuthUserListRequest = 1106;
    AuthRoleList: AuthRoleListRequest = 1107;
    AuthRoleAdd: AuthRoleAddRequest = 1200;
    AuthRoleDelete: AuthRoleDeleteRequest = 1201;
    AuthRoleGet: AuthRoleGetRequest = 1202;
    AuthRoleGrantPermission: AuthRoleGrantPermissionRequest = 1203;
    AuthRoleRevokePermission: AuthRoleRevokePermissionRequest = 1204;
    ClusterVersionSet: ClusterVersionSetRequest = 1300;
    ClusterMemberAttrSet: ClusterMemberAttrSetRequest = 1301;
    DowngradeInfoSet: DowngradeInfoSetRequest = 1302;
}

/// A `StateChange` changes replicated state that only Cairn has, such as tenants. It is encoded in the field
/// of etcd's lease checkpoints, so that an etcd member decodes it as an empty checkpoint.
impl Command for StateChange {
    const FIELD: u32 = LeaseCheckpointRequest::FIELD;
    // Metrics count state changes as compactions, because nearly all of them carry a client's compaction.
    const OP: Op = Op::Compaction;
}

/// A `ChangeFence` makes the cluster refuse writes, or accept them again, when a replica is promoted to
/// replace it.
impl Command for ChangeFence {
    const FIELD: u32 = 2000;
    const OP: Op = Op::Unknown;
}

impl StateChange {
    /// The command that sets the cluster's incarnation to `incarnation`, provided that it is still
    /// `replaces`. An incarnation is a number that distinguishes a cluster from its copies and successors
    /// with the same cluster ID.
    pub fn new_incarnation(incarnation: u64, replaces: u64) -> StateChange {
        StateChange { incarnation, replaces, ..StateChange::default() }
    }
}

impl From<TenancyChange> for StateChange {
    fn from(change: TenancyChange) -> Self {
        StateChange { tenancy_change: Some(change), ..StateChange::default() }
    }
}

/// The encoding of the `InternalRaftRequest` with this id and command, without a user.
pub fn encode<C: Command>(id: u64, command: &C) -> Vec<u8> {
    encode_as(&RequestHeader { id, ..RequestHeader::default() }, command).to_vec()
}

/// The encoding of the `InternalRaftRequest` with this header and command.
pub fn encode_as<C: Command>(header: &RequestHeader, command: &C) -> Arc<[u8]> {
    let mut data = zeros(message::encoded_len(HEADER, header) + message::encoded_len(C::FIELD, command));
    let mut rest = Arc::get_mut(&mut data).expect("a new allocation is not shared");
    // Fields are encoded in the order of their numbers.
    if C::FIELD < HEADER {
        message::encode(C::FIELD, command, &mut rest);
        message::encode(HEADER, header, &mut rest);
    } else {
        message::encode(HEADER, header, &mut rest);
        message::encode(C::FIELD, command, &mut rest);
    }
    assert!(rest.is_empty(), "a request has the length that was computed for it");
    data
}

/// Allocates the zeroed buffer of a log entry. Converting a `Vec` instead would allocate again, and copy the
/// request.
fn zeros(length: usize) -> Arc<[u8]> {
    std::iter::repeat_n(0, length).collect()
}

/// Decodes a request in the log. Its transactions may be nested deeper than those of clients, since etcd's
/// members have other limits. Decoding such a transaction needs a stack of
/// [`crate::limits::TXN_STACK_BYTES`].
///
/// # Errors
/// The bytes are not an `InternalRaftRequest`, even for the more lenient decoder of etcd 3.5.
pub fn decode(data: impl Buf + Clone + AsRef<[u8]>) -> Result<InternalRaftRequest, DecodeError> {
    // If prost refuses the entry, it is rewritten without unknown fields and with invalid UTF-8 escaped, and
    // decoded again.
    decode_strictly(data.clone()).or_else(|error| {
        decode_strictly(&lenient::rewrite(data.as_ref(), Root::InternalRaftRequest).ok_or(error)?[..])
    })
}

/// Decodes an entry that is a request of the v2 API without an `InternalRaftRequest` around it.
pub fn decode_v2(data: &[u8]) -> Option<Request> {
    Request::decode(&lenient::rewrite(data, Root::V2Request)?[..]).ok()
}

/// Decodes with prost, except that a transaction may be nested up to [`TXN_DEPTH_IN_LOG`] levels, beyond
/// prost's own limit.
fn decode_strictly(mut data: impl Buf) -> Result<InternalRaftRequest, DecodeError> {
    let mut request = InternalRaftRequest::default();
    while data.has_remaining() {
        let (field, wire) = encoding::decode_key(&mut data)?;
        if field == TxnRequest::FIELD {
            let txn = request.txn.get_or_insert_default();
            txn_request::merge(txn, wire, &mut data, TXN_DEPTH_IN_LOG)?;
        } else {
            request.merge_field(field, wire, &mut data, DecodeContext::default())?;
        }
    }
    Ok(request)
}

/// Whether an encoded request is a write whose cost does not depend on the stored data. Two shapes qualify.
/// One is a put with only a key, a value and a lease. The other is Kubernetes' update: a transaction that
/// compares the `mod_revision` of one key, has such a put as its success branch, and has at most a get of one
/// key as its failure branch. Returns false if the fields are not in the order of their numbers.
pub fn is_simple_write(data: &[u8]) -> bool {
    // The patterns are protobuf field numbers: 1 to 3 of a put are its key, value and lease, and 1 of a get
    // is its key.
    let is_put = |put| fields(put).all(|field| matches!(field, Some((1..=3, _))));
    let is_get = |get| fields(get).all(|field| matches!(field, Some((1, _))));
    match fields(data).next().flatten() {
        Some((PutRequest::FIELD, put)) => is_put(put),
        // At most one comparison, and one operation in each branch: the n-th field must have the number n. In
        // a comparison, 2 is the target, 3 the key, and 6 the `mod_revision`. In an operation, 1 is a get and
        // 2 a put.
        Some((TxnRequest::FIELD, txn)) => (1..).zip(fields(txn)).all(|part| match part {
            (1, Some((1, compare))) => fields(compare).all(|field| match field {
                Some((2, target)) => target == [CompareTarget::Mod as u8],
                other => matches!(other, Some((3 | 6, _))),
            }),
            (2, Some((2, success))) => fields(success).all(|op| matches!(op, Some((2, put)) if is_put(put))),
            (3, Some((3, failure))) => fields(failure).all(|op| matches!(op, Some((1, get)) if is_get(get))),
            _ => false,
        }),
        _ => false,
    }
}

/// Iterates over the numbers and contents of a message's fields. Yields `None` for a malformed field or
/// a wire type other than varint and length-delimited, and the caller must stop there.
fn fields(mut message: &[u8]) -> impl Iterator<Item = Option<(u32, &[u8])>> {
    fn next<'a>(message: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
        let (field, wire) = encoding::decode_key(message).ok()?;
        let from_varint = *message;
        let number = encoding::decode_varint(message).ok()?;
        match wire {
            WireType::Varint => Some((field, &from_varint[..from_varint.len() - message.len()])),
            WireType::LengthDelimited => Some((field, message.split_off(..usize::try_from(number).ok()?)?)),
            _ => None,
        }
    }
    std::iter::from_fn(move || (!message.is_empty()).then(|| next(&mut message)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn same(id: u64, command: &impl Command, request: InternalRaftRequest) {
        let request =
            InternalRaftRequest { header: Some(RequestHeader { id, ..RequestHeader::default() }), ..request };
        assert_eq!(InternalRaftRequest::decode(encode(id, command).as_slice()).unwrap(), request);
    }

    /// One wrong number and a command would be applied as another.
    #[test]
    fn every_command_is_written_into_its_own_field() {
        let none = InternalRaftRequest::default;
        let put = PutRequest { key: "k".into(), lease: 7, ..PutRequest::default() };
        same(1, &put, InternalRaftRequest { put: Some(put.clone()), ..none() });
        let delete = DeleteRangeRequest { key: "k".into(), ..DeleteRangeRequest::default() };
        same(2, &delete, InternalRaftRequest { delete_range: Some(delete.clone()), ..none() });
        let txn = TxnRequest::default();
        same(3, &txn, InternalRaftRequest { txn: Some(txn.clone()), ..none() });
        let compaction = CompactionRequest { revision: 9, physical: true };
        same(4, &compaction, InternalRaftRequest { compaction: Some(compaction), ..none() });
        let grant = LeaseGrantRequest { ttl: 5, id: 6 };
        same(5, &grant, InternalRaftRequest { lease_grant: Some(grant), ..none() });
        let revoke = LeaseRevokeRequest { id: 6 };
        same(6, &revoke, InternalRaftRequest { lease_revoke: Some(revoke), ..none() });
        let alarm = AlarmRequest { action: 1, member_id: 2, alarm: 1 };
        same(7, &alarm, InternalRaftRequest { alarm: Some(alarm), ..none() });
        let checkpoint = LeaseCheckpointRequest::default();
        same(8, &checkpoint, InternalRaftRequest { lease_checkpoint: Some(checkpoint.clone()), ..none() });
        let version = ClusterVersionSetRequest { ver: "3.7.0".into() };
        same(9, &version, InternalRaftRequest { cluster_version_set: Some(version.clone()), ..none() });
        let downgrade = DowngradeInfoSetRequest { enabled: true, ver: "3.6.0".into() };
        same(10, &downgrade, InternalRaftRequest { downgrade_info_set: Some(downgrade.clone()), ..none() });
        let attributes = ClusterMemberAttrSetRequest { member_id: 1, member_attributes: None };
        same(
            u64::MAX,
            &attributes,
            InternalRaftRequest { cluster_member_attr_set: Some(attributes.clone()), ..none() },
        );
        macro_rules! every {
            ($($message:ident as $field:ident,)+) => {
                $(same(
                    10,
                    &$message::default(),
                    InternalRaftRequest { $field: Some($message::default()), ..none() },
                );)+
            };
        }
        every! {
            AuthEnableRequest as auth_enable,
            AuthDisableRequest as auth_disable,
            InternalAuthenticateRequest as authenticate,
            AuthStatusRequest as auth_status,
            AuthUserAddRequest as auth_user_add,
            AuthUserDeleteRequest as auth_user_delete,
            AuthUserGetRequest as auth_user_get,
            AuthUserChangePasswordRequest as auth_user_change_password,
            AuthUserGrantRoleRequest as auth_user_grant_role,
            AuthUserRevokeRoleRequest as auth_user_revoke_role,
            AuthUserListRequest as auth_user_list,
            AuthRoleListRequest as auth_role_list,
            AuthRoleAddRequest as auth_role_add,
            AuthRoleDeleteRequest as auth_role_delete,
            AuthRoleGetRequest as auth_role_get,
            AuthRoleGrantPermissionRequest as auth_role_grant_permission,
            AuthRoleRevokePermissionRequest as auth_role_revoke_permission,
        }
    }

    #[test]
    fn a_put_is_recognised_without_decoding_it() {
        let header = RequestHeader { id: 7, username: "ann".into(), auth_revision: 3 };
        let put = PutRequest { key: "k".into(), value: "v".into(), lease: 5, ..PutRequest::default() };
        assert!(is_simple_write(&encode_as(&header, &put)));
        assert!(!is_simple_write(&encode_as(&header, &PutRequest { prev_kv: true, ..put.clone() })));
        assert!(!is_simple_write(&encode_as(&header, &PutRequest { ignore_value: true, ..put })));
        assert!(!is_simple_write(&encode_as(&header, &AuthEnableRequest::default())));
        assert!(!is_simple_write(&[]) && !is_simple_write(&[0x22]) && !is_simple_write(&[0x22, 2, 0x0a]));
    }

    #[test]
    fn an_update_is_simple_unless_its_work_depends_on_the_store() {
        use crate::etcdserverpb::{
            Compare, RangeRequest, RequestOp, compare::TargetUnion, request_op::Request,
        };
        fn branch(request: Request) -> Vec<RequestOp> {
            vec![RequestOp { request: Some(request) }]
        }
        let is_simple = |change: fn(&mut TxnRequest)| {
            let target = CompareTarget::Mod.into();
            let target_union = Some(TargetUnion::ModRevision(300));
            let mut txn = TxnRequest {
                compare: vec![Compare { key: "k".into(), target, target_union, ..Compare::default() }],
                success: branch(Request::RequestPut(PutRequest { key: "k".into(), ..Default::default() })),
                failure: branch(Request::RequestRange(RangeRequest {
                    key: "k".into(),
                    ..Default::default()
                })),
            };
            change(&mut txn);
            is_simple_write(&encode(7, &txn))
        };
        assert!(is_simple(|_| {}) && is_simple(|txn| txn.failure.clear()));
        assert!(!is_simple(|txn| txn.compare[0].range_end = "z".into()));
        assert!(!is_simple(|txn| txn.compare[0].target = CompareTarget::Value.into()));
        assert!(!is_simple(|txn| txn.success.extend_from_within(..)));
        assert!(!is_simple(|txn| txn.success = branch(Request::RequestTxn(TxnRequest::default()))));
        assert!(!is_simple(|txn| {
            txn.failure =
                branch(Request::RequestRange(RangeRequest { range_end: "z".into(), ..Default::default() }));
        }));
    }

    #[test]
    fn the_user_is_in_the_header() {
        let header = RequestHeader { id: 1, username: "ann".into(), auth_revision: 7 };
        let put = PutRequest { key: "k".into(), ..PutRequest::default() };
        let decoded = InternalRaftRequest::decode(&encode_as(&header, &put)[..]).unwrap();
        assert_eq!((decoded.header, decoded.put), (Some(header), Some(put)));
    }
}
