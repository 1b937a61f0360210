//! The jobs of servers and proxies, for which the driver is the client.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api::etcdserverpb::RangeRequest;
use api::etcdserverpb::range_request::{SortOrder, SortTarget};
use testkit::{Port, Process, Signal};

use super::input::Size::{self, Empty, FewKeys, FewPods, ManyKeys, ManyPods};
use super::stage::{Setup, Stage};
use super::{calls, web};
use crate::client::{Connection, run_calls};
use crate::process::{First, Program};
use crate::procfs::Probe;

const TIME_LIMIT: Duration = Duration::from_secs(300);

const ALL: &[Size] = &[FewKeys, FewPods, ManyKeys, ManyPods];
const FEW: &[Size] = &[FewKeys, FewPods];
const MANY: &[Size] = &[ManyKeys, ManyPods];

/// Jobs that write follow those that only read, and `delete` is the last.
pub(super) static JOBS: &[Job] = &[
    job("server/range", ALL, |at| calls::range(at, RangeRequest::default())),
    job("server/range-keys", MANY, |at| {
        calls::range(at, RangeRequest { keys_only: true, ..Default::default() })
    }),
    job("server/range-sorted", MANY, |at| {
        let sort_order = SortOrder::Descend.into();
        let sort_target = SortTarget::Value.into();
        calls::range(at, RangeRequest { sort_order, sort_target, ..Default::default() })
    }),
    job("server/range-filtered", MANY, calls::newest),
    job("server/range-count", MANY, calls::count),
    job("server/pages", MANY, calls::pages),
    job("server/lone-gets", FEW, calls::gets),
    job("server/watch-history", ALL, calls::history),
    job("server/distinct-watchers", &[ManyKeys], calls::distinct_watchers),
    job("server/json-range", ALL, |at| web::range(at, false)),
    job("server/json-range-keys", MANY, |at| web::range(at, true)),
    job("server/json-gets", FEW, web::gets),
    job("server/json-watch", ALL, web::watch),
    job("server/websocket-watch", ALL, web::socket_watch),
    job("server/metrics", &[Empty], |at| web::page(at, "/metrics", "identity", b"# HELP")),
    job("server/metrics-gzip", &[Empty], |at| web::page(at, "/metrics", "gzip", b"\x1f\x8b")),
    job("server/health", &[Empty], |at| web::page(at, "/health", "identity", br#"{"health":"true""#)),
    job("server/status", &[ManyKeys], calls::status),
    job("server/hash", ALL, calls::hash),
    job("server/hashkv", ALL, calls::hash_kv),
    job("server/snapshot", ALL, calls::snapshot),
    job("server/defragment", ALL, calls::defragment),
    job("server/start", &[Empty, ManyKeys, ManyPods], |at| calls::counted(at.address, at.stage.input))
        .of(Measured::Start),
    job("server/lone-puts", FEW, calls::puts).of(Measured::UntilExit),
    job("server/json-puts", FEW, web::puts).of(Measured::UntilExit),
    job("server/equal-watchers", FEW, calls::equal_watchers).of(Measured::UntilExit),
    job("server/lease-grants", &[Empty], calls::grants).of(Measured::UntilExit),
    job("server/locks", &[Empty], calls::locks).of(Measured::UntilExit),
    job("server/elections", &[Empty], calls::elections).of(Measured::UntilExit),
    job("server/compact", MANY, calls::compact),
    job("server/delete", MANY, calls::delete).of(Measured::UntilExit),
    job("server/renewals-leader", &[Empty], |at| calls::renewals(at, 0)).on(Setup::Three),
    job("server/renewals-follower", &[Empty], |at| calls::renewals(at, 1)).on(Setup::Three),
    job("server/time-to-live-leader", &[Empty], |at| calls::times_to_live(at, 0)).on(Setup::Three),
    job("server/time-to-live-follower", &[Empty], |at| calls::times_to_live(at, 1)).on(Setup::Three),
    job("server/handshakes-ecdsa", &[Empty], |at| calls::handshakes(at, false)).on(Setup::Ecdsa),
    job("server/resumed-handshakes-ecdsa", &[Empty], |at| calls::handshakes(at, true)).on(Setup::Ecdsa),
    job("server/handshakes-rsa", &[Empty], |at| calls::handshakes(at, false)).on(Setup::Rsa),
    job("server/resumed-handshakes-rsa", &[Empty], |at| calls::handshakes(at, true)).on(Setup::Rsa),
    job("server/logins", &[Empty], calls::logins).on(Setup::Login(None)),
    job("server/logins-rs256", &[Empty], calls::logins).on(Setup::Login(Some("RS256"))),
    job("server/gets-simple-token", &[Empty], calls::gets_with_token).on(Setup::Login(None)),
    job("server/gets-rs256", &[Empty], calls::gets_with_token).on(Setup::Login(Some("RS256"))),
    job("server/gets-es256", &[Empty], calls::gets_with_token).on(Setup::Login(Some("ES256"))),
    job("server/gets-es384", &[Empty], calls::gets_with_token).on(Setup::Login(Some("ES384"))),
    job("proxy/gets", FEW, calls::gets).of(GRPC),
    job("proxy/cached-gets", FEW, calls::gets_of_one_key).of(GRPC),
    job("proxy/serializable-gets", MANY, calls::serializable_gets).of(GRPC),
    job("proxy/pages", MANY, calls::pages).of(GRPC),
    job("proxy/watch-history", MANY, calls::history).of(GRPC),
    job("proxy/distinct-watchers", &[ManyKeys], calls::distinct_watchers).of(GRPC),
    job("proxy/successive-watchers", &[ManyKeys], calls::successive_watchers).of(GRPC),
    job("proxy/equal-watchers", FEW, calls::equal_watchers).of(GRPC),
    job("proxy/puts", FEW, calls::puts).of(GRPC),
    job("proxy/concurrent-puts", FEW, calls::concurrent_puts).of(GRPC),
    job("proxy/gateway-gets", FEW, calls::gets).of(GATEWAY),
    job("proxy/gateway-pages", MANY, calls::pages).of(GATEWAY),
    job("proxy/gateway-connections", &[Empty], calls::connections).of(GATEWAY),
    job("proxy/gateway-large-puts", &[Empty], calls::large_puts).of(GATEWAY),
];

const GRPC: Measured = Measured::Proxy("grpc-proxy");
const GATEWAY: Measured = Measured::Proxy("gateway");

pub(super) struct Job {
    /// Its kind and its name.
    pub(super) name: &'static str,
    pub(super) sizes: &'static [Size],
    pub(super) setup: Setup,
    measured: Measured,
    /// Fails unless the responses are right.
    run: fn(&Scene<'_>) -> Result<()>,
}

/// Whose CPU time counts, and for how long.
#[derive(Clone, Copy)]
enum Measured {
    Server,
    /// Both servers write to their databases later, so their shutdown counts too.
    UntilExit,
    /// A restart before the job counts too.
    Start,
    /// The command of a proxy, which is started for each run.
    Proxy(&'static str),
}

const fn job(name: &'static str, sizes: &'static [Size], run: fn(&Scene<'_>) -> Result<()>) -> Job {
    Job { name, sizes, setup: Setup::Plain, measured: Measured::Server, run }
}

impl Job {
    const fn on(self, setup: Setup) -> Job {
        Job { setup, ..self }
    }

    const fn of(self, measured: Measured) -> Job {
        Job { measured, ..self }
    }

    /// Runs it once, and returns the CPU time.
    pub(super) fn measure(&self, program: &Program, stage: &mut Stage<'_>) -> Result<Duration> {
        let address = stage.server.addresses()?[0];
        match self.measured {
            Measured::Server => self.time(stage, address, &stage.server.probe(), || Ok(())),
            Measured::UntilExit => {
                let exit = || stage.server.signal(0, Signal::TERM).and_then(|()| stage.server.await_exit(0));
                let time = self.time(stage, address, &stage.server.probe(), exit)?;
                stage.server.start_again(First::Read).map(|_| time)
            }
            Measured::Start => {
                stage.server.stop_member(0)?;
                stage.server.start_again(First::Read)?;
                let time = stage.cpu_time()?;
                self.time(stage, address, &stage.server.probe(), || Ok(())).map(|_| time)
            }
            Measured::Proxy(command) => {
                let port = Port::reserve()?;
                let flags = [format!("--endpoints={address}"), format!("--listen-addr={}", port.address())];
                let words = [&[command.to_owned(), "start".to_owned()][..], &flags].concat();
                let proxy = Process::spawn(&program.binary, &words, &[])?;
                proxy.ready_when(testkit::TIMEOUT, || calls::count_keys(port.address(), "/none/").is_ok())?;
                let probe = Probe { pids: vec![proxy.id()], data_dirs: Vec::new() };
                let time = self.time(stage, port.address(), &probe, || Ok(()))?;
                // An instrumented proxy writes its profile when it exits.
                proxy.signal(Signal::TERM)?;
                proxy.wait()?;
                Ok(time)
            }
        }
    }

    fn time(
        &self,
        stage: &Stage<'_>,
        address: SocketAddr,
        probe: &Probe,
        finish: impl FnOnce() -> Result<()>,
    ) -> Result<Duration> {
        let scene = Scene { stage, address, probe, began: Cell::new(probe.cpu_time()?) };
        (self.run)(&scene)?;
        finish()?;
        Ok(probe.cpu_time()? - scene.began.get())
    }
}

/// What a job works on.
pub(super) struct Scene<'a> {
    pub(super) stage: &'a Stage<'a>,
    /// That of the leader, or of the proxy.
    pub(super) address: SocketAddr,
    probe: &'a Probe,
    began: Cell<Duration>,
}

impl Scene<'_> {
    /// Leaves the CPU time so far out of the measurement.
    pub(super) fn begin(&self) -> Result<()> {
        self.probe.cpu_time().map(|time| self.began.set(time))
    }

    /// A number of requests, multiplied by `--scale`.
    pub(super) fn scaled(&self, count: usize) -> usize {
        self.stage.input.scaled(count)
    }

    pub(super) fn run(&self, job: impl Future<Output = Result<()>>) -> Result<()> {
        run_calls(async { tokio::time::timeout(TIME_LIMIT, job).await.context("the job has not finished")? })
    }

    /// Runs a job on one gRPC connection.
    pub(super) fn connected(&self, job: impl AsyncFnOnce(Connection) -> Result<()>) -> Result<()> {
        self.run(async { job(Connection::open(self.address).await?).await })
    }
}
