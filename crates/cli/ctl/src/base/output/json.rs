//! The format `json`, as Go's `encoding/json` writes etcd's messages: fields in the order of their declaration,
//! without empty ones, enums as numbers, and bytes in base64. `protojson` writes the messages, and this file the types that only
//! etcd's client has.

use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{DeleteRangeResponse, RangeResponse, ResponseHeader, TxnResponse};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use go_compat::json_string;
use prost::Message;
use protojson::{Kind, Object, Style};

use super::answer::Printable;
use super::{Pieces, Printer};
use crate::base::client::watch::Notice;

const ENCODED: &str = "the message was encoded here, and has this type";

/// Prints a response, with a newline.
pub(super) fn show(answer: &Printable<'_>, hex: bool, out: &mut Printer) {
    print(answer, hex, out);
    out.end_line();
}

fn print(answer: &Printable<'_>, hex: bool, out: &mut Printer) {
    let text = match answer {
        Printable::Get(answer) => return range(answer, out),
        Printable::Put(answer) => message("etcdserverpb.PutResponse", *answer),
        Printable::Del(answer) => return deletion(answer, out),
        Printable::Txn(answer) => return txn(answer, out),
        Printable::Watch(notice) => return watch(notice, out),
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
    out.text(&text);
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

fn range(answer: &RangeResponse, out: &mut Printer) {
    in_pieces("etcdserverpb.RangeResponse", Pieces::of_range(answer), out);
}

fn deletion(answer: &DeleteRangeResponse, out: &mut Printer) {
    in_pieces("etcdserverpb.DeleteRangeResponse", Pieces::of_deletion(answer), out);
}

fn in_pieces(name: &str, pieces: Pieces<'_>, out: &mut Printer) {
    let mut object = Object::begin(Kind::named(name), Style::Go, &mut out.buffer);
    pieces.for_each(|piece| {
        object.write_fields(piece, &mut out.buffer).expect(ENCODED);
        out.end_record();
    });
    object.end(&mut out.buffer);
}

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

fn txn(answer: &TxnResponse, out: &mut Printer) {
    let mut fields = Vec::new();
    fields.extend(answer.header.as_ref().map(|header| format!("\"header\":{}", self::header(header))));
    fields.extend(answer.succeeded.then(|| "\"succeeded\":true".to_owned()));
    fields.extend((!answer.responses.is_empty()).then(|| "\"responses\":[".to_owned()));
    out.text("{").text(&fields.join(","));
    for (at, response) in answer.responses.iter().enumerate() {
        out.text(if at == 0 { "" } else { "," }).text("{\"Response\":{");
        match &response.response {
            Some(Response::ResponseRange(answer)) => range(answer, out.text("\"response_range\":")),
            Some(Response::ResponsePut(answer)) => {
                Json::of("etcdserverpb.PutResponse").write(answer, &mut out.text("\"response_put\":").buffer);
            }
            Some(Response::ResponseDeleteRange(answer)) => {
                deletion(answer, out.text("\"response_delete_range\":"))
            }
            Some(Response::ResponseTxn(answer)) => txn(answer, out.text("\"response_txn\":")),
            None => {}
        }
        out.text("}}").end_record();
    }
    out.text(if answer.responses.is_empty() { "}" } else { "]}" });
}

/// Formats a message. With `hex`, ids are hexadecimal strings.
fn members<M: Message>(name: &str, answer: &M, hex: bool) -> String {
    let (style, mut text) = (if hex { Style::GoWithHexIds } else { Style::Go }, Vec::new());
    Json { style, ..Json::of(name) }.write(answer, &mut text);
    String::from_utf8(text).expect("JSON is UTF-8")
}

/// Formats a message with this full name.
pub(crate) fn message<M: Message>(name: &str, message: &M) -> String {
    members(name, message, false)
}

/// Writes messages of one type.
pub(crate) struct Json {
    kind: Kind,
    style: Style,
    encoded: Vec<u8>,
}

impl Json {
    /// For the type with this full name.
    pub(crate) fn of(name: &str) -> Json {
        Json { kind: Kind::named(name), style: Style::Go, encoded: Vec::with_capacity(256) }
    }

    pub(crate) fn write(&mut self, message: &impl Message, out: &mut Vec<u8>) {
        self.encoded.clear();
        message.encode_raw(&mut self.encoded);
        protojson::write(self.kind, self.style, &self.encoded, out).expect(ENCODED);
    }
}
