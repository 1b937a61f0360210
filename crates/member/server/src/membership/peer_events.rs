//! Connects the member with the peer thread of the crate [`peer`]: handles that thread's events, and keeps
//! its list of peers in step with the member list.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Instant;

use apply::{Cluster, Member as Other};
use controllers::identity;
use controllers::waits::{self, Work};
use peer::{Events, Greeting, Measured, Peers, Receipt, Refusal, Settings, SuspectMessage, TransferError};
use raft::{Body, Message, NodeId, Raft};
use tokio::sync::mpsc;

use crate::member::Member;
use crate::metrics::ETCD_VERSION;
use crate::run::ThreadFailure;
use crate::snapshots::transfer;

/// The oldest version of a member that may take part (etcd's number).
const MIN_CLUSTER_VERSION: &str = "3.0.0";

/// Receives the events of the peer thread.
pub(crate) struct PeerEvents {
    member: Weak<Member>,
    failures: mpsc::UnboundedSender<ThreadFailure>,
}

impl PeerEvents {
    fn member(&self) -> Option<Arc<Member>> {
        self.member.upgrade()
    }

    fn call_raft(&self, call: impl FnOnce(&mut Raft) + Send + 'static) {
        if let Some(member) = self.member() {
            member.inbox().call(call);
            member.drive();
        }
    }
}

impl Events for PeerEvents {
    /// Each batch runs raft once, on the thread that has read it.
    fn receive(&self, messages: &mut Vec<Message>) {
        let Some(member) = self.member() else { return };
        messages.iter_mut().for_each(|message| remove_unreadable(&member, message));
        let dropped = member.inbox().receive(messages);
        if dropped > 0 {
            tracing::warn!(
                dropped,
                "dropped Raft messages from other members, because this member's receive queue is full"
            );
        }
        member.drive();
    }

    fn receive_snapshot(&self, message: Message, file: PathBuf, receipt: Receipt) {
        if let Some(member) = self.member() {
            transfer::receive(member, message, file, receipt);
        }
    }

    /// Receives a snapshot in Cairn's own format, a stream of key-value pairs.
    fn receive_pairs(&self, message: Message, body: peer::Arriving, receipt: Receipt) {
        if let Some(member) = self.member() {
            transfer::receive_pairs(member, message, body, receipt);
        }
    }

    fn transfer_ended(&self, to: u64, result: Result<(), TransferError>) {
        if let Some(member) = self.member() {
            waits::report(&*member, Work::Snapshot(to), result.as_ref().err().map(|error| error as _));
        }
    }

    /// Checks a Raft message that came by HTTP POST instead of a peer stream. While this member has a leader,
    /// it refuses a posted message that claims to be from the leader of a later term. A real new leader still
    /// gets through: its messages come by its stream, or this member has voted for it and so is in its term,
    /// or the old leader has been silent for an election timeout.
    ///
    /// An entry that this version cannot decode would stop the member once it is committed. Such entries are
    /// refused if they are posted. They are accepted from the leader's stream, since a leader of a later
    /// version may write them.
    fn check_posted(&self, message: &Message) -> Result<(), SuspectMessage> {
        let Some(member) = self.member() else { return Ok(()) };
        let raft = member.raft();
        let body = &message.body;
        let is_from_leader = matches!(body, Body::Append { .. } | Body::Heartbeat { .. } | Body::Snapshot(_));
        if (is_from_leader || *body == Body::TimeoutNow) && message.term.0 > raft.term() && raft.leader() != 0
        {
            return Err(SuspectMessage::LaterTerm);
        }
        let cluster = member.cluster();
        // A member that has just joined has no member list yet, and so accepts any sender.
        let is_known = cluster.members.is_empty() || cluster.members.contains_key(&message.from.0);
        let entries = match body {
            Body::Propose { .. } if !is_known => return Err(SuspectMessage::UnknownProposer),
            Body::Append { entries, .. } => entries,
            _ => return Ok(()),
        };
        let unreadable = entries.iter().find_map(|entry| apply::admit(entry, &cluster).err());
        unreadable.map_or(Ok(()), |what| Err(SuspectMessage::UnreadableEntry(what.into())))
    }

    /// Whether peer `id`, whose cluster has this origin, belongs to the same cluster as this member.
    fn accepts(&self, id: u64, origin: Option<&str>) -> bool {
        self.member()
            .is_some_and(|member| identity::with(&*member, |own, view| own.accepts(view, id, origin)))
    }

    /// The data directory IDs that this member presents to peer `to`, by which an emptied disk is detected.
    fn directories(&self, to: u64) -> peer::Directories {
        self.member()
            .map(|member| controllers::identity::present(member.identity.lock().directories(), to))
            .unwrap_or_default()
    }

    /// Checks the identity that a peer presents when it connects.
    fn admit(&self, greeting: Greeting<'_>, urls: Vec<String>) -> Result<(), Refusal> {
        self.member().map_or(Ok(()), |member| identity::admit(&*member, greeting, urls))
    }

    fn is_removed(&self, id: u64) -> bool {
        self.member().is_some_and(|member| member.cluster().removed.contains(&id))
    }

    fn unreachable(&self, id: u64) {
        self.call_raft(move |raft| raft.report_unreachable(NodeId(id)));
    }

    /// The peer's process has exited. If it was the leader, Raft need not wait for the election timeout.
    fn gone(&self, id: u64) {
        self.call_raft(move |raft| raft.leader_gone(NodeId(id)));
    }

    fn snapshot_sent(&self, to: u64, arrived: bool) {
        if let Some(member) = self.member() {
            member.snapshots.sent(&*member, NodeId(to), arrived);
        }
    }

    fn removed_here(&self) {
        if let Some(member) = self.member() {
            mark_removed(&member);
        }
    }

    /// Stops the member, because the peer thread may have panicked inside Raft.
    fn failed(&self, cause: &str) {
        // The receiver is gone if the process is already exiting.
        let _ = self.failures.send(ThreadFailure { thread: "peers".to_owned(), cause: cause.to_owned() });
    }

    fn measured(&self, id: u64, what: Measured) {
        if let Some(member) = self.member() {
            member.metrics().measured(id, what);
        }
    }
}

/// Records and logs that this member was removed from the cluster.
fn mark_removed(member: &Member) {
    // `set` returns true only the first time. A removal is expected during this member's own repair.
    if member.phases.removed.set() && !member.awaits_repair() {
        tracing::error!(
            "local-member-id" = format!("{:x}", member.id()),
            error = "the member has been permanently removed from the cluster",
            "server error"
        );
        tracing::warn!("data-dir used by this member must be removed");
        let config = member.config();
        controllers::joining::removed::record_removal(
            &config.dir(),
            &config.duties.rejoin_token,
            member.id(),
        );
    }
}

/// If `message` is a proposal, removes the entries that this member could not apply, and reports each of
/// them.
fn remove_unreadable(member: &Member, message: &mut Message) {
    let Body::Propose { entries } = &mut message.body else { return };
    let cluster = member.cluster();
    entries.retain(|entry| match apply::admit(entry, &cluster) {
        Ok(()) => true,
        Err(why) => {
            member.peers().refused(
                message.from,
                format_args!("the peer proposed an entry that this member cannot apply: {why}"),
            );
            false
        }
    });
}

/// Starts the peer thread. [`connect`] adds the peers afterwards.
pub(crate) fn start(
    member: &Arc<Member>,
    failures: mpsc::UnboundedSender<ThreadFailure>,
) -> std::io::Result<Peers> {
    let config = member.config();
    let settings = Settings {
        version: ETCD_VERSION,
        min_cluster_version: MIN_CLUSTER_VERSION,
        read_timeout: config.raft_read_timeout,
        write_timeout: config.raft_write_timeout,
        queue_bytes: 2 * crate::memory::shares(config).log,
        tls: config.peer_tls.clone(),
        secret: config.duties.secret.clone(),
        client_tls: config.client_tls.clone(),
        restored_state: member.identity.lock().origin_name().map(str::to_owned),
        ..Settings::new(
            member.id(),
            member.cluster_id(),
            config.duties.peer_urls.clone(),
            config.snapshot_dir(),
            config.duties.election_timeout,
        )
    };
    Peers::start(settings, Arc::new(PeerEvents { member: Arc::downgrade(member), failures }))
}

/// Connects to all other members of `cluster`, and to `remotes`: members that this one has learned of when it
/// joined, and that its own log may not list yet.
pub(crate) fn connect(member: &Member, cluster: &Cluster, remotes: &[Other]) {
    let peers = member.peers();
    for other in remotes {
        peers.add_remote(other.id, &other.peer_urls);
    }
    for other in cluster.members.values().chain(remotes).filter(|other| other.id != member.id()) {
        peers.add(other.id, &other.peer_urls);
    }
}

/// Updates the peers after a configuration change was applied. Removed members are queued for
/// [`disconnect_removed`].
pub(crate) fn follow(member: &Member, before: &Cluster, after: &Cluster) {
    let peers = member.peers();
    for (id, other) in after.members.iter().filter(|(id, _)| **id != member.id()) {
        match before.members.get(id) {
            None => peers.add(*id, &other.peer_urls),
            Some(old) if old.peer_urls != other.peer_urls => peers.update(*id, &other.peer_urls),
            Some(_) => {}
        }
    }
    // Only explicit removals count. A member that joins replays the changes from the beginning, so a peer
    // that is missing from `after` may still be added later.
    for id in after.removed.difference(&before.removed).filter(|id| **id != member.id()) {
        member.leaving.lock().push((*id, Instant::now()));
    }
    if after.removed.contains(&member.id()) {
        mark_removed(member);
    }
}

/// Disconnects the members that were removed more than an election timeout ago. The delay lets them learn of
/// their removal from the log, and lets a removed leader transfer its leadership.
pub(crate) fn disconnect_removed(member: &Member) {
    let timeout = member.config().duties.election_timeout;
    for (id, _) in member.leaving.lock().extract_if(.., |(_, since)| since.elapsed() > timeout) {
        member.peers().remove(id);
        member.metrics().forget(id);
    }
}

/// Connects to the members in an installed snapshot, and disconnects all others.
pub(crate) fn replace(member: &Member, before: &Cluster, after: &Cluster) {
    follow(member, before, after);
    let gone = before.members.keys().filter(|id| !after.members.contains_key(id));
    for id in gone.filter(|id| **id != member.id()) {
        member.peers().remove(*id);
    }
    // A peer that was added as a remote, before its membership was known, becomes a full peer now.
    for (id, other) in after.members.iter().filter(|(id, _)| **id != member.id()) {
        member.peers().add(*id, &other.peer_urls);
    }
}
