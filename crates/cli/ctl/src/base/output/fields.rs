//! The format `fields`: lines with `"Name" : value`.

use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{
    AlarmResponse, AlarmType, AuthRoleGetResponse, DeleteRangeResponse, HashKvResponse, MemberListResponse,
    PutResponse, RangeResponse, ResponseHeader, StatusResponse, TxnResponse,
};
use api::mvccpb::KeyValue;
use go_compat::quote;

use super::Printer;
use super::printable::{Health, Printable};
use crate::base::client::watch::Notice;

/// Prints a response. Returns `None` if etcdctl does not support the format `fields` for this kind of
/// response.
pub(super) fn show(response: &Printable<'_>, hex: bool, out: &mut Printer) -> Option<()> {
    let mut page = Page { out, hex };
    match response {
        Printable::Get(response) => page.get(response),
        Printable::Put(response) => page.put(response),
        Printable::Del(response) => page.del(response),
        Printable::Txn(response) => page.txn(response),
        Printable::Watch(notice) => page.watch(notice),
        Printable::Grant(response) => {
            page.header(&response.header);
            page.lease(response.id);
            page.line("TTL", response.ttl);
        }
        Printable::KeepAlive(response) => {
            page.header(&response.header);
            page.lease(response.id);
            page.line("TTL", response.ttl);
        }
        Printable::Revoke(_, response) => page.header(&response.header),
        Printable::TimeToLive(response, _) => {
            page.header(&response.header);
            page.lease(response.id);
            page.line("TTL", response.ttl);
            page.line("GrantedTTL", response.granted_ttl);
            response.keys.iter().for_each(|key| page.line("Key", quote(key)));
        }
        Printable::Leases(response) => {
            page.header(&response.header);
            response.leases.iter().for_each(|lease| page.lease(lease.id));
        }
        Printable::MemberList(response) => page.members(response),
        Printable::Health(all) => page.health(all),
        Printable::Status(all) => page.statuses(all),
        Printable::HashKv(all) => page.hashes(all),
        Printable::Alarm(response) => page.alarms(response),
        Printable::RoleGet(_, response) => page.role(response),
        Printable::RoleList(response) => {
            page.header(&response.header);
            let roles: String =
                response.roles.iter().map(|role| format!(" {}", quote(role.as_bytes()))).collect();
            writeln!(page.out, "\"Roles\" :{roles}");
        }
        Printable::RoleAdd(_, response) => page.header(&response.header),
        Printable::RoleDelete(_, response) => page.header(&response.header),
        Printable::RoleGrant(_, response) => page.header(&response.header),
        Printable::RoleRevoke(_, _, _, response) => page.header(&response.header),
        Printable::UserAdd(_, response) => page.header(&response.header),
        Printable::UserPassword(response) => page.header(&response.header),
        Printable::UserGrant(_, _, response) => page.header(&response.header),
        Printable::UserRevoke(_, _, response) => page.header(&response.header),
        Printable::UserDelete(_, response) => page.header(&response.header),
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

/// Prints the fields of one response. With `hex`, IDs are hexadecimal.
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

    /// Prints the blank line that ends one item of a list, such as a member or an endpoint.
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

    /// Prints the fields of a key-value pair. Each field's name begins with `name_prefix`, which is `Prev` or
    /// empty.
    fn key(&mut self, name_prefix: &str, kv: &KeyValue) {
        let out = &mut *self.out;
        go_compat::write_quoted(&kv.key, &mut out.text("\"").text(name_prefix).text("Key\" : ").buffer);
        out.text("\n\"").text(name_prefix).text("CreateRevision\" : ").number(kv.create_revision);
        out.text("\n\"").text(name_prefix).text("ModRevision\" : ").number(kv.mod_revision);
        out.text("\n\"").text(name_prefix).text("Version\" : ").number(kv.version);
        go_compat::write_quoted(&kv.value, &mut out.text("\n\"").text(name_prefix).text("Value\" : ").buffer);
        out.text("\n\"").text(name_prefix).text("Lease\" : ");
        if self.hex {
            write!(out, "{:016x}", kv.lease);
        } else {
            out.number(kv.lease);
        }
        out.end_line();
    }

    fn get(&mut self, response: &RangeResponse) {
        self.header(&response.header);
        response.kvs.iter().for_each(|kv| self.key("", kv));
        self.line("More", response.more);
        self.line("Count", response.count);
    }

    fn put(&mut self, response: &PutResponse) {
        self.header(&response.header);
        if let Some(previous) = &response.prev_kv {
            self.key("Prev", previous);
        }
    }

    fn del(&mut self, response: &DeleteRangeResponse) {
        self.header(&response.header);
        self.line("Deleted", response.deleted);
        response.prev_kvs.iter().for_each(|kv| self.key("Prev", kv));
    }

    fn txn(&mut self, response: &TxnResponse) {
        self.header(&response.header);
        self.line("Succeeded", response.succeeded);
        for response in &response.responses {
            match &response.response {
                Some(Response::ResponseRange(response)) => self.get(response),
                Some(Response::ResponsePut(response)) => self.put(response),
                Some(Response::ResponseDeleteRange(response)) => self.del(response),
                Some(Response::ResponseTxn(response)) => self.txn(response),
                None => self.line("Unknown", "\"<nil>\""),
            }
        }
    }

    fn watch(&mut self, notice: &Notice) {
        self.header(&Some(notice.header));
        for event in &notice.events {
            self.line("Type", event.r#type().as_str_name());
            if let Some(previous) = &event.prev_kv {
                self.key("Prev", previous);
            }
            self.key("", event.kv.as_ref().unwrap_or(&KeyValue::default()));
        }
    }

    fn members(&mut self, response: &MemberListResponse) {
        self.header(&response.header);
        for member in &response.members {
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

    fn alarms(&mut self, response: &AlarmResponse) {
        self.header(&response.header);
        for alarm in &response.alarms {
            self.id("MemberID", alarm.member_id);
            let kind = AlarmType::try_from(alarm.alarm);
            self.line("AlarmType", kind.map_or(alarm.alarm.to_string(), |kind| kind.as_str_name().into()));
            self.end();
        }
    }

    fn role(&mut self, response: &AuthRoleGetResponse) {
        self.header(&response.header);
        for permission in &response.perm {
            // etcdctl prints two blanks here.
            self.line("PermType", format_args!(" {}", permission.perm_type().as_str_name()));
            self.line("Key", quote(&permission.key));
            self.line("RangeEnd", quote(&permission.range_end));
        }
    }
}
