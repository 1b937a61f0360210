//! The format `json`, as Go's `encoding/json` writes etcd's messages: fields in the order of their
//! declaration, without empty ones, enums as numbers, and bytes in base64. `protojson` writes the messages,
//! and this file the types that only etcd's client has.

use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{DeleteRangeResponse, RangeResponse, ResponseHeader, TxnResponse};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use go_compat::json_string;
use prost::Message;
use protojson::{Kind, Object, Style};

use super::printable::Printable;
use super::{Pieces, Printer};
use crate::base::client::watch::Notice;

/// Why converting a message to JSON cannot fail; the text for `expect`.
const ENCODED: &str = "the message was encoded here, and has this type";

/// Prints a response, with a newline. With `hex`, the responses of the `member` commands show member and
/// cluster IDs in hexadecimal.
pub(super) fn show(response: &Printable<'_>, hex: bool, out: &mut Printer) {
    print(response, hex, out);
    out.end_line();
}

fn print(response: &Printable<'_>, hex: bool, out: &mut Printer) {
    let text = match response {
        Printable::Get(response) => return range(response, out),
        Printable::Put(response) => message("etcdserverpb.PutResponse", *response),
        Printable::Del(response) => return deletion(response, out),
        Printable::Txn(response) => return txn(response, out),
        Printable::Watch(notice) => return watch(notice, out),
        Printable::Grant(response) => {
            let id = response.id;
            let ttl = response.ttl;
            let error = json_string(&response.error);
            with_header(&response.header, &format!("\"ID\":{id},\"TTL\":{ttl},\"Error\":{error}"))
        }
        Printable::Revoke(_, response) => message("etcdserverpb.LeaseRevokeResponse", *response),
        Printable::KeepAlive(response) => {
            with_header(&response.header, &format!("\"ID\":{},\"TTL\":{}", response.id, response.ttl))
        }
        Printable::TimeToLive(response, _) => {
            let keys: Vec<String> =
                response.keys.iter().map(|key| format!("\"{}\"", STANDARD.encode(key))).collect();
            let keys = if keys.is_empty() { "null".to_owned() } else { format!("[{}]", keys.join(",")) };
            let id = response.id;
            let ttl = response.ttl;
            let granted = response.granted_ttl;
            let fields = format!("\"id\":{id},\"ttl\":{ttl},\"granted-ttl\":{granted},\"keys\":{keys}");
            with_header(&response.header, &fields)
        }
        Printable::Leases(response) => {
            let leases: Vec<String> =
                response.leases.iter().map(|lease| format!("{{\"id\":{}}}", lease.id)).collect();
            with_header(&response.header, &format!("\"leases\":[{}]", leases.join(",")))
        }
        Printable::MemberAdd(response) => message_with_ids("etcdserverpb.MemberAddResponse", *response, hex),
        Printable::MemberRemove(_, response) => {
            message_with_ids("etcdserverpb.MemberRemoveResponse", *response, hex)
        }
        Printable::MemberUpdate(_, response) => {
            message_with_ids("etcdserverpb.MemberUpdateResponse", *response, hex)
        }
        Printable::MemberPromote(_, response) => {
            message_with_ids("etcdserverpb.MemberPromoteResponse", *response, hex)
        }
        Printable::MemberList(response) => {
            message_with_ids("etcdserverpb.MemberListResponse", *response, hex)
        }
        Printable::Health(all) => list(all.iter().map(|one| {
            let error = match one.error.as_str() {
                "" => String::new(),
                error => format!(",\"error\":{}", json_string(error)),
            };
            let endpoint = json_string(&one.endpoint);
            let took = json_string(&one.took);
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
        Printable::MoveLeader(_, _, response) => message("etcdserverpb.MoveLeaderResponse", *response),
        Printable::Downgrade(_, response) => message("etcdserverpb.DowngradeResponse", *response),
        Printable::Alarm(response) => message("etcdserverpb.AlarmResponse", *response),
        Printable::RoleAdd(_, response) => message("etcdserverpb.AuthRoleAddResponse", *response),
        Printable::RoleGet(_, response) => message("etcdserverpb.AuthRoleGetResponse", *response),
        Printable::RoleDelete(_, response) => message("etcdserverpb.AuthRoleDeleteResponse", *response),
        Printable::RoleList(response) => message("etcdserverpb.AuthRoleListResponse", *response),
        Printable::RoleGrant(_, response) => {
            message("etcdserverpb.AuthRoleGrantPermissionResponse", *response)
        }
        Printable::RoleRevoke(_, _, _, response) => {
            message("etcdserverpb.AuthRoleRevokePermissionResponse", *response)
        }
        Printable::UserAdd(_, response) => message("etcdserverpb.AuthUserAddResponse", *response),
        Printable::UserGet(_, response) => message("etcdserverpb.AuthUserGetResponse", *response),
        Printable::UserList(response) => message("etcdserverpb.AuthUserListResponse", *response),
        Printable::UserPassword(response) => {
            message("etcdserverpb.AuthUserChangePasswordResponse", *response)
        }
        Printable::UserGrant(_, _, response) => message("etcdserverpb.AuthUserGrantRoleResponse", *response),
        Printable::UserRevoke(_, _, response) => {
            message("etcdserverpb.AuthUserRevokeRoleResponse", *response)
        }
        Printable::UserDelete(_, response) => message("etcdserverpb.AuthUserDeleteResponse", *response),
        Printable::AuthStatus(response) => message("etcdserverpb.AuthStatusResponse", *response),
    };
    out.text(&text);
}

/// Formats a JSON array. Go writes an empty list as `null`.
fn list(rows: impl Iterator<Item = String>) -> String {
    let rows: Vec<String> = rows.collect();
    if rows.is_empty() { "null".to_owned() } else { format!("[{}]", rows.join(",")) }
}

fn header(header: &ResponseHeader) -> String {
    message("etcdserverpb.ResponseHeader", header)
}

/// Formats a JSON object that has the fields of the header, followed by the already formatted `fields`.
fn with_header(header: &Option<ResponseHeader>, fields: &str) -> String {
    let header = self::header(&header.unwrap_or_default());
    match header.trim_start_matches('{').trim_end_matches('}') {
        "" => format!("{{{fields}}}"),
        header => format!("{{{header},{fields}}}"),
    }
}

fn range(response: &RangeResponse, out: &mut Printer) {
    in_pieces("etcdserverpb.RangeResponse", Pieces::of_range(response), out);
}

fn deletion(response: &DeleteRangeResponse, out: &mut Printer) {
    in_pieces("etcdserverpb.DeleteRangeResponse", Pieces::of_deletion(response), out);
}

/// Prints a message of the protobuf type `name` one key at a time, so that its JSON is never in memory as a
/// whole.
fn in_pieces(name: &str, pieces: Pieces<'_>, out: &mut Printer) {
    let mut object = Object::begin(Kind::named(name), Style::Go, &mut out.buffer);
    pieces.for_each(|piece| {
        object.write_fields(piece, &mut out.buffer).expect(ENCODED);
        // `end_record` prints no separator. It only writes the buffer out if the buffer is full.
        out.end_record();
    });
    object.end(&mut out.buffer);
}

/// Prints one response of a watch, which the client calls a [`Notice`].
fn watch(notice: &Notice, out: &mut Printer) {
    Json::of("etcdserverpb.ResponseHeader").write(&notice.header, &mut out.text("{\"Header\":").buffer);
    out.text(",\"Events\":");
    let mut json = Json::of("mvccpb.Event");
    for (at, event) in notice.events.iter().enumerate() {
        json.write(event, &mut out.text(if at == 0 { "[" } else { "," }).buffer);
        out.end_record();
    }
    out.text(if notice.events.is_empty() { "null" } else { "]" });
    out.text(",\"CompactRevision\":").number(notice.compact_revision);
    let reason = json_string(&notice.cancel_reason);
    write!(out, ",\"Canceled\":{},\"Created\":false,\"CancelReason\":{reason}}}", notice.canceled);
}

fn txn(response: &TxnResponse, out: &mut Printer) {
    let mut fields = Vec::new();
    fields.extend(response.header.as_ref().map(|header| format!("\"header\":{}", self::header(header))));
    fields.extend(response.succeeded.then(|| "\"succeeded\":true".to_owned()));
    fields.extend((!response.responses.is_empty()).then(|| "\"responses\":[".to_owned()));
    out.text("{").text(&fields.join(","));
    for (at, response) in response.responses.iter().enumerate() {
        out.text(if at == 0 { "" } else { "," }).text("{\"Response\":{");
        match &response.response {
            Some(Response::ResponseRange(response)) => range(response, out.text("\"response_range\":")),
            Some(Response::ResponsePut(response)) => {
                Json::of("etcdserverpb.PutResponse")
                    .write(response, &mut out.text("\"response_put\":").buffer);
            }
            Some(Response::ResponseDeleteRange(response)) => {
                deletion(response, out.text("\"response_delete_range\":"))
            }
            Some(Response::ResponseTxn(response)) => txn(response, out.text("\"response_txn\":")),
            None => {}
        }
        out.text("}}").end_record();
    }
    out.text(if response.responses.is_empty() { "}" } else { "]}" });
}

/// Formats a message whose type has the full protobuf name `name`. With `hex`, member and cluster IDs are
/// hexadecimal strings.
fn message_with_ids<M: Message>(name: &str, response: &M, hex: bool) -> String {
    let style = if hex { Style::GoWithHexIds } else { Style::Go };
    let mut text = Vec::new();
    Json { style, ..Json::of(name) }.write(response, &mut text);
    String::from_utf8(text).expect("JSON is UTF-8")
}

/// Formats a message whose type has the full protobuf name `name`.
pub(crate) fn message<M: Message>(name: &str, message: &M) -> String {
    message_with_ids(name, message, false)
}

/// Writes messages of one type.
pub(crate) struct Json {
    kind: Kind,
    style: Style,
    /// A reused buffer for the protobuf encoding, from which `protojson` converts.
    encoded: Vec<u8>,
}

impl Json {
    /// Creates a writer for the message type with the full protobuf name `name`.
    pub(crate) fn of(name: &str) -> Json {
        Json { kind: Kind::named(name), style: Style::Go, encoded: Vec::with_capacity(256) }
    }

    pub(crate) fn write(&mut self, message: &impl Message, out: &mut Vec<u8>) {
        self.encoded.clear();
        message.encode_raw(&mut self.encoded);
        protojson::write(self.kind, self.style, &self.encoded, out).expect(ENCODED);
    }
}
