//! Machines without data, which run the code of `joining` until they have bootstrapped their cluster or joined it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use joining::{Applicant, Found, Grant, JoinRequest, Network, Probe, RepairError, RepairRequest};

use super::checks::LogMirror;
use super::disk::Disk;
use super::event::{Admission, ProcessId, RepairAnswer};
use super::member::Identity;
use super::network::peer_url;
use super::pending::{Pending, Task, poll};

/// The id of the only cluster.
pub(crate) const CLUSTER: u64 = 1;

/// What a machine without data asks of the network.
pub(crate) enum Question {
    Probe(String, Pending<Probe>),
    Admission(String, JoinRequest, Pending<Admission>),
    Repair(String, RepairRequest, Pending<RepairAnswer>),
    Pause(Pending<()>),
}

/// The network as the code of `joining` sees it: questions wait here for the event loop.
#[derive(Clone, Default)]
struct Questions(Rc<RefCell<Vec<Question>>>);

impl Questions {
    fn ask<T>(&self, question: impl FnOnce(Pending<T>) -> Question) -> Pending<T> {
        let reply = Pending::default();
        self.0.borrow_mut().push(question(reply.clone()));
        reply
    }
}

impl Network for Questions {
    async fn probe(&self, url: &str) -> Probe {
        self.ask(|reply| Question::Probe(url.to_owned(), reply)).await
    }

    async fn request_admission(&self, url: &str, request: &JoinRequest) -> Admission {
        self.ask(|reply| Question::Admission(url.to_owned(), request.clone(), reply)).await
    }

    async fn request_repair(&self, url: &str, request: &RepairRequest) -> RepairAnswer {
        self.ask(|reply| Question::Repair(url.to_owned(), request.clone(), reply)).await
    }

    async fn pause(&self) {
        self.ask(Question::Pause).await;
    }
}

/// The result of a [`Search`].
pub(crate) enum Outcome {
    Cluster(Found),
    Repair(Result<Grant, RepairError>),
}

/// A machine without data that looks for its cluster, or a damaged one that asks for its repair.
pub(crate) struct Search {
    pub(crate) process_id: ProcessId,
    /// None for a repair.
    pub(crate) applicant: Option<Applicant>,
    task: Task<Outcome>,
    questions: Questions,
}

impl Search {
    pub(crate) fn new(process_id: ProcessId, applicant: Applicant) -> Search {
        let questions = Questions::default();
        let (own, network, url) = (applicant.clone(), questions.clone(), peer_url(process_id.0));
        let task: Task<Outcome> = Box::pin(async move {
            Outcome::Cluster(joining::find_cluster(&own, CLUSTER, &[url], &network).await)
        });
        Search { process_id, applicant: Some(applicant), task, questions }
    }

    /// One round of a damaged machine's requests.
    pub(crate) fn for_repair(
        process_id: ProcessId,
        addresses: Vec<String>,
        request: RepairRequest,
    ) -> Search {
        let questions = Questions::default();
        let network = questions.clone();
        let task: Task<Outcome> = Box::pin(async move {
            Outcome::Repair(joining::request_repair(CLUSTER, &addresses, &request, &network).await)
        });
        Search { process_id, applicant: None, task, questions }
    }

    /// Runs the search until it waits. Returns the cluster if it is found, and new questions.
    pub(crate) fn run(&mut self) -> (Option<Outcome>, Vec<Question>) {
        (poll(&mut self.task), self.questions.0.take())
    }
}

/// A disk that was taken out of its machine, and what the checks know of it.
pub(crate) struct RemovedDisk {
    pub(crate) disk: Disk,
    pub(crate) identity: Identity,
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
}

impl Joining {
    /// The name of a machine. There is one machine more than founders, and it has the name of the first one.
    pub(crate) fn name(&self, machine: usize) -> String {
        format!("m{}", if self.has_learner { machine } else { machine % self.founders })
    }
}
