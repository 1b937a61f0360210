//! Events of the simulation. Every other part schedules or handles them, and none is needed to say what they
//! are.

use bytes::Bytes;
use http::{Request, Response};
use raft::{Message, NodeId};

use super::executor::Task;
use super::pending::Pending;
use super::plan::Time;
use super::requests::{ClientAnswer, ClientRequest, Token};

/// A machine, and the number of its start.
pub(crate) type ProcessId = (usize, u64);

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Event {
    /// An event at the member that runs as this process. If it has ended, connections to it are refused.
    Member(ProcessId, MemberEvent),
    Answer(Token, ClientAnswer),
    /// A client's next step, if it still is at this one.
    Client(usize, u64),
    /// A watcher's next step, if it still is at this one.
    Watcher(usize, u64),
    /// The next request of the clients of authentication.
    Authentication,
    /// The next request of tenants, or of their administrator.
    Tenants,
    /// A fault is injected.
    Fault,
    Repair(Repair),
    /// A machine starts.
    Start(usize),
    Join(JoinEvent),
    /// Connected members exchange the heartbeats of their streams.
    KeepAlive,
    /// Members are compared.
    Compare,
}

/// An event at one member.
#[derive(Debug)]
pub(crate) enum MemberEvent {
    /// The process has started.
    Start,
    /// A suspended thread resumes.
    ResumeThread(ThreadName),
    Tick,
    /// The log has something to write.
    WriteLog,
    Apply,
    /// Applied changes are flushed if that is due.
    Flush,
    Compact,
    ReadLog,
    /// The read with this number has missed the caches, and is repeated.
    ReadDisk(u64),
    Scrub,
    /// The check before a snapshot has ended, and permits it or not.
    MakeSnapshot(NodeId, bool),
    Messages(Vec<(ProcessId, Message)>),
    /// A snapshot with its body, its sender, and the time at which the transfer began.
    SnapshotBody(Box<Message>, Vec<u8>, ProcessId, Time),
    /// The transfer that began at this time has ended, with success or without.
    SnapshotSent(NodeId, Time, bool),
    /// Delayed appends to a member are due.
    SendDeferred(NodeId),
    /// The process of a peer has ended: its connections are closed.
    PeerClosed(NodeId),
    Unreachable(NodeId),
    ClientRequest(Token, Box<ClientRequest>),
    /// A task starts on a shard.
    Spawn(usize, Task),
    /// Tasks of a shard were woken by another thread.
    PollTasks(usize),
    /// A shard has answers or events for its clients.
    PollShard(usize),
    /// A shard ends requests that have waited too long.
    Sweep(usize),
    /// The process resumes after a pause.
    ProcessResumed,
    /// The cluster has removed the member for its repair, and its process restarts.
    RestartForRepair,
    /// The member exits for this reason, since it has found another cluster or history.
    GiveWay(String),
    /// The member with this id was removed, and stops.
    Removed(u64),
}

impl MemberEvent {
    /// The thread that handles it, of a member with so many shards.
    pub(crate) fn thread(&self, shards: usize) -> ThreadName {
        match self {
            MemberEvent::ResumeThread(name) => *name,
            MemberEvent::Start
            | MemberEvent::Tick
            | MemberEvent::Removed(_)
            | MemberEvent::GiveWay(_)
            | MemberEvent::RestartForRepair => ThreadName::Clock,
            MemberEvent::WriteLog => ThreadName::Log,
            MemberEvent::Apply => ThreadName::Apply,
            MemberEvent::Flush => ThreadName::Flush,
            MemberEvent::Compact => ThreadName::Compact,
            MemberEvent::ReadLog | MemberEvent::Scrub => ThreadName::ReadLog,
            MemberEvent::ReadDisk(_) => ThreadName::ReadDisk,
            MemberEvent::MakeSnapshot(..) => ThreadName::MakeSnapshots,
            MemberEvent::SnapshotBody(..) => ThreadName::CheckSnapshots,
            MemberEvent::Messages(_)
            | MemberEvent::SnapshotSent(..)
            | MemberEvent::SendDeferred(_)
            | MemberEvent::PeerClosed(_)
            | MemberEvent::Unreachable(_)
            | MemberEvent::ProcessResumed => ThreadName::Peers,
            MemberEvent::ClientRequest(token, _) => ThreadName::Shard(token.client % shards),
            MemberEvent::PollShard(shard)
            | MemberEvent::Sweep(shard)
            | MemberEvent::Spawn(shard, _)
            | MemberEvent::PollTasks(shard) => ThreadName::Shard(*shard),
        }
    }
}

/// The threads of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ThreadName {
    /// The simulation itself, which reads a member's state between two events.
    World,
    Clock,
    Log,
    Apply,
    Flush,
    Compact,
    ReadLog,
    Peers,
    MakeSnapshots,
    /// Checks snapshots that have arrived.
    CheckSnapshots,
    /// Stands for all threads that wait for the disk: their reads end in any order.
    ReadDisk,
    Shard(usize),
}

impl ThreadName {
    /// Its index among the threads of a process.
    pub(crate) fn index(self) -> usize {
        match self {
            ThreadName::World | ThreadName::Clock => 0,
            ThreadName::Log => 1,
            ThreadName::Apply => 2,
            ThreadName::Flush => 3,
            ThreadName::Compact => 4,
            ThreadName::ReadLog => 5,
            ThreadName::Peers => 6,
            ThreadName::MakeSnapshots => 7,
            ThreadName::CheckSnapshots => 8,
            ThreadName::ReadDisk => 9,
            ThreadName::Shard(number) => 10 + number,
        }
    }

    /// All threads of a process, by index.
    pub(crate) fn all(shards: usize) -> impl Iterator<Item = ThreadName> {
        let others = [
            ThreadName::Clock,
            ThreadName::Log,
            ThreadName::Apply,
            ThreadName::Flush,
            ThreadName::Compact,
            ThreadName::ReadLog,
            ThreadName::Peers,
            ThreadName::MakeSnapshots,
            ThreadName::CheckSnapshots,
            ThreadName::ReadDisk,
        ];
        others.into_iter().chain((0..shards).map(ThreadName::Shard))
    }
}

/// The end of a fault, or its next stage.
#[derive(Debug)]
pub(crate) enum Repair {
    /// These links work again.
    Links(Vec<(usize, usize)>),
    /// These links are cut for a while. Messages under way still arrive.
    Cut(Vec<(usize, usize)>, Time),
    SlowDisk(usize),
    SlowApply(usize),
    FullDisk(usize),
    LostAnswers,
    /// The process is killed, and starts again soon.
    Kill(usize),
}

/// An event of machines that find their cluster by themselves.
#[derive(Debug)]
pub(crate) enum JoinEvent {
    /// The pause of a machine without data is over.
    Resume(ProcessId, Pending<()>),
    /// Its request arrives at a machine.
    Request(usize, Box<Request<Bytes>>, ProcessId, PendingResponse),
    /// The response arrives, or the request times out.
    Response(ProcessId, PendingResponse, Option<Box<Response<Bytes>>>),
    /// An administrator deletes the data of a removed member.
    Wipe(ProcessId),
    /// A disk is lost, or another fault of such machines is injected.
    Fault,
}

/// The response to a request of a process without a running member; none if there is none in time.
pub(crate) type PendingResponse = Pending<Option<Box<Response<Bytes>>>>;
