//! The format `fields`: lines with `"Name" : value`.

use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{
    AlarmResponse, AlarmType, AuthRoleGetResponse, DeleteRangeResponse, HashKvResponse, MemberListResponse,
    PutResponse, RangeResponse, ResponseHeader, StatusResponse, TxnResponse,
};
use api::mvccpb::KeyValue;
use go_compat::quote;

use super::Printer;
use super::answer::{Health, Printable};
use crate::base::client::watch::Notice;

/// Prints a response; None if etcdctl does not support it.
pub(super) fn show(answer: &Printable<'_>, hex: bool, out: &mut Printer) -> Option<()> {
    let mut page = Page { out, hex };
    match answer {
        Printable::Get(answer) => page.get(answer),
        Printable::Put(answer) => page.put(answer),
        Printable::Del(answer) => page.del(answer),
        Printable::Txn(answer) => page.txn(answer),
        Printable::Watch(notice) => page.watch(notice),
        Printable::Grant(answer) => {
            page.header(&answer.header);
            page.lease(answer.id);
            page.line("TTL", answer.ttl);
        }
        Printable::KeepAlive(answer) => {
            page.header(&answer.header);
            page.lease(answer.id);
            page.line("TTL", answer.ttl);
        }
        Printable::Revoke(_, answer) => page.header(&answer.header),
        Printable::TimeToLive(answer, _) => {
            page.header(&answer.header);
            page.lease(answer.id);
            page.line("TTL", answer.ttl);
            page.line("GrantedTTL", answer.granted_ttl);
            answer.keys.iter().for_each(|key| page.line("Key", quote(key)));
        }
        Printable::Leases(answer) => {
            page.header(&answer.header);
            answer.leases.iter().for_each(|lease| page.lease(lease.id));
        }
        Printable::MemberList(answer) => page.members(answer),
        Printable::Health(all) => page.health(all),
        Printable::Status(all) => page.statuses(all),
        Printable::HashKv(all) => page.hashes(all),
        Printable::Alarm(answer) => page.alarms(answer),
        Printable::RoleGet(_, answer) => page.role(answer),
        Printable::RoleList(answer) => {
            page.header(&answer.header);
            let roles: String =
                answer.roles.iter().map(|role| format!(" {}", quote(role.as_bytes()))).collect();
            writeln!(page.out, "\"Roles\" :{roles}");
        }
        Printable::RoleAdd(_, answer) => page.header(&answer.header),
        Printable::RoleDelete(_, answer) => page.header(&answer.header),
        Printable::RoleGrant(_, answer) => page.header(&answer.header),
        Printable::RoleRevoke(_, _, _, answer) => page.header(&answer.header),
        Printable::UserAdd(_, answer) => page.header(&answer.header),
        Printable::UserPassword(answer) => page.header(&answer.header),
        Printable::UserGrant(_, _, answer) => page.header(&answer.header),
        Printable::UserRevoke(_, _, answer) => page.header(&answer.header),
        Printable::UserDelete(_, answer) => page.header(&answer.header),
        Printable::MemberAdd(_)
        | Printable::MemberRemove(..)
        | Printable::MemberUpdate(..)
        | Printable::MemberPromote(..)
        | Printable::MoveLeader(..)
        | Printable::Downgrade(..)
        | Printable::UserGet(..)
        | Printable::UserList(_)
        | Printable::AuthStatus(_) => return None,
    }
    Some(())
}

struct Page<'a> {
    out: &'a mut Printer,
    hex: bool,
}

impl Page<'_> {
    fn line(&mut self, name: &str, value: impl std::fmt::Display) {
        writeln!(self.out, "\"{name}\" : {value}");
    }

    fn quoted(&mut self, name: &str, value: &str) {
        self.line(name, quote(value.as_bytes()));
    }

    /// A blank line between rows.
    fn end(&mut self) {
        self.out.end_line();
    }

    fn id(&mut self, name: &str, id: u64) {
        if self.hex { self.line(name, format_args!("{id:x}")) } else { self.line(name, id) }
    }

    fn lease(&mut self, id: i64) {
        if self.hex { self.line("ID", format_args!("{id:016x}")) } else { self.line("ID", id) }
    }

    fn header(&mut self, header: &Option<ResponseHeader>) {
        let header = header.unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        if header.revision > 0 {
            self.line("Revision", header.revision);
        }
        self.line("RaftTerm", header.raft_term);
    }

    fn key(&mut self, before: &str, kv: &KeyValue) {
        let out = &mut *self.out;
        go_compat::write_quoted(&kv.key, &mut out.text("\"").text(before).text("Key\" : ").buffer);
        out.text("\n\"").text(before).text("CreateRevision\" : ").number(kv.create_revision);
        out.text("\n\"").text(before).text("ModRevision\" : ").number(kv.mod_revision);
        out.text("\n\"").text(before).text("Version\" : ").number(kv.version);
        go_compat::write_quoted(&kv.value, &mut out.text("\n\"").text(before).text("Value\" : ").buffer);
        out.text("\n\"").text(before).text("Lease\" : ");
        if self.hex {
            write!(out, "{:016x}", kv.lease);
        } else {
            out.number(kv.lease);
        }
        out.end_line();
    }

    fn get(&mut self, answer: &RangeResponse) {
        self.header(&answer.header);
        answer.kvs.iter().for_each(|kv| self.key("", kv));
        self.line("More", answer.more);
        self.line("Count", answer.count);
    }

    fn put(&mut self, answer: &PutResponse) {
        self.header(&answer.header);
        if let Some(before) = &answer.prev_kv {
            self.key("Prev", before);
        }
    }

    fn del(&mut self, answer: &DeleteRangeResponse) {
        self.header(&answer.header);
        self.line("Deleted", answer.deleted);
        answer.prev_kvs.iter().for_each(|kv| self.key("Prev", kv));
    }

    fn txn(&mut self, answer: &TxnResponse) {
        self.header(&answer.header);
        self.line("Succeeded", answer.succeeded);
        for response in &answer.responses {
            match &response.response {
                Some(Response::ResponseRange(answer)) => self.get(answer),
                Some(Response::ResponsePut(answer)) => self.put(answer),
                Some(Response::ResponseDeleteRange(answer)) => self.del(answer),
                Some(Response::ResponseTxn(answer)) => self.txn(answer),
                None => self.line("Unknown", "\"<nil>\""),
            }
        }
    }

    fn watch(&mut self, notice: &Notice) {
        self.header(&Some(notice.header));
        for event in &notice.events {
            self.line("Type", event.r#type().as_str_name());
            if let Some(before) = &event.prev_kv {
                self.key("Prev", before);
            }
            self.key("", event.kv.as_ref().unwrap_or(&KeyValue::default()));
        }
    }

    fn members(&mut self, answer: &MemberListResponse) {
        self.header(&answer.header);
        for member in &answer.members {
            self.id("ID", member.id);
            self.quoted("Name", &member.name);
            member.peer_ur_ls.iter().for_each(|url| self.quoted("PeerURL", url));
            member.client_ur_ls.iter().for_each(|url| self.quoted("ClientURL", url));
            self.line("IsLearner", member.is_learner);
            self.end();
        }
    }

    fn statuses(&mut self, all: &[(String, StatusResponse)]) {
        for (endpoint, status) in all {
            let downgrade = status.downgrade_info.clone().unwrap_or_default();
            self.header(&status.header);
            self.quoted("Version", &status.version);
            self.quoted("StorageVersion", &status.storage_version);
            self.line("DBSize", status.db_size);
            self.line("DBSizeInUse", status.db_size_in_use);
            self.line("DBSizeQuota", status.db_size_quota);
            self.line("Leader", status.leader);
            self.line("IsLearner", status.is_learner);
            self.line("RaftIndex", status.raft_index);
            self.line("RaftAppliedIndex", status.raft_applied_index);
            self.line("Errors", format!("[{}]", status.errors.join(" ")));
            self.quoted("Endpoint", endpoint);
            self.quoted("DowngradeTargetVersion", &downgrade.target_version);
            self.line("DowngradeEnabled", downgrade.enabled);
            self.end();
        }
    }

    fn hashes(&mut self, all: &[(String, HashKvResponse)]) {
        for (endpoint, hash) in all {
            self.header(&hash.header);
            self.quoted("Endpoint", endpoint);
            self.line("Hash", hash.hash);
            self.line("HashRevision", hash.hash_revision);
            self.end();
        }
    }

    fn health(&mut self, all: &[Health]) {
        for one in all {
            self.quoted("Endpoint", &one.endpoint);
            self.line("Health", one.healthy);
            self.line("Took", &one.took);
            self.line("Error", &one.error);
            self.end();
        }
    }

    fn alarms(&mut self, answer: &AlarmResponse) {
        self.header(&answer.header);
        for alarm in &answer.alarms {
            self.id("MemberID", alarm.member_id);
            let kind = AlarmType::try_from(alarm.alarm);
            self.line("AlarmType", kind.map_or(alarm.alarm.to_string(), |kind| kind.as_str_name().into()));
            self.end();
        }
    }

    fn role(&mut self, answer: &AuthRoleGetResponse) {
        self.header(&answer.header);
        for permission in &answer.perm {
            // etcdctl prints two blanks here.
            self.line("PermType", format_args!(" {}", permission.perm_type().as_str_name()));
            self.line("Key", quote(&permission.key));
            self.line("RangeEnd", quote(&permission.range_end));
        }
    }
}
