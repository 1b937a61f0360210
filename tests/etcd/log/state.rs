//! Reads the whole state of a member from its snapshot, which both servers send in etcd's format, and from
//! its member list.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;
use std::sync::Mutex;

use anyhow::{Context as _, Result};
use api::Method;
use api::authpb::{Role, UserAddOptions};
use api::etcdserverpb::{AlarmMember, Member, MemberListRequest, SnapshotResponse};
use api::leasepb::Lease;
use api::mvccpb::KeyValue;
use prost::Message;

use crate::generate::{LARGE_ROLE, OTHER_PASSWORD};
use crate::wire::{Connection, PASSWORD};

#[derive(Clone, Default)]
pub(crate) struct State {
    /// All of it, in words.
    facts: BTreeSet<String>,
    pub(crate) members: Vec<Member>,
    pub(crate) alarms: Vec<AlarmMember>,
    pub(crate) has_auth: bool,
    /// The largest number of permissions in a role other than [`LARGE_ROLE`].
    pub(crate) most_permissions: usize,
    pub(crate) revision: i64,
    pub(crate) snapshot: Vec<u8>,
}

/// A user whose roles may have any bytes as names.
#[derive(Message)]
struct User {
    #[prost(bytes = "vec", tag = "2")]
    password: Vec<u8>,
    #[prost(bytes = "vec", repeated, tag = "3")]
    roles: Vec<Vec<u8>>,
    #[prost(message, optional, tag = "4")]
    options: Option<UserAddOptions>,
}

impl State {
    pub(crate) async fn read(root: &Connection) -> Result<State> {
        let mut state = State::default();
        for message in root.send(Method::Snapshot.path(), &[]).await.context("the snapshot")? {
            state.snapshot.extend(SnapshotResponse::decode(message)?.blob);
        }
        state.read_snapshot()?;
        state.members = root.ask(MemberListRequest::default()).await.context("the member list")?.members;
        state.members.sort_by(|one, other| one.peer_ur_ls.cmp(&other.peer_ur_ls));
        state.facts.extend(state.members.iter().map(|member| format!("{member:x?}")));
        Ok(state)
    }

    fn read_snapshot(&mut self) -> Result<()> {
        let mut database = bolt::Reader::open(Cursor::new(&self.snapshot))?;
        let mut bucket = |name: &str| {
            let mut rows = BTreeMap::new();
            database.for_each(name.as_bytes(), |key, value| {
                rows.insert(key.to_vec(), value.to_vec());
                anyhow::Ok(())
            })?;
            anyhow::Ok(rows)
        };
        let revision_of = |key: &[u8]| key.first_chunk().copied().map_or(0, i64::from_be_bytes);
        let compacted = bucket("meta")?.get(&b"scheduledCompactRev"[..]).map_or(0, |key| revision_of(key));
        // Compactions run in the background, so only what they keep counts.
        let mut kept = BTreeMap::new();
        for (key, row) in bucket("key")? {
            let version = KeyValue::decode(&row[..])?;
            let is_deletion = key.len() > 17;
            self.revision = revision_of(&key);
            match (self.revision > compacted, is_deletion) {
                (true, _) => drop(self.facts.insert(format!("revision {}: {version:?}", key.escape_ascii()))),
                (false, true) => drop(kept.remove(&version.key)),
                (false, false) => drop(kept.insert(version.key.clone(), version)),
            }
        }
        self.revision = self.revision.max(compacted).max(1);
        self.facts.insert(format!("compacted at {compacted}"));
        self.facts.extend(kept.values().map(|version| format!("{version:?}")));
        for row in bucket("lease")?.values() {
            let lease = Lease::decode(&row[..])?;
            self.facts.insert(format!("lease {:x} of {} s", lease.id, lease.ttl));
        }
        for key in bucket("alarm")?.keys() {
            self.alarms.push(AlarmMember::decode(&key[..])?);
        }
        self.facts.extend(self.alarms.iter().map(|alarm| format!("{alarm:x?}")));
        let auth = bucket("auth")?;
        self.has_auth = auth.get(&b"authEnabled"[..]).is_some_and(|value| value == &[1]);
        let auth_revision = auth.get(&b"authRevision"[..]).map_or(1, |value| revision_of(value));
        self.facts.insert(format!("authentication: {}, at revision {auth_revision}", self.has_auth));
        for (name, row) in bucket("authUsers")? {
            let User { password, roles, options } = User::decode(&row[..])?;
            let roles = Vec::from_iter(roles.iter().map(|role| role.escape_ascii().to_string()));
            let name = name.escape_ascii();
            let has_none = options.is_some_and(|one| one.no_password);
            self.facts.insert(format!(
                "user {name}: {roles:?}, {:?}, no password: {has_none}",
                password_of(password)
            ));
        }
        for (name, row) in bucket("authRoles")? {
            // etcd's order of the permissions with one key depends on its version of Go.
            let mut all =
                Vec::from_iter(Role::decode(&row[..])?.key_permission.iter().map(|one| format!("{one:?}")));
            all.sort();
            if name != LARGE_ROLE.as_bytes() {
                self.most_permissions = self.most_permissions.max(all.len());
            }
            self.facts.insert(format!("role {}: {all:?}", name.escape_ascii()));
        }
        Ok(())
    }

    /// What only one of the two has, in lines. Empty if they are equal.
    pub(crate) fn difference(&self, expected: &State) -> String {
        let lacks = expected.facts.difference(&self.facts).map(|fact| format!("  lacks {fact}\n"));
        lacks.chain(self.facts.difference(&expected.facts).map(|fact| format!("  has   {fact}\n"))).collect()
    }
}

/// The password that a hash accepts. Up to etcd 3.4, each member has a salt of its own.
fn password_of(hash: Vec<u8>) -> Option<&'static str> {
    static KNOWN: Mutex<BTreeMap<Vec<u8>, Option<&str>>> = Mutex::new(BTreeMap::new());
    *KNOWN.lock().unwrap().entry(hash).or_insert_with_key(|hash| {
        let accepts =
            |password: &&str| bcrypt::verify(password, &String::from_utf8_lossy(hash)).unwrap_or(false);
        [PASSWORD, OTHER_PASSWORD].into_iter().find(accepts)
    })
}
