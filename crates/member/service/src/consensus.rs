//! Proposes commands, and waits for their outcomes.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::{RequestHeader, ResponseHeader};
use api::raft_request::{self, Command};
use api::raftpb::{ConfChange, ConfChangeType};
use apply::{Body, Rejection, Reply};
use auth::Caller;
use engine::{Applying, MAX_GAP, ProposalResult};
use prost::Message as _;
use raft::{Change, ChangeKind, EntryKind, Proposal, Term};
use tokio::sync::oneshot;

use crate::flow::Reads;
use crate::{Call, CallerLink, Error, RequestEvent, ServiceHost, Wait, access, header, mixed_cluster};

/// The interval at which [`catch_up`] checks whether there is a leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The result of applying a command. It is the same on every member.
pub type Outcome = Result<Reply, Rejection>;

/// How a command is proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalMode {
    /// The proposal fails after the request timeout, with an unknown outcome.
    Normal,
    /// The proposal enters the log only in this term. Use it for a decision of that term's leader, which a
    /// later leader may have made obsolete.
    InTerm(Term),
    /// The proposal ignores the request timeout, and waits until its outcome is known. Use it for a command
    /// that must be undone if its client has disconnected: the caller has to know whether the command took
    /// effect.
    UntilKnown,
}

/// Proposes a command in the name of `caller`, and waits until it is applied here.
pub async fn propose(
    host: &impl ServiceHost,
    caller: &Caller,
    command: impl Command,
    mode: ProposalMode,
) -> Result<Outcome, engine::Error> {
    let applied = propose_entry(host, caller, command, mode, None, &mut Arc::default()).await;
    applied.map(|(outcome, _)| outcome)
}

/// Proposes a command that needs no user, such as an alarm or a lease checkpoint.
pub async fn propose_anonymously(
    host: &impl ServiceHost,
    command: impl Command,
) -> Result<Outcome, engine::Error> {
    propose(host, &Caller::default(), command, ProposalMode::Normal).await
}

/// Proposes a change of the members, waits until it is applied here, and returns the members after it. With
/// `only_in`, the change enters the log only in that term.
pub async fn propose_change(
    host: &impl ServiceHost,
    change: Change,
    context: Vec<u8>,
    only_in: Option<Term>,
) -> Result<Result<Vec<apply::Member>, Rejection>, engine::Error> {
    let kind = match change.kind {
        ChangeKind::AddNode => ConfChangeType::ConfChangeAddNode,
        ChangeKind::RemoveNode => ConfChangeType::ConfChangeRemoveNode,
        ChangeKind::UpdateNode => ConfChangeType::ConfChangeUpdateNode,
        ChangeKind::AddLearnerNode => ConfChangeType::ConfChangeAddLearnerNode,
    };
    let receiver = host.submit_entry(Wait::default(), |id| {
        let node_id = Some(change.node.0);
        let context = (!context.is_empty()).then(|| context.into());
        let data = ConfChange { id: Some(id.0), r#type: Some(kind.into()), node_id, context }.encode_to_vec();
        Ok(Proposal { id: id.0, kind: EntryKind::ConfChange, data: data.into(), only_in })
    })?;
    let (outcome, _) = applied(host, receiver).await?;
    Ok(outcome.map(|reply| match reply.body {
        Body::Members(members) => members,
        _ => Vec::new(),
    }))
}

/// Runs the read round of a linearizable read of keys or leases.
pub(crate) async fn read_keys(host: &impl ServiceHost) -> Result<(), Error> {
    host.read_index().await?;
    check_not_handed_over(host)
}

/// Prepares a serializable read at `revision`. If this member has not applied that revision, another member
/// may have acknowledged it already, so the read waits for one round.
pub(crate) async fn reach_revision(host: &impl ServiceHost, revision: i64) -> Result<(), engine::Error> {
    // Planted: fresh-revision-refused.
    if revision > host.shared().store.current_revision() && !planted::is("fresh-revision-refused") {
        Box::pin(catch_up(host)).await?;
    }
    Ok(())
}

/// Runs a read round for a request that also works without a quorum, such as a snapshot. After an election
/// timeout without a leader, the request continues with the state that this member has.
pub(crate) async fn catch_up(host: &impl ServiceHost) -> Result<(), engine::Error> {
    let caught_up = async {
        match host.read_index().await {
            // A leader ID of 0 means that there is no leader.
            Err(engine::Error::Timeout | engine::Error::NoLeader) if host.status().leader() == 0 => Ok(()),
            caught_up => caught_up,
        }
    };
    let leaderless = async {
        let mut since = None;
        loop {
            if host.status().leader() != 0 {
                since = None;
            } else if *since.get_or_insert(host.now()) + host.service().settings.election_timeout
                <= host.now()
            {
                return Ok(());
            }
            host.sleep(LEADER_POLL_INTERVAL).await;
        }
    };
    clock::race(caught_up, leaderless).await
}

/// Fails if the cluster has handed over to a promoted replica, because it then no longer has the newest keys
/// and leases.
pub(crate) fn check_not_handed_over(host: &impl ServiceHost) -> Result<(), Error> {
    if has_handed_over(host) { Err(Rejection::Fenced.into()) } else { Ok(()) }
}

pub(crate) fn has_handed_over(host: &impl ServiceHost) -> bool {
    host.shared().cluster.get().lineage.successor().is_some()
}

/// Executes a client's command through the log. Its permissions are checked where it is applied.
pub(crate) async fn execute<C: Command>(
    host: &impl ServiceHost,
    call: &Call,
    command: C,
) -> Result<(ResponseHeader, Body), Error> {
    let began = host.now();
    let caller = access::caller(host, call)?;
    // While a member runs etcd, a user name that is not UTF-8 must not enter the log.
    mixed_cluster::check_name(host, &caller.user)?;
    // Old releases of etcd apply entries without a permission check during an alarm, so the check is made
    // here. The command is encoded only for this check, so its request ID does not matter.
    if mixed_cluster::skips_permissions(host) {
        let header = RequestHeader { id: 1, username: caller.user.clone(), auth_revision: caller.revision };
        Box::pin(mixed_cluster::check_entry(host, raft_request::encode_as(&header, &command))).await?;
    }
    let mut entry = Arc::default();
    let outcome =
        propose_entry(host, &caller, command, ProposalMode::Normal, call.link.as_ref(), &mut entry).await;
    // If the reply's records are few and cached, they are read into the response now. Otherwise they are read
    // while the response is sent.
    let read_short = |reply: Reply| Reads::of(host).without_waiting(|| reply.read_short());
    // When the entry was applied, for the call's trace.
    let applying = outcome.as_ref().ok().and_then(|(_, applying)| *applying);
    let reply = outcome.map_err(Error::from).and_then(|(outcome, _)| Ok(read_short(outcome?)?));
    call.observe(&RequestEvent::Executed {
        op: C::OP,
        entry: &entry,
        began,
        applying,
        reply: reply.as_ref(),
    });
    reply.map(|reply| (header(host, reply.revision), reply.body))
}

/// Like [`propose`], but also returns the time at which the entry was applied. Stores the encoded command in
/// `entry`, for logs and traces. `link` shows whether the client still waits. Once the client has gone, the
/// command is dropped, unless it is already in a Raft log.
pub(crate) async fn propose_entry<C: Command>(
    host: &impl ServiceHost,
    caller: &Caller,
    command: C,
    mode: ProposalMode,
    link: Option<&CallerLink>,
    entry: &mut Arc<[u8]>,
) -> Result<(Outcome, Option<Applying>), engine::Error> {
    let began = host.now();
    let submitted = submit(host, caller, &command, mode, link, entry);
    // The command is encoded now. Dropping it avoids holding a large value twice during the wait.
    drop(command);
    let outcome = match submitted {
        Ok(receiver) => applied(host, receiver).await,
        Err(error) => Err(error),
    };
    if mode != ProposalMode::UntilKnown {
        host.observe(&RequestEvent::Proposed { op: C::OP, entry, began, outcome: &outcome });
    }
    outcome
}

fn submit(
    host: &impl ServiceHost,
    caller: &Caller,
    command: &impl Command,
    mode: ProposalMode,
    link: Option<&CallerLink>,
    entry: &mut Arc<[u8]>,
) -> Result<oneshot::Receiver<ProposalResult>, engine::Error> {
    // As in etcd, proposals are refused while too many committed entries wait to be applied.
    if host.status().committed().saturating_sub(host.status().applied()) > MAX_GAP {
        host.observe(&RequestEvent::ProposalFailed);
        return Err(engine::Error::TooManyRequests);
    }
    if link.is_some_and(CallerLink::is_abandoned) {
        return Err(engine::Error::Timeout);
    }
    let wait = Wait { caller: link.cloned(), ignores_timeout: mode == ProposalMode::UntilKnown };
    host.submit_entry(wait, |id| {
        // Planted: stale-token-writes.
        let is_planted = planted::is("stale-token-writes") && caller.revision != 0;
        let auth_revision = if is_planted { u64::MAX } else { caller.revision };
        let header = RequestHeader { id: id.0, username: caller.user.clone(), auth_revision };
        let data = raft_request::encode_as(&header, command);
        if data.len() > host.service().settings.max_request_bytes {
            return Err(engine::Error::RequestTooLarge);
        }
        *entry = data;
        let only_in = if let ProposalMode::InTerm(term) = mode { Some(term) } else { None };
        Ok(Proposal { id: id.0, kind: EntryKind::Normal, data: Arc::clone(entry), only_in })
    })
}

/// Waits for the outcome of a submitted entry, and counts it as pending meanwhile.
async fn applied(
    host: &impl ServiceHost,
    receiver: oneshot::Receiver<ProposalResult>,
) -> Result<(Outcome, Option<Applying>), engine::Error> {
    let _pending = host.status().pending_proposal();
    match receiver.await {
        Ok(ProposalResult::Applied(outcome, applying)) => Ok((outcome, applying)),
        Ok(ProposalResult::Failed(error)) => {
            host.observe(&RequestEvent::ProposalFailed);
            Err(error)
        }
        // `Postponed` never reaches a waiter, because the shard keeps such a request and retries it. A closed
        // channel means that the member is stopping.
        Ok(ProposalResult::Postponed) | Err(_) => Err(engine::Error::Stopped),
    }
}
