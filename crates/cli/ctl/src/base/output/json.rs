//! The format `json`, as Go's `encoding/json` writes etcd's messages: fields in the order of their declaration,
//! without empty ones, enums as numbers, and bytes in base64. `prost-reflect` has the messages; its own JSON is protobuf's, where
//! long numbers are strings and enums are names.

use std::sync::OnceLock;

use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{ResponseHeader, TxnResponse};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use go::json_string;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, ReflectMessage as _, Value};

use super::answer::Printable;

/// Formats a response, with a newline.
pub(super) fn show(answer: &Printable<'_>, hex: bool) -> String {
    let text = match answer {
        Printable::Get(answer) => message("etcdserverpb.RangeResponse", *answer),
        Printable::Put(answer) => message("etcdserverpb.PutResponse", *answer),
        Printable::Del(answer) => message("etcdserverpb.DeleteRangeResponse", *answer),
        Printable::Txn(answer) => txn(answer),
        Printable::Watch(notice) => {
            let events: Vec<String> =
                notice.events.iter().map(|event| message("mvccpb.Event", event)).collect();
            let events =
                if events.is_empty() { "null".to_owned() } else { format!("[{}]", events.join(",")) };
            format!(
                "{{\"Header\":{},\"Events\":{events},\"CompactRevision\":{},\"Canceled\":{},\"Created\":false,\
                 \"CancelReason\":{}}}",
                header(&notice.header),
                notice.compact_revision,
                notice.canceled,
                json_string(&notice.cancel_reason)
            )
        }
        Printable::Grant(answer) => {
            let (id, ttl, error) = (answer.id, answer.ttl, json_string(&answer.error));
            with_header(&answer.header, &format!("\"ID\":{id},\"TTL\":{ttl},\"Error\":{error}"))
        }
        Printable::Revoke(_, answer) => message("etcdserverpb.LeaseRevokeResponse", *answer),
        Printable::KeepAlive(answer) => {
            with_header(&answer.header, &format!("\"ID\":{},\"TTL\":{}", answer.id, answer.ttl))
        }
        Printable::TimeToLive(answer, _) => {
            let keys: Vec<String> =
                answer.keys.iter().map(|key| format!("\"{}\"", STANDARD.encode(key))).collect();
            let keys = if keys.is_empty() { "null".to_owned() } else { format!("[{}]", keys.join(",")) };
            let (id, ttl, granted) = (answer.id, answer.ttl, answer.granted_ttl);
            let fields = format!("\"id\":{id},\"ttl\":{ttl},\"granted-ttl\":{granted},\"keys\":{keys}");
            with_header(&answer.header, &fields)
        }
        Printable::Leases(answer) => {
            let leases: Vec<String> =
                answer.leases.iter().map(|lease| format!("{{\"id\":{}}}", lease.id)).collect();
            with_header(&answer.header, &format!("\"leases\":[{}]", leases.join(",")))
        }
        Printable::MemberAdd(answer) => members("etcdserverpb.MemberAddResponse", *answer, hex),
        Printable::MemberRemove(_, answer) => members("etcdserverpb.MemberRemoveResponse", *answer, hex),
        Printable::MemberUpdate(_, answer) => members("etcdserverpb.MemberUpdateResponse", *answer, hex),
        Printable::MemberPromote(_, answer) => members("etcdserverpb.MemberPromoteResponse", *answer, hex),
        Printable::MemberList(answer) => members("etcdserverpb.MemberListResponse", *answer, hex),
        Printable::Health(all) => list(all.iter().map(|one| {
            let error = match one.error.as_str() {
                "" => String::new(),
                error => format!(",\"error\":{}", json_string(error)),
            };
            let (endpoint, took) = (json_string(&one.endpoint), json_string(&one.took));
            format!("{{\"endpoint\":{endpoint},\"health\":{},\"took\":{took}{error}}}", one.healthy)
        })),
        Printable::Status(all) => list(all.iter().map(|(endpoint, status)| {
            let status = message("etcdserverpb.StatusResponse", status);
            format!("{{\"Endpoint\":{},\"Status\":{status}}}", json_string(endpoint))
        })),
        Printable::HashKv(all) => list(all.iter().map(|(endpoint, hash)| {
            let hash = message("etcdserverpb.HashKVResponse", hash);
            format!("{{\"Endpoint\":{},\"HashKV\":{hash}}}", json_string(endpoint))
        })),
        Printable::MoveLeader(_, _, answer) => message("etcdserverpb.MoveLeaderResponse", *answer),
        Printable::Downgrade(_, answer) => message("etcdserverpb.DowngradeResponse", *answer),
        Printable::Alarm(answer) => message("etcdserverpb.AlarmResponse", *answer),
        Printable::RoleAdd(_, answer) => message("etcdserverpb.AuthRoleAddResponse", *answer),
        Printable::RoleGet(_, answer) => message("etcdserverpb.AuthRoleGetResponse", *answer),
        Printable::RoleDelete(_, answer) => message("etcdserverpb.AuthRoleDeleteResponse", *answer),
        Printable::RoleList(answer) => message("etcdserverpb.AuthRoleListResponse", *answer),
        Printable::RoleGrant(_, answer) => message("etcdserverpb.AuthRoleGrantPermissionResponse", *answer),
        Printable::RoleRevoke(_, _, _, answer) => {
            message("etcdserverpb.AuthRoleRevokePermissionResponse", *answer)
        }
        Printable::UserAdd(_, answer) => message("etcdserverpb.AuthUserAddResponse", *answer),
        Printable::UserGet(_, answer) => message("etcdserverpb.AuthUserGetResponse", *answer),
        Printable::UserList(answer) => message("etcdserverpb.AuthUserListResponse", *answer),
        Printable::UserPassword(answer) => message("etcdserverpb.AuthUserChangePasswordResponse", *answer),
        Printable::UserGrant(_, _, answer) => message("etcdserverpb.AuthUserGrantRoleResponse", *answer),
        Printable::UserRevoke(_, _, answer) => message("etcdserverpb.AuthUserRevokeRoleResponse", *answer),
        Printable::UserDelete(_, answer) => message("etcdserverpb.AuthUserDeleteResponse", *answer),
        Printable::AuthStatus(answer) => message("etcdserverpb.AuthStatusResponse", *answer),
    };
    text + "\n"
}

fn list(rows: impl Iterator<Item = String>) -> String {
    let rows: Vec<String> = rows.collect();
    if rows.is_empty() { "null".to_owned() } else { format!("[{}]", rows.join(",")) }
}

fn header(header: &ResponseHeader) -> String {
    message("etcdserverpb.ResponseHeader", header)
}

/// An object with the fields of the header and others.
fn with_header(header: &Option<ResponseHeader>, fields: &str) -> String {
    let header = self::header(&header.unwrap_or_default());
    match header.trim_start_matches('{').trim_end_matches('}') {
        "" => format!("{{{fields}}}"),
        header => format!("{{{header},{fields}}}"),
    }
}

fn txn(answer: &TxnResponse) -> String {
    let mut fields = Vec::new();
    fields.extend(answer.header.as_ref().map(|header| format!("\"header\":{}", self::header(header))));
    fields.extend(answer.succeeded.then(|| "\"succeeded\":true".to_owned()));
    let responses: Vec<String> = answer
        .responses
        .iter()
        .map(|response| {
            let response = match &response.response {
                Some(Response::ResponseRange(answer)) => {
                    format!("\"response_range\":{}", message("etcdserverpb.RangeResponse", answer))
                }
                Some(Response::ResponsePut(answer)) => {
                    format!("\"response_put\":{}", message("etcdserverpb.PutResponse", answer))
                }
                Some(Response::ResponseDeleteRange(answer)) => {
                    let answer = message("etcdserverpb.DeleteRangeResponse", answer);
                    format!("\"response_delete_range\":{answer}")
                }
                Some(Response::ResponseTxn(answer)) => format!("\"response_txn\":{}", txn(answer)),
                None => String::new(),
            };
            format!("{{\"Response\":{{{response}}}}}")
        })
        .collect();
    if !responses.is_empty() {
        fields.push(format!("\"responses\":[{}]", responses.join(",")));
    }
    format!("{{{}}}", fields.join(","))
}

/// Formats a message. With `hex`, ids are hexadecimal strings.
fn members<M: Message>(name: &str, answer: &M, hex: bool) -> String {
    dynamic(name, answer).map_or_else(String::new, |answer| object(&answer, hex))
}

/// Formats a message with this full name.
pub(crate) fn message<M: Message>(name: &str, message: &M) -> String {
    members(name, message, false)
}

/// The message with its descriptor.
fn dynamic<M: Message>(name: &str, message: &M) -> Option<DynamicMessage> {
    static POOL: OnceLock<DescriptorPool> = OnceLock::new();
    let pool = POOL.get_or_init(|| {
        DescriptorPool::decode(api::DESCRIPTORS)
            .expect("the descriptors are those that the messages are made of")
    });
    DynamicMessage::decode(pool.get_message_by_name(name)?, &message.encode_to_vec()[..]).ok()
}

/// Fields that servers send and that this version of etcdctl does not know.
const NEWER: [&str; 1] = ["leader_id"];

fn object(message: &DynamicMessage, hex: bool) -> String {
    let fields = message.descriptor();
    let is_known = |field: &FieldDescriptor| !NEWER.contains(&field.name()) && message.has_field(field);
    let fields = fields.fields().filter(is_known).map(|field| {
        let value = message.get_field(&field);
        let is_id = hex && ["cluster_id", "member_id", "ID"].contains(&field.name());
        let value = match &*value {
            Value::U64(id) if is_id => format!("\"{id:x}\""),
            value => self::value(value, hex),
        };
        format!("{}:{value}", json_string(field.name()))
    });
    format!("{{{}}}", fields.collect::<Vec<_>>().join(","))
}

fn value(value: &Value, hex: bool) -> String {
    match value {
        Value::Bool(value) => value.to_string(),
        Value::I32(value) | Value::EnumNumber(value) => value.to_string(),
        Value::I64(value) => value.to_string(),
        Value::U32(value) => value.to_string(),
        Value::U64(value) => value.to_string(),
        Value::F32(value) => value.to_string(),
        Value::F64(value) => value.to_string(),
        Value::String(value) => json_string(value),
        Value::Bytes(value) => format!("\"{}\"", STANDARD.encode(value)),
        Value::Message(value) => object(value, hex),
        Value::List(values) => {
            let values: Vec<String> = values.iter().map(|value| self::value(value, hex)).collect();
            format!("[{}]", values.join(","))
        }
        // No response has a map.
        Value::Map(_) => "{}".to_owned(),
    }
}
