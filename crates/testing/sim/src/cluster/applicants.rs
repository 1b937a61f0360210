//! Processes without a running member: they look for their cluster, or request a repair.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use clock::Clock;
use controllers::joining::{ClusterToJoin, Grant};
use controllers::repair::rejoin::RejoinError;
use controllers::{Signing, Transport};
use http::{Request, Response};
use peer::client::ClientError;

use super::checks::LogMirror;
use super::controller_host::RecordFile;
use super::empty_starts::Site;
use super::event::{PendingResponse, ProcessId};
use super::member::Identity;
use super::network::machine_at;
use super::pending::{Pending, Task, poll};
use super::plan::Time;
use crate::disk::Disk;

/// The id of the first cluster.
pub(crate) const CLUSTER: u64 = 1;

/// What such a process waits for.
pub(crate) enum Wait {
    /// The response of a machine, at most for this time.
    Response(usize, Box<Request<Bytes>>, Time, PendingResponse),
    Sleep(Time, Pending<()>),
}

/// The clock and the network of such a process. Its waits are queued here for the event loop.
#[derive(Default)]
pub(crate) struct SearchHost {
    now: Cell<Time>,
    waits: RefCell<Vec<Wait>>,
}

impl Clock for SearchHost {
    fn now(&self) -> Duration {
        Duration::from_micros(self.now.get())
    }

    fn sleep(&self, time: Duration) -> impl Future<Output = ()> + Send {
        let expired = Pending::default();
        self.waits.borrow_mut().push(Wait::Sleep(time.as_micros() as Time, expired.clone()));
        expired
    }
}

impl Transport for SearchHost {
    async fn send(
        &self,
        url: &str,
        request: Request<Bytes>,
        _: Signing,
        limit: Duration,
    ) -> Result<Response<Bytes>, ClientError> {
        let response = PendingResponse::default();
        let limit = limit.as_micros() as Time;
        self.waits.borrow_mut().push(Wait::Response(
            machine_at(url),
            request.into(),
            limit,
            response.clone(),
        ));
        response.await.map(|response| *response).ok_or(ClientError::TimedOut)
    }
}

/// The result of a [`Search`].
pub(crate) enum Outcome {
    Cluster(ClusterToJoin),
    /// An attempt to restore has ended. The names of the founders, in case there are no backups.
    ReadBackups(Vec<String>),
    /// Whether a cluster confirms the removal of the machine's member.
    Removal(bool),
    Rejoined(Result<Option<Grant>, RejoinError>),
    /// The process has reported that it cannot be repaired, and exits.
    NotRepaired,
}

/// A machine without data that looks for its cluster, or a damaged one that requests its repair.
pub(crate) struct Search {
    pub(crate) process_id: ProcessId,
    task: Task<Outcome>,
    host: Rc<SearchHost>,
}

impl Search {
    pub(crate) fn new(
        process_id: ProcessId,
        work: impl AsyncFnOnce(&SearchHost) -> Outcome + 'static,
    ) -> Search {
        let host = Rc::<SearchHost>::default();
        let own = Rc::clone(&host);
        Search { process_id, task: Box::pin(async move { work(&own).await }), host }
    }

    /// Runs the search until it waits. Returns its result if it is done, and its new waits.
    pub(crate) fn run(&mut self, now: Time) -> (Option<Outcome>, Vec<Wait>) {
        self.host.now.set(now);
        (poll(&mut self.task), self.host.waits.take())
    }
}

/// A disk that was taken out of its machine, and what the checks know of it.
pub(crate) struct RemovedDisk {
    pub(crate) disk: Disk,
    pub(crate) identity: Identity,
    pub(crate) record: RecordFile,
    pub(crate) durable: LogMirror,
    pub(crate) first_unsynced: Option<u64>,
}

/// What has become of the requests for repairs in a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct RepairCounts {
    /// Repairs that were granted.
    pub granted: u64,
    /// Those among them that were granted while another member was damaged.
    pub beside_another: u64,
    /// Members that were blocked in the end.
    pub blocked: u64,
    /// Requests of removed members and of copies that were refused.
    pub refused: u64,
}

/// The machines of a cluster in which nobody is a member at first.
#[derive(Default)]
pub(crate) struct Joining {
    pub(crate) founders: usize,
    pub(crate) searches: BTreeMap<usize, Search>,
    /// Pairs of machines of which the first cannot resolve the address of the second.
    pub(crate) unresolved: BTreeSet<(usize, usize)>,
    /// Disks that may come back, by machine.
    pub(crate) removed_disks: BTreeMap<usize, RemovedDisk>,
    /// Members that have started without data.
    pub(crate) started_empty: BTreeSet<u64>,
    /// What has become of requests for repairs.
    pub(crate) repairs: RepairCounts,
    /// The machine after the founders is a learner with a name of its own.
    pub(crate) has_learner: bool,
    /// The machine whose removal the operator has requested.
    pub(crate) dismissed: Option<usize>,
    /// Machines whose members were removed for good.
    pub(crate) locked_out: BTreeSet<usize>,
    /// All founders know that the cluster serves: from then on disks may be lost.
    pub(crate) serves: bool,
    /// With `--restore-if-empty`, whether there are backups.
    pub(crate) has_backups: Option<bool>,
    /// With `--backup-url` alone, what the machines find there.
    pub(crate) site: Option<Rc<Site>>,
}

impl Joining {
    /// The name of a machine. There is one machine more than founders, and it has the name of the first one.
    pub(crate) fn name(&self, machine: usize) -> String {
        format!("m{}", if self.has_learner { machine } else { machine % self.founders })
    }
}
