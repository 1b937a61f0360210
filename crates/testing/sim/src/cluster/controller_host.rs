//! A simulated member as the host of its [`controllers`]: their settings, connections and files.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use api::access;
use api::raft_request::Command;
use apply::Rejection;
use apply::backups::{Flags, KeyFlag};
use auth::Caller;
use backend::ScrubCursor;
use bytes::Bytes;
use clock::Clock;
use controllers::backups::QuorumRequests;
use controllers::compaction::CompactionProgress;
use controllers::identity::SharedIdentity;
use controllers::joining::Joins;
use controllers::leadership::{self, LeaderState};
use controllers::repair::record::{LastRepair, RepairBlocker, RepairRecord};
use controllers::repair::{RepairFiles, Repairs};
use controllers::snapshots::Snapshots;
use controllers::{
    AutoCompaction, CompactionHost, ControllerSettings, CorruptionHost, IdentityHost, LocalMember,
    Measurement, MembershipHost, Phases, ProposalError, RepairHost, ScrubHost, Signing, Transport,
};
use engine::{Engine, Error};
use http::{HeaderValue, Request, Response, StatusCode};
use mvcc::{HashKv, ReadError};
use peer::client::ClientError;
use peer::{Health, Quality};
use raft::{Change, Term};
use service::consensus::{self, ProposalMode};

use super::checks::Violation;
use super::floors::LONGEST_AGO;
use super::member::STORE;
use super::network::{machine_at, peer_url};
use super::plan::{Plan, SECOND, Time};
use super::sim_thread::Thread;
use super::tenants;

/// A member counts as disconnected when nothing was received from it for so long.
const DISCONNECTED_AFTER: Time = 2 * SECOND;

/// The state of one member's duties.
pub(crate) struct ControllerState {
    pub(crate) settings: ControllerSettings,
    pub(crate) identity: SharedIdentity,
    pub(crate) phases: Phases,
    pub(crate) leadership: LeaderState,
    pub(crate) compaction: CompactionProgress,
    pub(crate) snapshots: Snapshots,
    pub(crate) repairs: Repairs,
    pub(crate) backups: QuorumRequests,
    joins: Joins,
    record: RecordFile,
    /// By member: since when messages have arrived without a break, and when the last one did.
    received: RefCell<BTreeMap<u64, (Time, Time)>>,
    /// By member: the health of its link, and the time of the next probe.
    probes: RefCell<BTreeMap<u64, (Health, Duration)>>,
}

impl ControllerState {
    pub(crate) fn new(
        settings: ControllerSettings,
        identity: SharedIdentity,
        record: RecordFile,
        process: u64,
    ) -> ControllerState {
        ControllerState {
            settings,
            identity,
            phases: Phases::default(),
            leadership: LeaderState::default(),
            compaction: CompactionProgress::default(),
            snapshots: Snapshots::default(),
            repairs: Repairs::new(process),
            backups: QuorumRequests::default(),
            joins: Joins::default(),
            record,
            received: RefCell::default(),
            probes: RefCell::default(),
        }
    }

    /// Notes that something has arrived from a member, which is therefore connected.
    pub(crate) fn note_received(&self, id: u64, now: Time) {
        let mut received = self.received.borrow_mut();
        let (since, last) = received.entry(id).or_insert((now, now));
        if now > *last + DISCONNECTED_AFTER {
            *since = now;
        }
        *last = now;
    }

    /// The connection to a member is closed.
    pub(crate) fn disconnect(&self, id: u64) {
        self.received.borrow_mut().remove(&id);
    }
}

/// The flags of the member on a machine. Only a machine that was started with `--join` has a name of its own.
pub(crate) fn settings(plan: &Plan, machine: usize, name: Option<&str>) -> ControllerSettings {
    let joins = name.is_some();
    // Two of five members may lose their disks at once. They must return one by one even if the limit allows
    // both.
    let may_lose_two = plan.auto_promote && plan.members == 5;
    let max_learners = match &plan.etcd {
        // etcd logs every request for a learner.
        Some(etcd) if etcd.machines.contains(&machine) => usize::MAX,
        Some(etcd) => etcd.max_learners_of_cairn,
        None if joins => 1 + usize::from(may_lose_two),
        None => 3,
    };
    ControllerSettings {
        is_client_host_detected: false,
        rejoin_token: String::new(),
        name: name.map_or_else(|| format!("m{machine}"), str::to_owned),
        peer_urls: vec![peer_url(machine)],
        client_urls: vec![format!("http://m{machine}:2379")],
        join: (0..plan.members).filter(|_| joins).map(peer_url).collect(),
        initial_cluster: BTreeMap::new(),
        lone_start_delay: Duration::from_millis(250),
        // With authentication, machines need it to join and to be repaired.
        secret: match plan.tenants {
            true => peer::Secret::parse("the-secret-of-a-simulated-cluster").expect("a valid secret"),
            false => peer::Secret::default(),
        },
        has_client_certificates: false,
        metrics_tenant_names: false,
        heartbeat: Duration::from_micros(plan.tick),
        election_timeout: Duration::from_micros(plan.election_timeout()),
        pre_vote: true,
        quorum_shortcuts: true,
        catchup_entries: plan.catch_up,
        initial_election_tick_advance: true,
        preferred_leaders: plan.preferred_leaders.iter().map(|machine| format!("m{machine}")).collect(),
        leader_placement: true,
        force_new_cluster: false,
        force_new_cluster_drop_writes: false,
        is_force_ignored: false,
        auto_promote: joins && plan.auto_promote,
        auto_replace: joins,
        auto_repair: joins,
        strict_reconfig_check: true,
        max_learners,
        downgrade_check: Duration::from_secs(5),
        auto_compaction: plan.retention.map_or(AutoCompaction::Off, AutoCompaction::Periodic),
        keep_history: Duration::from_secs(if plan.quota.is_some() { 3_600 } else { 0 }),
        backups: plan.key_holders.contains(&machine).then_some(Flags { key: KeyFlag::Key, retention: None }),
        compaction_batch: plan.compaction_batch,
        compact_hash_check: true,
        compact_hash_check_time: Duration::from_secs(20),
        initial_corrupt_check: false,
        corrupt_check: plan.corrupt_check,
        sum_interval: Duration::from_secs(5),
    }
}

/// The `repair.json` of a machine. The world exchanges the disk when a repair is granted, so nothing is
/// renamed.
#[derive(Clone, Default)]
pub(crate) struct RecordFile(Rc<RefCell<RepairRecord>>);

impl RecordFile {
    /// A copy that changes independently.
    pub(crate) fn copy(&self) -> RecordFile {
        RecordFile(Rc::new(RefCell::new(self.read_record())))
    }
}

impl RepairFiles for RecordFile {
    fn read_record(&self) -> RepairRecord {
        self.0.borrow().clone()
    }

    fn update_record(&self, change: impl FnOnce(&mut RepairRecord)) -> io::Result<()> {
        change(&mut self.0.borrow_mut());
        Ok(())
    }

    fn check_replaceable(&self) -> Result<(), RepairBlocker> {
        Ok(())
    }

    fn has_data(&self) -> bool {
        true
    }

    fn has_begun_to_set_aside(&self, _: &LastRepair) -> bool {
        false
    }

    fn set_aside(&self, _: &LastRepair) -> io::Result<()> {
        Ok(())
    }
}

/// The response of a process whose member does not run.
pub(crate) fn unavailable(body: Bytes) -> Response<Bytes> {
    let mut response = Response::new(body);
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}

/// Handles a request on the peer port.
pub(crate) async fn respond(thread: &Thread<'_>, mut request: Request<Bytes>) -> Response<Bytes> {
    if let Some(response) = thread.respond_as_etcd(&request) {
        return response;
    }
    // All machines of a run have the same one.
    let caller = access::Caller {
        is_signed: thread.member.controllers.settings.secret.is_set(),
        ..Default::default()
    };
    request.extensions_mut().insert(caller);
    let route = access::Route::find(access::Port::Peer, request.uri().path()).expect("a path of the table");
    match controllers::calls::refusal(thread, route, caller) {
        Some(refusal) => refusal,
        None => controllers::calls::respond(thread, route, &request)
            .await
            .expect("only duties send such requests"),
    }
}

impl Transport for Thread<'_> {
    async fn send(
        &self,
        url: &str,
        request: Request<Bytes>,
        _: Signing,
        limit: Duration,
    ) -> Result<Response<Bytes>, ClientError> {
        let from = self.member.process_id.0;
        let to = machine_at(url);
        let Some(body) = self.env(|env| env.placeholders.get(&to).cloned()) else {
            let response = self.call_peer(to, limit, |peer| Box::pin(respond(peer, request)));
            return response.await.ok_or(ClientError::TimedOut);
        };
        let round_trip = self.env(|env| {
            let now = env.now();
            let arrival = env.network.send(from, to, now, &mut env.random)[0]?;
            Some(Duration::from_micros(env.network.send(to, from, arrival, &mut env.random)[0]? - now))
        });
        let round_trip = round_trip.filter(|time| *time < limit);
        Clock::sleep(self, round_trip.unwrap_or(limit)).await;
        round_trip.map(|_| unavailable(body)).ok_or(ClientError::TimedOut)
    }
}

impl LocalMember for Thread<'_> {
    fn engine(&self) -> &Engine {
        &self.member.engine
    }

    fn settings(&self) -> &ControllerSettings {
        &self.member.controllers.settings
    }

    fn phases(&self) -> &Phases {
        &self.member.controllers.phases
    }

    fn unix_time(&self) -> i64 {
        self.env(|env| env.unix_time(self.member.process_id.0))
    }

    async fn commit(&self, command: impl Command, only_in: Option<Term>) -> Result<(), ProposalError> {
        tenants::check_proposal(self, &command);
        let mode = only_in.map_or(ProposalMode::Normal, ProposalMode::InTerm);
        let outcome = consensus::propose(self, &Caller::default(), command, mode).await?;
        outcome.map(drop).map_err(ProposalError::Rejected)
    }

    async fn linearize(&self) -> Result<(), Error> {
        Thread::linearize(self).await
    }

    fn measure(&self, _: Measurement<'_>) {}
}

impl MembershipHost for Thread<'_> {
    async fn propose_change(
        &self,
        change: Change,
        context: Vec<u8>,
        only_in: Option<Term>,
    ) -> Result<Result<Vec<apply::Member>, Rejection>, Error> {
        consensus::propose_change(self, change, context, only_in).await
    }

    fn connected_for(&self, id: u64) -> Option<Duration> {
        let (since, last) = *self.member.controllers.received.borrow().get(&id)?;
        let now = self.env(|env| env.now());
        (now <= last + DISCONNECTED_AFTER).then(|| Duration::from_micros(now - since))
    }

    fn connected_url(&self, _: u64) -> Option<String> {
        None
    }

    fn raft_status(&self) -> raft::Status {
        engine::status(self)
    }

    fn successor(&self, candidates: &[raft::NodeId]) -> Option<raft::NodeId> {
        engine::query_raft(self, |raft| raft.successor(candidates))?
    }

    fn round_trip(&self, id: u64) -> Option<Duration> {
        let other = machine_at(self.cluster().members.get(&id)?.peer_urls.first()?);
        Some(Duration::from_micros(self.env(|env| env.network.round_trip(self.member.process_id.0, other))))
    }

    /// Makes the probe that is due. Each tick calls this for every voter.
    fn link_quality(&self, id: u64) -> Quality {
        let own = self.member.process_id.0;
        let now = Clock::now(self);
        let other = self.env(|env| env.machines.get(&id).copied().filter(|_| env.plan.probes_links));
        let Some(other) = other else { return Quality::Good };
        let mut probes = self.member.controllers.probes.borrow_mut();
        let (health, due) = probes
            .entry(id)
            .or_insert((Health::new(self.member.controllers.settings.election_timeout, now), now));
        if now >= *due {
            let is_lost = self.env(|env| {
                let [there, back] = [*env.network.link(own, other), *env.network.link(other, own)];
                there.drops_large
                    || [there, back].iter().any(|link| link.cut || env.random.below(1000) < link.loss)
            });
            match self.connected_for(id) {
                None => health.failed(now),
                Some(_) if is_lost => health.missed(now),
                Some(_) => health.responded(now, Duration::ZERO, false),
            }
            // A real probe has waited before it is a miss.
            *due = now + health.interval() * if is_lost { 2 } else { 1 };
        }
        health.quality(now)
    }

    fn is_unreachable(&self) -> bool {
        false
    }

    fn oldest_etcd(&self) -> Option<peer::EtcdVersion> {
        self.oldest_known_etcd()
    }

    fn transfer_leader(&self, to: u64) {
        leadership::start_transfer(self, to);
    }

    fn leadership(&self) -> &LeaderState {
        &self.member.controllers.leadership
    }

    fn joins(&self) -> &Joins {
        &self.member.controllers.joins
    }

    async fn require_root(&self, token: Option<&str>) -> Result<(), Rejection> {
        Ok(service::access::require_root(self, token).await?)
    }
}

impl CompactionHost for Thread<'_> {
    fn compaction(&self) -> &CompactionProgress {
        &self.member.controllers.compaction
    }

    fn revision_ago(&self, ago: Duration) -> Option<i64> {
        if self.env(|env| env.plan.quota.is_some()) {
            return None;
        }
        let revision = self.env(|env| env.checks.revision_ago(env.now(), ago.min(LONGEST_AGO)))?;
        Some(revision.min(self.store().current_revision()))
    }
}

impl CorruptionHost for Thread<'_> {
    async fn hash_kv(&self, revision: i64) -> Result<HashKv, ReadError> {
        let hash = self.store().hash_kv_with(revision, controllers::corruption::long_values(self))?;
        let is_wrong = self.env(|env| env.wrong_hashes == Some(self.member.id));
        // A wrong hash stands for a key that no other member has.
        Ok(HashKv {
            hash: hash.hash ^ u32::from(is_wrong),
            is_ambiguous: hash.is_ambiguous && !is_wrong,
            ..hash
        })
    }

    fn first_state(&self) -> Option<HeaderValue> {
        self.shared_identity().lock().origin_name()?.parse().ok()
    }

    fn damage(&self) -> Option<String> {
        self.member.controllers.repairs.damage(self.member.engine.backend())
    }
}

impl RepairHost for Thread<'_> {
    type Files = RecordFile;

    fn certificate(&self) -> access::Certificate {
        access::Certificate::None
    }

    fn repairs(&self) -> &Repairs {
        &self.member.controllers.repairs
    }

    fn files(&self) -> &RecordFile {
        &self.member.controllers.record
    }

    fn data_dir(&self) -> datadir::DataDir {
        super::member::data_dir(&self.member.disk)
    }

    fn refuse_keys(&self, reason: Option<&str>) {
        let id = self.member.id;
        if reason.is_some() && self.env(|env| env.outvoted != Some(id)) {
            self.env(|env| env.check(Err(Violation(format!("the healthy member {id:x} serves no keys")))));
        }
        self.member.service.gate.set(service::gate::Cause::Differs, reason.map(str::to_owned));
    }

    async fn with_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&RecordFile, &Repairs) -> T + Send + 'static,
    ) -> io::Result<T> {
        Ok(work(self.files(), self.repairs()))
    }
}

impl IdentityHost for Thread<'_> {
    fn shared_identity(&self) -> &SharedIdentity {
        &self.member.controllers.identity
    }

    fn dials(&self, id: u64) -> bool {
        !self.cluster().removed.contains(&id)
    }

    fn unix_millis(&self) -> u64 {
        self.env(|env| env.unix_millis(self.member.process_id.0))
    }
}

impl ScrubHost for Thread<'_> {
    fn scrub_store(&self, from: &ScrubCursor, bytes: usize) -> Result<Option<ScrubCursor>, backend::Error> {
        let file = self.member.disk.storage(Path::new(STORE));
        let open = || Ok(|bytes: &mut [u8], offset| wal::DiskFile::read_at(&file, bytes, offset));
        self.member.engine.backend().file().scrub_with(open, from, bytes)
    }
}
