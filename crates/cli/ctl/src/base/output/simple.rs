//! The output format `simple`, which is etcdctl's default: plain lines of text.

use api::authpb::Permission;
use api::authpb::permission::Type;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{
    AlarmMember, AlarmType, AuthRoleGetResponse, DeleteRangeResponse, LeaseTimeToLiveResponse, PutResponse,
    RangeResponse, TxnResponse,
};
use api::key_range::prefix_end;
use api::mvccpb::KeyValue;

use super::printable::Printable;
use super::{Printer, table};

/// Prints a response. Errors of endpoints go to standard error.
pub(super) fn show(response: &Printable<'_>, hex: bool, value_only: bool, out: &mut Printer) {
    let mut page = Page { out, hex, value_only };
    match response {
        Printable::Get(response) => page.get(response),
        Printable::Put(response) => page.put(response),
        Printable::Del(response) => page.del(response),
        Printable::Txn(response) => page.txn(response),
        Printable::Watch(notice) => {
            for event in &notice.events {
                page.line(event.r#type().as_str_name());
                event.prev_kv.iter().for_each(|before| page.key(before));
                page.key(event.kv.as_ref().unwrap_or(&KeyValue::default()));
            }
        }
        Printable::Grant(response) => {
            page.line(&format!("lease {:016x} granted with TTL({}s)", response.id, response.ttl));
        }
        Printable::Revoke(id, _) => page.line(&format!("lease {id:016x} revoked")),
        Printable::KeepAlive(response) => {
            page.line(&format!("lease {:016x} keepalived with TTL({})", response.id, response.ttl));
        }
        Printable::TimeToLive(response, keys) => page.time_to_live(response, *keys),
        Printable::Leases(response) => {
            page.line(&format!("found {} leases", response.leases.len()));
            response.leases.iter().for_each(|lease| page.line(&format!("{:016x}", lease.id)));
        }
        Printable::MemberAdd(response) => {
            let member = response.member.clone().unwrap_or_default();
            let learner = if member.is_learner { "as learner " } else { "" };
            let cluster = response.header.as_ref().map_or(0, |header| header.cluster_id);
            page.line(&format!("Member {:16x} added {learner}to cluster {cluster:16x}", member.id));
        }
        Printable::MemberRemove(id, response) => page.member(*id, "removed from", &response.header),
        Printable::MemberUpdate(id, response) => page.member(*id, "updated in", &response.header),
        Printable::MemberPromote(id, response) => page.member(*id, "promoted in", &response.header),
        Printable::MemberList(response) => page.rows(&table::members(response)),
        Printable::Health(all) => {
            for one in *all {
                if one.error.is_empty() {
                    page.line(&format!(
                        "{} is healthy: successfully committed proposal: took = {}",
                        one.endpoint, one.took
                    ));
                } else {
                    eprintln!("{} is unhealthy: failed to commit proposal: {}", one.endpoint, one.error);
                }
            }
        }
        Printable::Status(all) => page.rows(&table::status(all)),
        Printable::HashKv(all) => page.rows(&table::hash_kv(all)),
        Printable::MoveLeader(from, to, _) => {
            page.line(&format!("Leadership transferred from {from:x} to {to:x}"));
        }
        Printable::Downgrade(what, response) => {
            page.line(&format!("Downgrade {what} success, cluster version {}", response.version));
        }
        Printable::Alarm(response) => response.alarms.iter().for_each(|alarm| page.line(&self::alarm(alarm))),
        Printable::RoleAdd(role, _) => page.line(&format!("Role {role} created")),
        Printable::RoleGet(role, response) => page.role(role, response),
        Printable::RoleDelete(role, _) => page.line(&format!("Role {role} deleted")),
        Printable::RoleList(response) => response.roles.iter().for_each(|role| page.line(role)),
        Printable::RoleGrant(role, _) => page.line(&format!("Role {role} updated")),
        Printable::RoleRevoke(role, key, end, _) => {
            page.text("Permission of ");
            match end {
                [] => {
                    page.text("key ");
                    page.add(key);
                }
                end => {
                    page.text("range ");
                    page.range(key, end);
                }
            }
            page.line(&format!(" is revoked from role {role}"));
        }
        Printable::UserAdd(user, _) => page.line(&format!("User {user} created")),
        Printable::UserGet(user, response) => {
            let roles: String = response.roles.iter().map(|role| format!(" {role}")).collect();
            page.line(&format!("User: {user}\nRoles:{roles}"));
        }
        Printable::UserList(response) => response.users.iter().for_each(|user| page.line(user)),
        Printable::UserPassword(_) => page.line("Password updated"),
        Printable::UserGrant(user, role, _) => page.line(&format!("Role {role} is granted to user {user}")),
        Printable::UserRevoke(user, role, _) => {
            page.line(&format!("Role {role} is revoked from user {user}"))
        }
        Printable::UserDelete(user, _) => page.line(&format!("User {user} deleted")),
        Printable::AuthStatus(response) => page.line(&format!(
            "Authentication Status: {}\nAuthRevision: {}",
            response.enabled, response.auth_revision
        )),
    }
}

/// Formats an alarm in the text format of Go's protobuf library.
fn alarm(alarm: &AlarmMember) -> String {
    let kind = AlarmType::try_from(alarm.alarm);
    let kind = kind.map_or(alarm.alarm.to_string(), |kind| kind.as_str_name().to_owned());
    format!("memberID:{} alarm:{kind}", alarm.member_id)
}

/// Prints one response. With `hex`, keys and values are escaped as hexadecimal.
struct Page<'a> {
    out: &'a mut Printer,
    hex: bool,
    value_only: bool,
}

impl Page<'_> {
    fn add(&mut self, bytes: &[u8]) {
        self.out.bytes(bytes);
    }

    fn text(&mut self, text: &str) {
        self.add(text.as_bytes());
    }

    fn line(&mut self, line: &str) {
        self.text(line);
        self.text("\n");
    }

    fn rows(&mut self, rows: &[Vec<String>]) {
        rows.iter().for_each(|row| self.line(&row.join(", ")));
    }

    /// Prints a key and its value on a line each, or only the value with `value_only`.
    fn key(&mut self, kv: &KeyValue) {
        let lines: &[&[u8]] = if self.value_only { &[&kv.value] } else { &[&kv.key, &kv.value] };
        for bytes in lines {
            if self.hex {
                go_compat::write_hex_escapes(bytes, &mut self.out.buffer);
            } else {
                self.add(bytes);
            }
            self.out.end_line();
        }
    }

    fn get(&mut self, response: &RangeResponse) {
        response.kvs.iter().for_each(|kv| self.key(kv));
    }

    fn put(&mut self, response: &PutResponse) {
        self.line("OK");
        response.prev_kv.iter().for_each(|kv| self.key(kv));
    }

    fn del(&mut self, response: &DeleteRangeResponse) {
        self.line(&response.deleted.to_string());
        response.prev_kvs.iter().for_each(|kv| self.key(kv));
    }

    fn txn(&mut self, response: &TxnResponse) {
        self.line(if response.succeeded { "SUCCESS" } else { "FAILURE" });
        for response in &response.responses {
            self.text("\n");
            match &response.response {
                Some(Response::ResponseRange(response)) => self.get(response),
                Some(Response::ResponsePut(response)) => self.put(response),
                Some(Response::ResponseDeleteRange(response)) => self.del(response),
                Some(Response::ResponseTxn(response)) => self.txn(response),
                None => self.line("unexpected response "),
            }
        }
    }

    fn time_to_live(&mut self, response: &LeaseTimeToLiveResponse, keys: bool) {
        let id = response.id;
        let ttl = response.ttl;
        let granted = response.granted_ttl;
        if granted == 0 && ttl == -1 {
            return self.line(&format!("lease {id:016x} already expired"));
        }
        self.text(&format!("lease {id:016x} granted with TTL({granted}s), remaining({ttl}s)"));
        if keys {
            self.text(", attached keys([");
            self.add(&response.keys.join(&b" "[..]));
            self.text("])");
        }
        self.text("\n");
    }

    fn member(&mut self, id: u64, what: &str, header: &Option<api::etcdserverpb::ResponseHeader>) {
        let cluster = header.as_ref().map_or(0, |header| header.cluster_id);
        self.line(&format!("Member {id:16x} {what} cluster {cluster:16x}"));
    }

    /// Prints a range as `[a, b)`, or as `[a, <open ended>`.
    fn range(&mut self, key: &[u8], end: &[u8]) {
        self.text("[");
        self.add(key);
        self.text(", ");
        if end == b"\0" {
            self.text("<open ended>");
        } else {
            self.add(end);
            self.text(")");
        }
    }

    fn role(&mut self, role: &str, response: &AuthRoleGetResponse) {
        self.line(&format!("Role {role}"));
        // The role root may read and write all keys without any stored permission.
        let all = Permission { key: "".into(), range_end: "\0".into(), perm_type: Type::Readwrite.into() };
        let is_root = role == "root" && response.perm.is_empty();
        let permissions = if is_root { std::slice::from_ref(&all) } else { &response.perm[..] };
        for (title, kind) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
            self.line(title);
            for permission in permissions.iter().filter(|p| [kind, Type::Readwrite].contains(&p.perm_type()))
            {
                let key = &permission.key;
                let end = &permission.range_end;
                self.text("\t");
                if end.is_empty() {
                    self.add(key);
                } else {
                    self.range(key, end);
                    if !key.is_empty() && prefix_end(key) == *end {
                        self.text(" (prefix ");
                        self.add(key);
                        self.text(")");
                    }
                }
                self.text("\n");
            }
        }
    }
}
