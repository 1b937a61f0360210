//! The checks before a change of members, the admission of machines, and the leader's checks of versions.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::support::{
    MemberSetup, RunningMember, TIMEOUT, leader, ready, start_cluster, start_cluster_with, stop_all,
    wait_until, with_duties,
};
use api::membershippb::DowngradeInfoSetRequest;
use api::raft_request::Command;
use apply::{Cluster, Rejection};
use bytes::Bytes;
use controllers::calls::members;
use controllers::joining::{self, HEALTHY, Joins, Probe};
use controllers::leadership::LeaderState;
use controllers::membership::{self, versions};
use controllers::{LocalMember, Measurement, MembershipHost, Phases, ProposalError, Signing, Transport};
use futures_util::FutureExt as _;
use http::{Request, Response, StatusCode};
use parking_lot::Mutex;
use peer::client::{self, ClientError};
use raft::{Change, ChangeKind, ConfChange, Index, NodeId, Term};
use server::{ChangeError, Config, ControllerSettings, Error, Member, Secret};

/// How much later than requested a timer of [`Staged`] fires.
const LATE: Duration = Duration::from_micros(1);

/// Member 1 of a staged cluster, in the role that a real member has. Its requests fail, its transfers never
/// complete, its proposals are only recorded, and its clock advances only while it sleeps.
struct Staged<'a> {
    real: &'a Member,
    word: &'a str,
    cluster: Arc<Cluster>,
    peers: Vec<raft::PeerStatus>,
    now: Mutex<Duration>,
    requested: Mutex<Vec<String>>,
    proposed: Mutex<Vec<u8>>,
}

impl<'a> Staged<'a> {
    /// `word` has a letter per member, with IDs from 1. Voters are `H` (healthy), `N` (newly connected), `D`
    /// (down) or `v` (never started). Learners are `L` (connected) or `l` (down).
    fn new(real: &'a RunningMember, word: &'a str) -> Self {
        let mut cluster = Cluster::default();
        for (id, letter) in (1..).zip(word.chars()) {
            let name = if letter == 'v' { String::new() } else { format!("m{id}") };
            let is_learner = "Ll".contains(letter);
            cluster.members.insert(id, apply::Member { id, name, is_learner, ..Default::default() });
            let conf = &mut cluster.conf_state;
            if is_learner { &mut conf.learners } else { &mut conf.voters }.push(NodeId(id));
        }
        Self {
            real: real.member(),
            word,
            cluster: Arc::new(cluster),
            peers: Vec::new(),
            now: Mutex::default(),
            requested: Mutex::default(),
            proposed: Mutex::default(),
        }
    }

    fn keeps_quorum(&self, kind: ChangeKind, id: u64, context: &[u8]) -> bool {
        let change = Change { kind, node: NodeId(id) };
        membership::keeps_quorum(self, &ConfChange { id: 0, change, context: context.to_vec().into() })
    }
}

impl clock::Clock for Staged<'_> {
    fn now(&self) -> Duration {
        *self.now.lock()
    }

    async fn sleep(&self, time: Duration) {
        *self.now.lock() += time + LATE;
        assert!(*self.now.lock() < Duration::from_secs(60), "the request never times out");
    }
}

impl Transport for Staged<'_> {
    async fn send(
        &self,
        url: &str,
        _: Request<Bytes>,
        _: Signing,
        _: Duration,
    ) -> Result<Response<Bytes>, ClientError> {
        self.requested.lock().push(url.to_owned());
        Err(ClientError::TimedOut)
    }
}

impl LocalMember for Staged<'_> {
    fn engine(&self) -> &engine::Engine {
        LocalMember::engine(self.real)
    }

    fn settings(&self) -> &ControllerSettings {
        &self.real.config().duties
    }

    fn phases(&self) -> &Phases {
        LocalMember::phases(self.real)
    }

    fn unix_time(&self) -> i64 {
        0
    }

    async fn commit(&self, _: impl Command, _: Option<Term>) -> Result<(), ProposalError> {
        Ok(())
    }

    async fn linearize(&self) -> Result<(), Error> {
        Ok(())
    }

    fn measure(&self, _: Measurement<'_>) {}

    fn id(&self) -> u64 {
        1
    }

    fn cluster(&self) -> Arc<Cluster> {
        Arc::clone(&self.cluster)
    }
}

impl MembershipHost for Staged<'_> {
    async fn propose_change(
        &self,
        _: Change,
        context: Vec<u8>,
        _: Option<Term>,
    ) -> Result<Result<Vec<apply::Member>, Rejection>, Error> {
        *self.proposed.lock() = context;
        Ok(Ok(Vec::new()))
    }

    fn connected_for(&self, id: u64) -> Option<Duration> {
        match (1..).zip(self.word.chars()).find(|(other, _)| *other == id)?.1 {
            'H' | 'L' => Some(2 * HEALTHY),
            'N' => Some(HEALTHY / 2),
            _ => None,
        }
    }

    fn connected_url(&self, _: u64) -> Option<String> {
        None
    }

    fn raft_status(&self) -> raft::Status {
        raft::Status { stable: Index(100), peers: self.peers.clone(), ..self.real.raft_status() }
    }

    fn successor(&self, _: &[NodeId]) -> Option<NodeId> {
        None
    }

    fn round_trip(&self, _: u64) -> Option<Duration> {
        None
    }

    fn link_quality(&self, id: u64) -> peer::Quality {
        self.real.link_quality(id)
    }

    fn is_unreachable(&self) -> bool {
        false
    }

    fn transfer_leader(&self, _: u64) {}

    fn leadership(&self) -> &LeaderState {
        MembershipHost::leadership(self.real)
    }

    fn joins(&self) -> &Joins {
        MembershipHost::joins(self.real)
    }

    async fn require_root(&self, _: Option<&str>) -> Result<(), Rejection> {
        Ok(())
    }
}

/// The result of a request to a [`Staged`] member, which never waits.
fn at_once<T>(request: impl Future<Output = T>) -> T {
    request.now_or_never().unwrap()
}

/// The leader checks again before the change enters the log, with the same result.
#[test]
fn a_change_must_leave_a_running_quorum() {
    use ChangeError::{NotEnoughStarted, Unhealthy};
    let directory = tempfile::tempdir().unwrap();
    let members = start_cluster(directory.path(), &["a"]);
    for (word, is_learner, expected) in [
        ("H", false, Ok(())),
        ("HHH", false, Ok(())),
        ("HHHH", false, Ok(())),
        ("HHHD", false, Ok(())),
        ("HHD", false, Err(Unhealthy)),
        ("HHN", false, Err(Unhealthy)),
        ("HHv", false, Err(NotEnoughStarted)),
        ("HHv", true, Err(Unhealthy)),
    ] {
        let host = Staged::new(&members[0], word);
        let added = at_once(membership::add(&host, &["unix://new:2380".to_owned()], is_learner));
        assert_eq!(added.map(drop), expected, "adding to {word}");
        assert_eq!(host.keeps_quorum(ChangeKind::AddNode, 9, b""), expected.is_ok(), "adding to {word}");
    }
    for (word, id, expected) in [
        ("HHH", 2, Ok(())),
        ("HHHHH", 2, Ok(())),
        ("HHD", 3, Ok(())),
        ("HHDL", 4, Ok(())),
        ("HHD", 2, Err(Unhealthy)),
        ("HHv", 2, Err(NotEnoughStarted)),
    ] {
        let host = Staged::new(&members[0], word);
        assert_eq!(at_once(membership::remove(&host, id)).map(drop), expected, "removing {id} of {word}");
        assert_eq!(host.keeps_quorum(ChangeKind::RemoveNode, id, b""), expected.is_ok(), "{id} of {word}");
    }
    let host = Staged::new(&members[0], "HHDL");
    assert!(host.keeps_quorum(ChangeKind::AddNode, 4, b""), "a promotion has its own check");
    assert!(host.keeps_quorum(ChangeKind::RemoveNode, 2, b"{}"), "a repair has its own check");
    assert_eq!(host.oldest_etcd(), None, "a host that reports no etcd has only Cairn as peers");
    stop_all(members);
}

#[test]
fn only_a_running_learner_with_nine_tenths_of_the_log_is_promoted() {
    let directory = tempfile::tempdir().unwrap();
    let members = start_cluster(directory.path(), &["a"]);
    let rejected = |rejection| Err(ChangeError::Rejected(rejection));
    for (word, id, active, matched, expected) in [
        ("HL", 2, false, 90, Ok(())),
        ("Hl", 2, true, 90, Ok(())),
        ("HL", 2, true, 89, Err(ChangeError::LearnerNotReady)),
        ("Hl", 2, false, 100, Err(ChangeError::LearnerNotReady)),
        ("HD", 2, false, 0, rejected(Rejection::MemberNotLearner)),
        ("HL", 1, true, 100, rejected(Rejection::MemberNotLearner)),
        ("HL", 3, true, 100, rejected(Rejection::MemberNotFound)),
    ] {
        let mut host = Staged::new(&members[0], word);
        host.peers.push(raft::PeerStatus {
            id: NodeId(2),
            matched: Index(matched),
            next: Index(matched + 1),
            flow: raft::FlowKind::Replicate,
            window: 0,
            window_bytes: 0,
            active,
            learner: membership::is_learner(&host.cluster, 2),
        });
        let promoted = at_once(membership::promote(&host, id, None));
        assert_eq!(promoted.map(drop), expected, "{id} of {word} at index {matched}");
        if expected.is_ok() {
            // etcd reads the learner's ID from the context.
            assert_eq!(*host.proposed.lock(), br#"{"id":2,"peerURLs":null,"isPromote":true}"#);
        }
    }
    stop_all(members);
}

#[test]
fn a_forwarded_promotion_and_a_transfer_last_until_the_request_timeout() {
    let directory = tempfile::tempdir().unwrap();
    let members = start_cluster(directory.path(), &["a", "b"]);
    let at = leader(&members);
    let leading = &members[at];
    let following = &members[1 - at];
    wait_until("it knows the leader", || following.member().raft().leader() == leading.id());
    let timeout = leading.member().config().request_timeout();
    let retry = Duration::from_millis(50);

    let host = Staged { cluster: following.member().cluster(), ..Staged::new(following, "") };
    assert_eq!(at_once(membership::promote(&host, 9, None)), Err(Error::Timeout.into()));
    assert!((timeout - retry..=timeout + LATE).contains(&*host.now.lock()), "{:?}", host.now);
    assert_eq!(host.requested.lock().last(), Some(&leading.setup.url));

    let host = Staged::new(leading, "HD");
    assert_eq!(at_once(membership::move_leader(&host, 2)), Err(Error::TimeoutLeaderTransfer));
    assert!((timeout..timeout + retry).contains(&*host.now.lock()), "{:?}", host.now);
    stop_all(members);
}

/// A replica, with the peer URLs of its former cluster if it was a member.
struct Replica(Option<Vec<String>>);

impl Transport for Replica {
    async fn send(
        &self,
        _: &str,
        _: Request<Bytes>,
        _: Signing,
        _: Duration,
    ) -> Result<Response<Bytes>, ClientError> {
        Ok(members::of_replica(self.0.clone()))
    }
}

#[test]
fn a_former_member_refers_a_machine_to_the_present_members() {
    let urls = vec!["http://a.invalid:2380".to_owned(), "http://b.invalid:2380".to_owned()];
    let found = at_once(joining::probe(&Replica(Some(urls.clone())), ""));
    assert!(matches!(&found, Probe::FormerMember(moved_to) if *moved_to == urls), "{found:?}");
    assert!(matches!(at_once(joining::probe(&Replica(None), "")), Probe::Unreachable));
}

#[test]
fn a_member_does_not_join_a_cluster_whose_version_is_unknown() {
    let mut cluster = Cluster::default();
    let peer_urls = vec!["http://a.invalid:2380".to_owned()];
    cluster.members.insert(2, apply::Member { id: 2, peer_urls, ..Default::default() });
    assert!(!at_once(versions::is_compatible(&Replica(None), &cluster, 1, TIMEOUT)));
}

/// Asks a member to admit the machine at `url`. Returns the status and the text of the response.
fn ask_to_join(asked: &RunningMember, url: &str, signing: Signing) -> (StatusCode, String) {
    let body = format!(r#"{{"name":"new","peerURLs":["{url}"]}}"#);
    let request = client::post("/members/join", "application/json", body);
    let to = asked.setup.url.clone();
    let response =
        asked.run(move |member| async move { member.send(&to, request, signing, TIMEOUT).await.unwrap() });
    (response.status(), String::from_utf8_lossy(response.body()).into_owned())
}

fn add_learner(asked: &RunningMember, learner: &MemberSetup) {
    let url = learner.url.clone();
    asked.run(move |member| async move { membership::add(&*member, &[url], true).await }).unwrap();
}

/// Without a leader any member admits it, because the quorum may need that machine.
#[test]
fn without_auto_replace_the_leader_admits_only_a_machine_that_was_added() {
    let directory = tempfile::tempdir().unwrap();
    let settings = |config| with_duties(config, |duties| duties.strict_reconfig_check = false);
    let mut members = start_cluster_with(directory.path(), &["a", "b"], settings);
    let leading = members.remove(leader(&members));
    let following = members.remove(0);
    let (new, _listener) = MemberSetup::new(directory.path(), "new");
    // URLs are compared in their normal form.
    let ask = |asked| ask_to_join(asked, &new.url.replace("http", "HTTP"), Signing::Signed);
    let (status, text) = ask(&leading);
    assert_eq!(status, StatusCode::CONFLICT);
    assert!(text.contains(&format!("`cairn member add new --peer-urls={}`", new.url)), "{text}");
    add_learner(&leading, &new);
    following.get("k").unwrap();
    assert_eq!(ask(&following).0, StatusCode::MISDIRECTED_REQUEST);
    assert_eq!(ask(&leading).0, StatusCode::OK);
    leading.stop();
    following.lose_leader();
    assert_eq!(ask_to_join(&following, &new.url, Signing::Signed).0, StatusCode::OK);
    following.stop();
}

#[test]
fn a_machine_needs_the_secret_if_there_is_one_or_authentication_is_enabled() {
    // The word `unsigned` lets requests without a signature through the peer port.
    for secret in [None, Some("9f2c41d87be0536a1c4e8d07b3f9a625,unsigned")] {
        let directory = tempfile::tempdir().unwrap();
        let members = start_cluster_with(directory.path(), &["a"], |config| {
            with_duties(Config { bcrypt_cost: 4, ..config }, |duties| {
                duties.auto_replace = true;
                duties.secret = secret.map(|text| Secret::parse(text).unwrap()).unwrap_or_default();
            })
        });
        members[0].run(crate::access::set_up);
        let (new, _listener) = MemberSetup::new(directory.path(), "new");
        let (status, text) = ask_to_join(&members[0], &new.url, Signing::Unsigned);
        assert!(status == StatusCode::CONFLICT && text.contains("ETCD_CLUSTER_SECRET"), "{status}: {text}");
        let (status, text) = ask_to_join(&members[0], &new.url, Signing::Signed);
        assert_eq!(status == StatusCode::OK, secret.is_some(), "{status}: {text}");
        stop_all(members);
    }
}

/// Responds as a member of `version` to the next waiting connection, if it requests the version. Closes any
/// other.
fn serve_version(listener: &TcpListener, version: &str) -> bool {
    let Ok((mut stream, _)) = listener.accept() else { return false };
    stream.set_nonblocking(false).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let body = format!(r#"{{"etcdserver":"{version}"}}"#);
    let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    head.first().is_some_and(|line| line.starts_with("GET /version "))
        && stream.write_all(response.as_bytes()).is_ok()
}

/// The cluster is on its way down from 3.8, and its learner is the last member to be replaced.
#[test]
fn a_downgrade_finishes_at_its_target_version_unless_unchecked() {
    let directory = tempfile::tempdir().unwrap();
    let checking =
        |config, millis| with_duties(config, |duties| duties.downgrade_check = Duration::from_millis(millis));
    let running = start_cluster_with(directory.path(), &["a"], |config| checking(config, 1)).remove(0);
    let (learner, listener) = MemberSetup::new(directory.path(), "b");
    listener.set_nonblocking(true).unwrap();
    add_learner(&running, &learner);
    let enable = |running: &RunningMember| {
        let request = DowngradeInfoSetRequest { enabled: true, ver: "3.7.0".to_owned() };
        running.run(|member| async move { LocalMember::commit(&*member, request, None).await }).unwrap();
    };
    let is_enabled = |running: &RunningMember| running.member().cluster().downgrade.as_ref().unwrap().enabled;

    enable(&running);
    for _ in 0..3 {
        wait_until("the learner is asked", || serve_version(&listener, "3.8.0"));
    }
    assert!(is_enabled(&running));
    wait_until("the downgrade has ended", || !serve_version(&listener, "3.7.0") && !is_enabled(&running));
    let began = Instant::now();
    let write_and_serve = |_: &u64| running.put("k", "v").is_ok() && serve_version(&listener, "3.7.0");
    let requests = (0..100).filter(write_and_serve).count() as u64;
    assert!(requests <= 2 + began.elapsed().as_secs() / 4, "{requests} requests, not one in four seconds");

    enable(&running);
    let setup = running.stop();
    drop(listener);
    let listener = learner.listen();
    listener.set_nonblocking(true).unwrap();
    let running = RunningMember::start(&setup, setup.listen(), checking(setup.config(&[]), 0)).unwrap();
    ready(std::slice::from_ref(&running));
    wait_until("the learner is asked", || serve_version(&listener, "3.7.0"));
    for _ in 0..20 {
        running.put("k", "v").unwrap();
    }
    assert!(is_enabled(&running), "an interval of zero disables the check");
    running.stop();
}
