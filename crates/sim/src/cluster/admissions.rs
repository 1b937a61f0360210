//! The `async` tasks of a simulated member that found its cluster by itself: it publishes its name and, while it leads,
//! admits machines, promotes learners and decides on repairs. That code is the server's, in `joining`.
//!
//! Tasks know nothing of the member. They see a [`LeaderView`] of it, and return [`TaskRequest`]s, which the member's
//! thread turns into proposals and read rounds as `server/joining/admission.rs` does.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::AlarmRequest;
use api::etcdserverpb::alarm_request::AlarmAction;
use api::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use api::raftpb::{ConfChange, ConfChangeType};
use apply::{Alarms, ChangeContext, Cluster, Member, REPAIR_BLOCKED, Repair, Shared};
use joining::{AdmissionError, Admissions, Condition, JoinRequest, Leader, RepairLeader, RepairRequest};
use raft::{Message, Term};

use super::event::{PendingAdmission, ProcessId, RepairAnswer};
use super::network::peer_url;
use super::pending::{Pending, Task, poll};
use super::plan::{MILLISECOND, SECOND, Time};

/// A member counts as disconnected when nothing was received from it for so long.
const DISCONNECTED_AFTER: Time = 2 * SECOND;

/// How often the leader looks for learners to promote.
const LEARNER_INTERVAL: Time = SECOND;

/// The tasks of one member.
pub(crate) struct JoinTasks {
    view: Rc<LeaderView>,
    admissions: Rc<Admissions>,
    /// With the time at which each is dropped.
    running: RefCell<Vec<(Time, Task<()>)>>,
    /// By member: since when messages have come without a break, and when the last one came.
    received: RefCell<BTreeMap<u64, (Time, Time)>>,
}

/// What tasks see of their member, as of the last poll, and what they ask of it.
struct LeaderView {
    id: u64,
    now: Cell<Time>,
    leads: Cell<bool>,
    auto_promote: bool,
    is_damaged: Cell<bool>,
    alarms: RefCell<Arc<Alarms>>,
    cluster: RefCell<Arc<Cluster>>,
    status: RefCell<Option<raft::Status>>,
    connected: RefCell<BTreeMap<u64, Duration>>,
    requests: RefCell<Vec<TaskRequest>>,
}

/// What a task asks of its member.
pub(crate) enum TaskRequest {
    Linearize(Pending<bool>),
    /// With a term, the change enters the log only in that one.
    ChangeMembers(ConfChange, Option<Term>, Pending<bool>),
    Alarm(AlarmRequest, Pending<bool>),
    AskCondition(String, Pending<Option<Condition>>),
    HandOver(u64),
    AnswerRepair(ProcessId, Pending<RepairAnswer>, RepairAnswer),
    PublishAttributes(ClusterMemberAttrSetRequest, Pending<bool>),
    Pause(Time, Pending<()>),
    AnswerAdmission(PendingAdmission, Result<Vec<Member>, AdmissionError>),
}

impl JoinTasks {
    /// The tasks of a member that starts.
    pub(crate) fn new(id: u64, name: String, auto_promote: bool) -> JoinTasks {
        let view = Rc::new(LeaderView {
            id,
            now: Cell::default(),
            leads: Cell::default(),
            auto_promote,
            is_damaged: Cell::default(),
            alarms: RefCell::default(),
            cluster: RefCell::default(),
            status: RefCell::default(),
            connected: RefCell::default(),
            requests: RefCell::default(),
        });
        let (publishing, promoting) = (Rc::clone(&view), Rc::clone(&view));
        let publish: Task<()> = Box::pin(async move { publishing.publish_attributes(name).await });
        let promote: Task<()> = Box::pin(async move {
            if auto_promote {
                joining::promote_learners(&*promoting).await;
            }
            // Tasks have no wakers. One that waits for a lock must be polled again even if nothing else happens.
            loop {
                promoting.pause().await;
            }
        });
        let admissions = Rc::<Admissions>::default();
        let (repairing, decisions) = (Rc::clone(&view), Rc::clone(&admissions));
        let repair: Task<()> = Box::pin(async move { repairing.continue_repairs(&decisions).await });
        let tasks = [publish, repair, promote].into_iter();
        let running = RefCell::new(tasks.map(|task| (Time::MAX, task)).collect());
        JoinTasks { view, admissions, running, received: RefCell::default() }
    }

    /// A damaged process asks for its repair, and waits until `deadline`.
    pub(crate) fn grant_repair(
        &self,
        request: RepairRequest,
        from: ProcessId,
        reply: Pending<RepairAnswer>,
        deadline: Time,
    ) {
        let (view, admissions) = (Rc::clone(&self.view), Rc::clone(&self.admissions));
        let task = async move {
            let answer = joining::grant_repair(&*view, &admissions, &request).await;
            view.requests.borrow_mut().push(TaskRequest::AnswerRepair(from, reply, Some(answer)));
        };
        self.running.borrow_mut().push((deadline, Box::pin(task)));
    }

    /// A machine without data asks for admission, and waits until `deadline`.
    pub(crate) fn admit(&self, request: JoinRequest, pending: PendingAdmission, deadline: Time) {
        let (view, admissions) = (Rc::clone(&self.view), Rc::clone(&self.admissions));
        let task = async move {
            let answer = joining::admit(&*view, &admissions, &request).await;
            view.requests.borrow_mut().push(TaskRequest::AnswerAdmission(pending, answer));
        };
        self.running.borrow_mut().push((deadline, Box::pin(task)));
    }

    /// Notes whose messages have arrived: their senders are connected.
    pub(crate) fn note_received(&self, messages: &[Message], now: Time) {
        let mut received = self.received.borrow_mut();
        for message in messages {
            let (since, last) = received.entry(message.from.0).or_insert((now, now));
            if now > *last + DISCONNECTED_AFTER {
                *since = now;
            }
            *last = now;
        }
    }

    /// The connection to a member is closed.
    pub(crate) fn disconnect(&self, id: u64) {
        self.received.borrow_mut().remove(&id);
    }

    /// Runs all tasks until they wait, on the state that the member has now. Returns what they ask for.
    pub(crate) fn run(
        &self,
        now: Time,
        leads: bool,
        is_damaged: bool,
        shared: &Shared,
        status: raft::Status,
    ) -> Vec<TaskRequest> {
        let view = &self.view;
        view.now.set(now);
        view.leads.set(leads);
        view.is_damaged.set(is_damaged);
        view.cluster.replace(shared.cluster.get());
        view.alarms.replace(shared.alarms.get());
        view.status.replace(Some(status));
        let received = self.received.borrow();
        let connected = received.iter().filter(|(_, (_, last))| now <= *last + DISCONNECTED_AFTER);
        view.connected
            .replace(connected.map(|(id, (since, _))| (*id, Duration::from_micros(now - since))).collect());
        // A server drops the task of a request whose client has gone.
        self.running.borrow_mut().retain_mut(|(deadline, task)| now < *deadline && poll(task).is_none());
        view.requests.take()
    }
}

impl LeaderView {
    /// Asks for something; the future is ready when it is done.
    fn request<T>(&self, request: impl FnOnce(Pending<T>) -> TaskRequest) -> Pending<T> {
        let reply = Pending::default();
        self.requests.borrow_mut().push(request(reply.clone()));
        reply
    }

    /// Changes the members; false if that was refused, or if its outcome is unknown.
    fn change(&self, kind: ConfChangeType, id: u64, context: Option<bytes::Bytes>) -> Pending<bool> {
        let change = ConfChange { id: None, r#type: Some(kind.into()), node_id: Some(id), context };
        self.request(|reply| TaskRequest::ChangeMembers(change, None, reply))
    }

    /// Continues repairs, and hands over while this member is damaged, as `server/repair/leader.rs` does.
    async fn continue_repairs(&self, admissions: &Admissions) {
        loop {
            let is_busy = joining::continue_repairs(self, admissions).await;
            if self.is_damaged.get()
                && self.leads.get()
                && let Some(to) = joining::undamaged_voter(self).await
            {
                self.requests.borrow_mut().push(TaskRequest::HandOver(to));
            }
            let pause = if is_busy { SECOND / 4 } else { 2 * SECOND };
            self.request(|reply| TaskRequest::Pause(pause, reply)).await;
        }
    }

    /// Publishes this member's name and client URLs, as `server/run.rs` does.
    async fn publish_attributes(&self, name: String) {
        let attributes = Attributes { name, client_urls: vec![format!("http://client-{}", self.id)] };
        let request = ClusterMemberAttrSetRequest { member_id: self.id, member_attributes: Some(attributes) };
        while !self.request(TaskRequest::Linearize).await
            || !self.request(|reply| TaskRequest::PublishAttributes(request.clone(), reply)).await
        {
            self.request(|reply| TaskRequest::Pause(10 * MILLISECOND, reply)).await;
        }
    }
}

fn done(is_done: bool) -> Result<(), AdmissionError> {
    is_done.then_some(()).ok_or_else(|| AdmissionError::Refused("it failed".to_owned()))
}

impl Leader for LeaderView {
    fn id(&self) -> u64 {
        self.id
    }

    fn is_leader(&self) -> bool {
        self.leads.get()
    }

    fn cluster(&self) -> Arc<Cluster> {
        Arc::clone(&self.cluster.borrow())
    }

    fn connected_for(&self, id: u64) -> Option<Duration> {
        if id == self.id { Some(Duration::MAX) } else { self.connected.borrow().get(&id).copied() }
    }

    fn max_learners(&self) -> usize {
        1
    }

    fn promotes_learners(&self) -> bool {
        self.auto_promote
    }

    fn raft_status(&self) -> raft::Status {
        self.status.borrow().clone().expect("there is one since the first poll")
    }

    async fn linearize(&self) -> Result<(), AdmissionError> {
        done(self.request(TaskRequest::Linearize).await)
    }

    async fn remove(&self, id: u64) -> Result<(), AdmissionError> {
        done(self.change(ConfChangeType::ConfChangeRemoveNode, id, None).await)
    }

    async fn add_learner(&self, peer_urls: &[String]) -> Result<(Member, Vec<Member>), AdmissionError> {
        // The server hashes the URLs and the time.
        let machine = (0..16).find(|machine| peer_urls.contains(&peer_url(*machine))).unwrap_or_default();
        let id = (self.now.get() / SECOND + 1) << 8 | machine as u64;
        let member = Member { id, peer_urls: peer_urls.to_vec(), is_learner: true, ..Member::default() };
        let context = apply::to_json(&member);
        done(self.change(ConfChangeType::ConfChangeAddLearnerNode, id, Some(context)).await)?;
        Ok((member, self.cluster().members.values().cloned().collect()))
    }

    async fn promote(&self, id: u64) -> Result<(), String> {
        let context = ChangeContext { member: Member { id, ..Member::default() }, is_promote: true };
        let context = apply::to_json(&context);
        let promoted = self.change(ConfChangeType::ConfChangeAddNode, id, Some(context)).await;
        promoted.then_some(()).ok_or_else(|| "it failed".to_owned())
    }

    async fn pause(&self) {
        self.request(|reply| TaskRequest::Pause(LEARNER_INTERVAL, reply)).await;
    }
}

impl RepairLeader for LeaderView {
    fn now(&self) -> Duration {
        Duration::from_micros(self.now.get())
    }

    fn is_damaged(&self) -> bool {
        self.is_damaged.get()
    }

    fn learner_limit(&self) -> usize {
        // One more beside a learner that is meant to remain one.
        self.max_learners() + usize::from(!self.auto_promote)
    }

    async fn condition(&self, url: &str) -> Option<Condition> {
        self.request(|reply| TaskRequest::AskCondition(url.to_owned(), reply)).await
    }

    async fn remove_for_repair(&self, term: Term, id: u64, repair: &Repair) -> Result<(), AdmissionError> {
        let (kind, context) = (ConfChangeType::ConfChangeRemoveNode, Some(apply::to_json(repair)));
        let change = ConfChange { id: None, r#type: Some(kind.into()), node_id: Some(id), context };
        done(self.request(|reply| TaskRequest::ChangeMembers(change, Some(term), reply)).await)
    }

    async fn add_successor(&self, repair: &Repair) -> Result<(), AdmissionError> {
        let context = Some(apply::to_json(&repair.learner()));
        done(self.change(ConfChangeType::ConfChangeAddLearnerNode, repair.successor, context).await)
    }

    fn blocked(&self) -> Vec<u64> {
        self.alarms.borrow().get(REPAIR_BLOCKED).map(|alarm| alarm.member_id).collect()
    }

    async fn set_blocked(&self, id: u64, is_blocked: bool) {
        let action = if is_blocked { AlarmAction::Activate } else { AlarmAction::Deactivate };
        let alarm = AlarmRequest { member_id: id, action: action.into(), alarm: REPAIR_BLOCKED };
        self.request(|reply| TaskRequest::Alarm(alarm, reply)).await;
    }
}
