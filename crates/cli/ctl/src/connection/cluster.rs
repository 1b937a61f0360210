//! The connection of a command to the cluster that the user named.
//!
//! Three rules are enforced here, for all commands:
//!
//! - *One cluster.* A connection is used only after the member behind it has reported the right cluster ID. A
//!   broken connection is not reopened silently: its replacement is checked too, and must match the command's
//!   [`Fingerprint`]s of the history.
//! - *Current data.* The member confirms with a quorum that it is up to date, and its data is not known to be
//!   damaged. Otherwise [`Cluster::finish`] fails.
//! - *No waiting for a frozen endpoint.* All endpoints are tried at once, and the command uses one that
//!   responds.
//!
//! The *commands for keys*, such as `get` and `put`, ask the member to confirm in its status response that it
//! is up to date and undamaged (see [`api::confirmation`]). One request then suffices for these checks.
//! Without that confirmation, the checks need several requests.

use std::cell::RefCell;
use std::time::Duration;

use api::UnaryRequest;
use api::cairnpb::Replica;
use api::etcdserverpb::{ResponseHeader, StatusRequest};
use futures_util::TryFutureExt as _;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use super::fingerprint::Fingerprint;
use super::link::{DataProblem, Link, failure, gather, learner_refusal, no_response, no_response_text};
use super::scan::topology::{ServerRow, Topology};
use super::scan::{ClusterScanner, Scan};
use super::twins;
use crate::base::client::{Error, Settings};
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::output::Output;
use crate::base::{human, shell};

/// How long the other endpoints may take to report their cluster ID, once one endpoint is usable. The time
/// that the usable endpoint needed is added to this.
const IDENTITY_GRACE: Duration = Duration::from_millis(250);

/// What a command needs from the member that it uses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Needs {
    /// Any response, even with stale data.
    Response,
    /// Data that a quorum has confirmed as current.
    Quorum,
    /// Current data, and the ability to write, which a learner lacks.
    Voter,
}

/// A member or a replica, with a connection to it or the reason why there is none.
pub(crate) struct ServerLink {
    pub(crate) name: String,
    pub(crate) is_replica: bool,
    pub(crate) link: Result<Link, String>,
}

impl ServerLink {
    fn of(row: &ServerRow, scan: &Scan) -> ServerLink {
        let is_replica = row.overview.as_ref().is_ok_and(|own| own.is_replica);
        ServerLink { name: row.name.clone(), is_replica, link: scan.link(row) }
    }
}

/// The cluster that a command works on.
pub(crate) struct Cluster {
    pub(crate) id: u64,
    /// The current revision when the command began.
    pub(crate) revision: i64,
    pub(crate) output: Output,
    pub(crate) settings: Settings,
    pub(crate) timeout: Duration,
    scanner: ClusterScanner,
    needs: Needs,
    link: RefCell<Link>,
    /// The fingerprints of the history that every new connection must match.
    fingerprints: RefCell<Vec<Fingerprint>>,
    /// The flags with which a printed command connects to this cluster, as shell text.
    pub(crate) flags: String,
}

impl Cluster {
    /// Connects with the flags and the environment of a command.
    pub(crate) async fn connect(call: &mut Call) -> Result<Cluster, Failure> {
        // `get --consistency s` requests a serializable read, which needs no quorum unless `--at` is given.
        let needs_quorum = call.flags.text("consistency") != "s" || call.flags.is_given("at");
        Cluster::connect_for(call, if needs_quorum { Needs::Quorum } else { Needs::Response }).await
    }

    /// As [`Cluster::connect`], for a command that writes.
    pub(crate) async fn connect_to_voter(call: &mut Call) -> Result<Cluster, Failure> {
        Cluster::connect_for(call, Needs::Voter).await
    }

    /// As [`Cluster::connect`], for a command that reads no keys, and so does not wait for a quorum.
    pub(crate) async fn connect_without_quorum(call: &mut Call) -> Result<Cluster, Failure> {
        Cluster::connect_for(call, Needs::Response).await
    }

    async fn connect_for(call: &mut Call, needs: Needs) -> Result<Cluster, Failure> {
        let find = async |scanner: &ClusterScanner, wanted| Ok((choose(scanner, wanted, needs).await?, ()));
        Ok(Cluster::connect_by(call, needs, find).await?.0)
    }

    /// Scans the cluster, and uses the connection to the scan's anchor. The caller must check whether some
    /// endpoints belong to a second cluster.
    pub(crate) async fn scan(call: &mut Call) -> Result<(Cluster, Scan), Failure> {
        let find = async |scanner: &ClusterScanner, wanted| {
            let scan =
                scanner.scan().or_else(async |failure| Err(scanner.with_advice(failure).await)).await?;
            check_identities(&[(scan.anchor.endpoint.clone(), scan.anchor.header())], wanted)?;
            Ok((scan.anchor.clone(), scan))
        };
        Cluster::connect_by(call, Needs::Quorum, find).await
    }

    /// Reads the settings, and lets `find` choose the connection. `find` gets the ID in `--cluster`, and its
    /// second result is passed on to the caller.
    async fn connect_by<T>(
        call: &mut Call,
        needs: Needs,
        find: impl AsyncFnOnce(&ClusterScanner, Option<u64>) -> Result<(Link, T), Failure>,
    ) -> Result<(Cluster, T), Failure> {
        let wanted = wanted_cluster(call)?;
        // The flags are read before the environment is merged into them, so that printed commands repeat only
        // what was typed.
        let given = shell::connection_flags(&call.flags);
        let (settings, output) = call.settings().await?;
        let user_agent = format!("cairn-{}/{}", call.name, env!("CARGO_PKG_VERSION"));
        // A server's `--keep-history` retains compacted revisions. The commands for keys read those only if
        // `--at` is given, and otherwise behave like any client. All other commands always may read them.
        let reads_kept_history = !call.is_for_keys() || call.flags.is_given("at");
        let confirms_status = call.is_for_keys() && needs != Needs::Response;
        let mut settings = Settings { user_agent, reads_kept_history, confirms_status, ..settings };
        // Without `--max-request-bytes`, the client sets no limit, and the members decide how large a value
        // can be.
        if call.flags.int("max-request-bytes") <= 0 {
            settings.max_request_bytes = i32::MAX as usize;
        }
        // These commands request fewer keys if a response is too large, so they can limit its size.
        if ["ls", "export", "import"].contains(&call.name) && call.flags.int("max-recv-bytes") <= 0 {
            settings.max_recv_bytes = 32 << 20;
        }
        let scanner = ClusterScanner::new(call, settings);
        let ClusterScanner { settings, timeout, .. } = scanner.clone();
        let (link, found) = find(&scanner, wanted).await?;
        let ResponseHeader { cluster_id: id, revision, .. } = link.header();
        let endpoints = shell::word(settings.endpoints.join(",").as_bytes());
        let cluster = Cluster {
            id,
            revision,
            output,
            settings,
            timeout,
            scanner,
            needs,
            link: RefCell::new(link),
            fingerprints: RefCell::default(),
            flags: format!("--cluster {id:x} --endpoints {endpoints}{given}"),
        };
        Ok((cluster, found))
    }

    /// The connection that is in use.
    pub(crate) fn link(&self) -> Link {
        self.link.borrow().clone()
    }

    /// Sends a request that is safe to repeat. If the member fails, it is sent once more over a new
    /// connection.
    pub(crate) async fn send<Q: UnaryRequest>(&self, request: Q) -> Result<Q::Response, Error> {
        self.send_encoded(1, Q::METHOD, request.encode_to_vec().into()).await
    }

    /// As [`Cluster::send`], for an encoded request that is one of `count` concurrent requests. They share
    /// the connection, so each gets `count` times the timeout.
    pub(crate) async fn send_encoded<A: prost::Message + Default>(
        &self,
        count: usize,
        method: api::Method,
        request: bytes::Bytes,
    ) -> Result<A, Error> {
        let send = |request| async move {
            let link = self.link();
            link.client.call_bytes(method, request, Some(Instant::now() + link.timeout * count as u32)).await
        };
        let error = match send(request.clone()).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        if !error.is_unavailable() || self.link().data_problem().is_some() {
            return Err(error);
        }
        match self.reconnect().await {
            Ok(true) => send(request).await,
            Ok(false) => Err(error),
            // `Error::Settings` only serves to carry the failure's message.
            Err(failure) => Err(Error::Settings(failure.message.unwrap_or_default())),
        }
    }

    /// Replaces the connection by one to a member with current data and the same history. Returns false if no
    /// member has current data.
    async fn reconnect(&self) -> Result<bool, Failure> {
        let link = choose(&self.scanner, Some(self.id), self.needs).await?;
        if link.data_problem().is_some() {
            return Ok(false);
        }
        self.check_history(&link, true).await?;
        self.link.replace(link);
        Ok(true)
    }

    /// Requires every new connection to match this fingerprint. It replaces an earlier fingerprint of the
    /// same kind.
    pub(crate) fn remember(&self, fingerprint: Fingerprint) {
        let mut fingerprints = self.fingerprints.borrow_mut();
        fingerprints.retain(|other| std::mem::discriminant(other) != std::mem::discriminant(&fingerprint));
        fingerprints.push(fingerprint);
    }

    /// Remembers the fingerprint of a revision, for a command that may run long enough to reconnect.
    pub(crate) async fn remember_revision(&self, revision: i64) {
        if let Some(fingerprint) = Fingerprint::change(&self.link(), revision).await {
            self.remember(fingerprint);
        }
    }

    /// Fails unless the member matches all fingerprints. A fingerprint whose revision is compacted cannot be
    /// checked. It is skipped, unless the connection `is_new` and a write depends on that fingerprint.
    async fn check_history(&self, link: &Link, is_new: bool) -> Result<(), Failure> {
        let refusal = |why: &str| Err(Failure::new(ERROR, format!("{} {why}", link.endpoint)));
        let other = "now serves a cluster with the same ID but another history, such as a restored copy; \
                     check --endpoints before you run the command again";
        if link.header().revision < self.revision {
            return refusal(other);
        }
        let fingerprints = self.fingerprints.borrow().clone();
        for fingerprint in fingerprints {
            match fingerprint.is_matched_by(link).await {
                Ok(true) => {}
                Err(error) if error.is(api::Error::Compacted) => {
                    if is_new && fingerprint.is_required() {
                        return refusal(
                            "was reconnected, and the command cannot verify that it is still the same \
                             cluster, because the revisions to compare are compacted",
                        );
                    }
                }
                Err(error) if !error.is(api::Error::FutureRev) => return Err(failure(error)),
                _ => return refusal(other),
            }
        }
        Ok(())
    }

    /// Checks again that the member belongs to this cluster and is not damaged. If it is damaged, switches to
    /// another member.
    pub(crate) async fn refresh(&self) -> Result<(), Failure> {
        let response = self.send(StatusRequest {}).await;
        // A user who may not read the status continues with the last known one.
        let status = self.link().or_last_status(response).map_err(failure)?;
        check_identities(&[(self.link().endpoint, status.header.unwrap_or_default())], Some(self.id))?;
        self.link.borrow_mut().status.errors = status.errors;
        if self.link().data_problem().is_some() {
            self.reconnect().await?;
        }
        self.fail_unless_current("the command has stopped")
    }

    /// As [`Cluster::refresh`], and also checks the fingerprints, because behind a proxy an open connection
    /// can lead to another cluster.
    pub(crate) async fn verify(&self) -> Result<(), Failure> {
        self.refresh().await?;
        self.check_history(&self.link(), false).await
    }

    /// False if no named member could reach a quorum.
    pub(crate) fn has_quorum(&self) -> bool {
        self.link.borrow().has_quorum
    }

    /// Fails without a quorum. For commands that do not use the member's data.
    pub(crate) fn require_quorum(&self) -> Result<(), Failure> {
        if self.has_quorum() { Ok(()) } else { self.require_current() }
    }

    /// Fails unless the data of the member in use is current. For commands that are useless or harmful with
    /// other data.
    pub(crate) fn require_current(&self) -> Result<(), Failure> {
        self.fail_unless_current("nothing was done")
    }

    /// Returns the result of a command that has printed its output: a failure if the member's data may be
    /// stale or corrupt.
    pub(crate) fn finish(&self) -> Result<(), Failure> {
        let is_old = self.link().data_problem() == Some(DataProblem::NoQuorum);
        self.fail_unless_current(if is_old {
            "this output may be out of date"
        } else {
            "this output may be wrong"
        })
    }

    /// Fails if the member's data may be stale or corrupt. The message begins with `consequence`.
    fn fail_unless_current(&self, consequence: &str) -> Result<(), Failure> {
        let link = self.link();
        let why = match link.data_problem() {
            None => return Ok(()),
            Some(DataProblem::NoQuorum) => "cannot reach a quorum",
            Some(DataProblem::Damaged) => {
                "has corrupt data (see `cairn status`); add another member to --endpoints"
            }
            Some(DataProblem::Disputed) => {
                "may have corrupt data: the members' data differs (alarm CORRUPT; see `cairn status`)"
            }
        };
        Err(Failure::new(ERROR, format!("{consequence}: {} {why}", link.endpoint)))
    }

    /// Scans the cluster from the connection in use, and returns a row for each member. If the connection
    /// leads to a replica, the only row is that replica's, because a command that was pointed at a replica
    /// stays with it.
    pub(crate) async fn rows(&self) -> Result<(Vec<ServerRow>, Scan), Failure> {
        // This request replaces the connection if it is broken.
        self.send(StatusRequest {}).await.map_err(failure)?;
        let scan = self.scanner.scan_without_quorum(Some(self.link())).await?;
        let replica = scan.topology.replicas.iter().find(|row| row.endpoint == scan.anchor.endpoint);
        Ok((replica.map_or_else(|| scan.topology.members.clone(), |row| vec![row.clone()]), scan))
    }

    /// Connects to each of [`Cluster::rows`].
    pub(crate) async fn reach_all(&self) -> Result<Vec<ServerLink>, Failure> {
        let (rows, scan) = self.rows().await?;
        Ok(rows.iter().map(|row| ServerLink::of(row, &scan)).collect())
    }

    /// Connects to all members, and then to all replicas that they know. The result has the members first,
    /// and each group is sorted by name. The endpoint in use can be a replica.
    pub(crate) async fn reach_members_and_replicas(&self) -> Result<Vec<ServerLink>, Failure> {
        // This request replaces the connection if it is broken.
        self.send(StatusRequest {}).await.map_err(failure)?;
        let scan = self.scanner.scan_all_without_quorum(self.link()).await?;
        let Topology { members, replicas, .. } = &scan.topology;
        let mut all = Vec::from_iter(members.iter().chain(replicas).map(|row| ServerLink::of(row, &scan)));
        let overviews =
            Vec::from_iter(members.iter().chain(replicas).filter_map(|row| row.overview.as_ref().ok()));
        // Each server reports the replicas that it knows. This keeps the newest report about each replica.
        let reported = api::diagnosis::replicas::newest(&overviews).into_values();
        let unnamed = reported.filter(|one| replicas.iter().all(|row| row.listed.id != one.id));
        all.extend(join_all(unnamed.map(|replica| self.reach_replica(replica))).await);
        all.sort_by(|one, other| (one.is_replica, &one.name).cmp(&(other.is_replica, &other.name)));
        Ok(all)
    }

    /// Connects to a replica at one of its client URLs. A URL such as `localhost` can lead to any process, so
    /// the cluster ID and the replica's ID are checked.
    pub(crate) async fn reach_replica(&self, replica: &Replica) -> ServerLink {
        let took = self.link().took;
        // The grace period is how much longer than the connection in use another process may take. A replica
        // that `is_current` keeps up with the cluster, so it is not frozen. But it can be far away, so it
        // gets twice that period.
        let limit = took + self.scanner.grace(took) * if replica.is_current { 2 } else { 1 };
        let settings = &self.scanner.settings;
        let has_secret = !settings.password.is_empty() || !settings.token.is_empty();
        let endpoint = &self.link().endpoint;
        let uses_tls =
            endpoint.starts_with("https://") || settings.secure && !endpoint.starts_with("http://");
        let attempts = replica.client_urls.iter().map(|url| async move {
            // Do not send a password or token without TLS to a URL that the user has not named.
            if has_secret && uses_tls && url.starts_with("http://") && !settings.endpoints.contains(url) {
                return Err(format!("not asked, because the login at {url} would lack TLS: to allow that, add it to --endpoints"));
            }
            let opened = timeout(limit, self.scanner.open(url, None)).await.map_err(|_| no_response_text(url))?;
            let link = opened.map_err(|failure| failure.message.unwrap_or_default())?;
            match (link.header().cluster_id, link.header().member_id) == (self.id, replica.id) {
                true => Ok(link),
                false => Err(format!(
                    "from this machine, its client URL {url} leads to another process: add an address that \
                     reaches this replica to --endpoints"
                )),
            }
        });
        let results = gather(attempts, Result::is_ok, |_| Duration::ZERO).await;
        let link = results.into_iter().flatten().min_by_key(Result::is_err);
        let link = link.unwrap_or_else(|| Err("it advertises no client URL".to_owned()));
        ServerLink { name: human::one_line(&replica.name), is_replica: true, link }
    }

    /// Runs `requests`, one for each member, concurrently. The result is `None` for a member that is much
    /// slower than the fastest.
    pub(crate) async fn gather<T, E>(
        &self,
        requests: impl Iterator<Item = impl Future<Output = Result<T, E>>>,
    ) -> Vec<Option<Result<T, E>>> {
        gather(requests, Result::is_ok, |took| self.scanner.grace(took)).await
    }
}

/// Returns the cluster ID in `--cluster`, if the flag is given.
pub(crate) fn wanted_cluster(call: &Call) -> Result<Option<u64>, Failure> {
    Ok(match call.flags.text("cluster") {
        "" => None,
        text => Some(u64::from_str_radix(text, 16).map_err(|_| {
            Failure::args(format!(
                "--cluster: {text:?} is not a hexadecimal ID; `cairn status` prints the cluster ID"
            ))
        })?),
    })
}

/// Refuses a response from another cluster than the one that `--cluster` names. For commands that have no
/// [`Cluster`].
pub(crate) fn require_named(call: &Call, endpoint: &str, header: ResponseHeader) -> Result<(), Failure> {
    check_identities(&[(endpoint.to_owned(), header)], wanted_cluster(call)?)
}

/// Tries all endpoints, and returns the best link. Among the members that have a quorum, it prefers undamaged
/// ones, then voters, and then those that support more of Cairn's RPCs. If no member has a quorum, it prefers
/// undamaged ones, and then the newest data. `wanted` is the required cluster ID, if there is one.
async fn choose(scanner: &ClusterScanner, wanted: Option<u64>, needs: Needs) -> Result<Link, Failure> {
    let settings = &scanner.settings;
    let needs_quorum = needs != Needs::Response;
    let identities = &RefCell::new(Vec::new());
    let attempts = settings.endpoints.iter().map(|endpoint| async move {
        let mut link = match scanner.open(endpoint, None).await {
            Ok(link) => link,
            Err(Failure { code, message }) => {
                return Err(Failure { code, message: scanner.why_not_serving(endpoint).await.or(message) });
            }
        };
        identities.borrow_mut().push((endpoint.clone(), link.header()));
        if needs == Needs::Voter && link.is_learner() {
            return Err(Failure::new(ERROR, learner_refusal(endpoint, "write")));
        }
        // Unless the first status response has already confirmed that the member is up to date, check that
        // now.
        if needs_quorum && link.confirmation.is_none() {
            link.catch_up().await?;
        }
        let has_choice = needs_quorum && link.has_quorum && settings.endpoints.len() > 1;
        let rpc_support = if has_choice { link.rpc_support().await } else { 0 };
        Ok::<_, Failure>((link, rpc_support))
    });
    let is_good = |result: &Result<(Link, u8), Failure>| {
        result.as_ref().is_ok_and(|(link, _)| link.has_quorum && !link.has_bad_data())
    };
    let results = gather(attempts, is_good, |took| IDENTITY_GRACE + took).await;
    let identities = identities.take();
    check_identities(&identities, wanted)?;
    // `max_by_key` returns the last of equal elements, so the reversed order prefers the endpoint that was
    // named first.
    let best = results.iter().flatten().flatten().rev().max_by_key(|(link, rpc_support)| {
        // Among members with a quorum, voters are preferred. Among members without one, the highest revision
        // is preferred.
        let rank = if link.has_quorum { i64::from(!link.is_learner()) } else { link.header().revision };
        // If the command needs no quorum, none was checked, and `has_quorum` is true for every member. A
        // member without a leader may then have been cut off for long, so it ranks lower.
        let may_be_current = needs_quorum || link.status.leader != 0;
        (link.has_quorum, !link.has_bad_data(), may_be_current, rank, *rpc_support)
    });
    if let Some((link, _)) = best {
        if needs_quorum {
            check_twins(link, results.iter().flatten().flatten().map(|(other, _)| other)).await?;
        }
        return Ok(link.clone());
    }
    Err(no_response(results.into_iter().flatten().filter_map(Result::err).collect()))
}

/// Fails if the endpoints report different cluster IDs, or another ID than `wanted`.
fn check_identities(identities: &[(String, ResponseHeader)], wanted: Option<u64>) -> Result<(), Failure> {
    let Some((first, header)) = identities.first() else { return Ok(()) };
    let expected = wanted.unwrap_or(header.cluster_id);
    let Some((endpoint, other)) = identities.iter().find(|(_, header)| header.cluster_id != expected) else {
        return Ok(());
    };
    let found = format!("{endpoint} belongs to cluster {:x}", other.cluster_id);
    Err(match wanted {
        Some(_) => Failure::new(ERROR, format!("{found}, but this command is for cluster {expected:x}")),
        None => Failure::new(
            ERROR,
            format!("{found}, and {first} to cluster {expected:x}: list only one cluster in --endpoints"),
        ),
    })
}

/// Refuses endpoints of different clusters that have the same ID.
async fn check_twins(chosen: &Link, all: impl Iterator<Item = &Link>) -> Result<(), Failure> {
    let others: Vec<&Link> = all.filter(|other| other.endpoint != chosen.endpoint).collect();
    let results = join_all(others.iter().map(|other| twins::are_twins(chosen, other, &[]))).await;
    let Some((twin, _)) = others.iter().zip(results).find(|(_, is_twin)| *is_twin) else { return Ok(()) };
    let why = "belong to different clusters with the same ID: list only one cluster in --endpoints";
    Err(Failure::new(ERROR, format!("{} and {} {why}", chosen.endpoint, twin.endpoint)))
}
