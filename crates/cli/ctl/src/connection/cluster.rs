//! The connection of a command to the cluster that the user named.
//!
//! Three rules are enforced here, for all commands:
//!
//! - *One cluster.* A connection is used only after the member behind it has reported the right cluster ID. A broken connection is
//!   not opened again silently: its replacement is checked, too, and must have the command's [`Landmark`]s.
//! - *Current answers.* The member confirms with a quorum that it is up to date, and its data is not known to be damaged. Otherwise
//!   [`Cluster::finish`] fails.
//! - *No waiting for a frozen endpoint.* All endpoints are tried at once, and the command uses one that responds.
//!
//! The commands for keys check a healthy member with one call (see [`api::confirmation`]). Any other endpoint needs several.

use std::cell::RefCell;
use std::time::Duration;

use api::UnaryRequest;
use api::cairnpb::Replica;
use api::etcdserverpb::{ResponseHeader, StatusRequest};
use futures_util::TryFutureExt as _;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use super::landmark::Landmark;
use super::link::{Doubt, Link, failure, gather, learner_refusal, no_response, silence};
use super::survey::census::{Census, Row};
use super::survey::{Survey, Surveyor};
use super::twins;
use crate::base::client::{Error, Settings};
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::output::Output;
use crate::base::{sheet, shell};

/// How long the other endpoints may take to report their cluster ID, once one of them can be used. They also get as long again as
/// that one took.
const IDENTITY_GRACE: Duration = Duration::from_millis(250);

/// What a command needs from the member that it uses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Needs {
    /// Any data, however old.
    Response,
    /// Current data.
    Quorum,
    /// Writes, which a learner refuses.
    Voter,
}

/// A member or a replica, with a connection to it or the reason why there is none.
pub(crate) struct Reached {
    pub(crate) name: String,
    pub(crate) is_replica: bool,
    pub(crate) link: Result<Link, String>,
}

impl Reached {
    fn of(row: &Row, survey: &Survey) -> Reached {
        let is_replica = row.said.as_ref().is_ok_and(|own| own.is_replica);
        Reached { name: row.name.clone(), is_replica, link: survey.link(row) }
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
    surveyor: Surveyor,
    needs: Needs,
    link: RefCell<Link>,
    /// What every new connection must have.
    landmarks: RefCell<Vec<Landmark>>,
    /// The flags that lead a printed command to this cluster.
    pub(crate) flags: String,
}

impl Cluster {
    /// Connects with the flags and the environment of a command.
    pub(crate) async fn connect(call: &mut Call) -> Result<Cluster, Failure> {
        // `get --consistency s` asks for an answer without a quorum.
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
        let find = async |surveyor: &Surveyor, wanted| Ok((choose(surveyor, wanted, needs).await?, ()));
        Ok(Cluster::connect_by(call, needs, find).await?.0)
    }

    /// Connects to the anchor of a survey. Endpoints of a second cluster are left to the caller.
    pub(crate) async fn survey(call: &mut Call) -> Result<(Cluster, Survey), Failure> {
        let find = async |surveyor: &Surveyor, wanted| {
            let survey =
                surveyor.survey().or_else(async |failure| Err(surveyor.advised(failure).await)).await?;
            check_identities(&[(survey.anchor.endpoint.clone(), survey.anchor.header())], wanted)?;
            Ok((survey.anchor.clone(), survey))
        };
        Cluster::connect_by(call, Needs::Quorum, find).await
    }

    async fn connect_by<T>(
        call: &mut Call,
        needs: Needs,
        find: impl AsyncFnOnce(&Surveyor, Option<u64>) -> Result<(Link, T), Failure>,
    ) -> Result<(Cluster, T), Failure> {
        let wanted = wanted_cluster(call)?;
        // Before the environment is merged into the flags.
        let given = shell::connection_flags(&call.flags);
        let (settings, output) = call.settings().await?;
        let user_agent = format!("cairn-{}/{}", call.name, env!("CARGO_PKG_VERSION"));
        let reads_kept_history = !call.is_for_keys() || call.flags.is_given("at");
        let confirms_status = call.is_for_keys() && needs != Needs::Response;
        let mut settings = Settings { user_agent, reads_kept_history, confirms_status, ..settings };
        // The members decide how large a value can be.
        if call.flags.int("max-request-bytes") <= 0 {
            settings.max_request_bytes = i32::MAX as usize;
        }
        // These request fewer keys if a response is too large.
        if ["ls", "export", "import"].contains(&call.name) && call.flags.int("max-recv-bytes") <= 0 {
            settings.max_recv_bytes = 32 << 20;
        }
        let surveyor = Surveyor::new(call, settings);
        let Surveyor { settings, timeout, .. } = surveyor.clone();
        let (link, found) = find(&surveyor, wanted).await?;
        let ResponseHeader { cluster_id: id, revision, .. } = link.header();
        let endpoints = shell::word(settings.endpoints.join(",").as_bytes());
        let cluster = Cluster {
            id,
            revision,
            output,
            settings,
            timeout,
            surveyor,
            needs,
            link: RefCell::new(link),
            landmarks: RefCell::default(),
            flags: format!("--cluster {id:x} --endpoints {endpoints}{given}"),
        };
        Ok((cluster, found))
    }

    /// The connection that is in use.
    pub(crate) fn link(&self) -> Link {
        self.link.borrow().clone()
    }

    /// Sends a request that is safe to repeat. If the member fails, it is sent once more over a new connection.
    pub(crate) async fn ask<Q: UnaryRequest>(&self, request: Q) -> Result<Q::Response, Error> {
        self.ask_among(1, Q::METHOD, request.encode_to_vec().into()).await
    }

    /// As [`Cluster::ask`], for one of `count` encoded requests that share the link, and so get the sum of their timeouts.
    pub(crate) async fn ask_among<A: prost::Message + Default>(
        &self,
        count: usize,
        method: api::Method,
        request: bytes::Bytes,
    ) -> Result<A, Error> {
        let ask = |request| async move {
            let link = self.link();
            link.client.ask_bytes(method, request, Some(Instant::now() + link.timeout * count as u32)).await
        };
        let error = match ask(request.clone()).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        if !error.is_unavailable() || self.link().doubt().is_some() {
            return Err(error);
        }
        match self.reconnect().await {
            Ok(true) => ask(request).await,
            Ok(false) => Err(error),
            Err(failure) => Err(Error::Settings(failure.message.unwrap_or_default())),
        }
    }

    /// Replaces the connection by one to a member with current data and the same history. False if no member is current.
    async fn reconnect(&self) -> Result<bool, Failure> {
        let link = choose(&self.surveyor, Some(self.id), self.needs).await?;
        if link.doubt().is_some() {
            return Ok(false);
        }
        self.check_history(&link, true).await?;
        self.link.replace(link);
        Ok(true)
    }

    /// Makes every new connection prove that it has this landmark. It replaces an earlier one of its kind.
    pub(crate) fn remember(&self, landmark: Landmark) {
        let mut landmarks = self.landmarks.borrow_mut();
        landmarks.retain(|other| std::mem::discriminant(other) != std::mem::discriminant(&landmark));
        landmarks.push(landmark);
    }

    /// Remembers the landmark of a revision, for a command that may run long enough to reconnect.
    pub(crate) async fn remember_revision(&self, revision: i64) {
        if let Some(landmark) = Landmark::change(&self.link(), revision).await {
            self.remember(landmark);
        }
    }

    /// Fails unless the member has the landmarks. A connection that stayed open is not refused because they are compacted.
    async fn check_history(&self, link: &Link, is_new: bool) -> Result<(), Failure> {
        let refusal = |why: &str| Err(Failure::new(ERROR, format!("{} {why}", link.endpoint)));
        let other = "now serves a cluster with the same ID but another history, such as a restored copy; \
                     check --endpoints before you run the command again";
        if link.header().revision < self.revision {
            return refusal(other);
        }
        let landmarks = self.landmarks.borrow().clone();
        for landmark in landmarks {
            match landmark.is_at(link).await {
                Ok(true) => {}
                Err(error) if error.is(api::Error::Compacted) => {
                    if is_new && landmark.is_required() {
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

    /// Checks again that the member is of this cluster and not damaged, and changes to another member if it is damaged.
    pub(crate) async fn refresh(&self) -> Result<(), Failure> {
        let response = self.ask(StatusRequest {}).await;
        let status = self.link().or_known(response).map_err(failure)?;
        check_identities(&[(self.link().endpoint, status.header.unwrap_or_default())], Some(self.id))?;
        self.link.borrow_mut().status.errors = status.errors;
        if self.link().doubt().is_some() {
            self.reconnect().await?;
        }
        self.unless_current("the command has stopped")
    }

    /// As [`Cluster::refresh`], and checks the landmarks, too: behind a proxy, an open connection can lead elsewhere.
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

    /// Fails unless the data of the member in use is current. For commands that are useless or harmful with other data.
    pub(crate) fn require_current(&self) -> Result<(), Failure> {
        self.unless_current("nothing was done")
    }

    /// The result of a command that has printed its answer.
    pub(crate) fn finish(&self) -> Result<(), Failure> {
        let is_old = self.link().doubt() == Some(Doubt::NoQuorum);
        self.unless_current(if is_old {
            "this output may be out of date"
        } else {
            "this output may be wrong"
        })
    }

    fn unless_current(&self, consequence: &str) -> Result<(), Failure> {
        let link = self.link();
        let why = match link.doubt() {
            None => return Ok(()),
            Some(Doubt::NoQuorum) => "cannot reach a quorum",
            Some(Doubt::Damaged) => {
                "has corrupt data (see `cairn status`); add another member to --endpoints"
            }
            Some(Doubt::Disputed) => {
                "may have corrupt data: the members' data differs (alarm CORRUPT; see `cairn status`)"
            }
        };
        Err(Failure::new(ERROR, format!("{consequence}: {} {why}", link.endpoint)))
    }

    /// Surveys from the connection in use. The rows are all members, or the replica in use: commands stay with it.
    pub(crate) async fn rows(&self) -> Result<(Vec<Row>, Survey), Failure> {
        // This replaces a broken connection.
        self.ask(StatusRequest {}).await.map_err(failure)?;
        let survey = self.surveyor.glance(Some(self.link())).await?;
        let replica = survey.census.replicas.iter().find(|row| row.endpoint == survey.anchor.endpoint);
        Ok((replica.map_or_else(|| survey.census.members.clone(), |row| vec![row.clone()]), survey))
    }

    /// Connects to each of [`Cluster::rows`].
    pub(crate) async fn reach_all(&self) -> Result<Vec<Reached>, Failure> {
        let (rows, survey) = self.rows().await?;
        Ok(rows.iter().map(|row| Reached::of(row, &survey)).collect())
    }

    /// Connects to all members, and then to all replicas that they know, each group by name. The endpoint in use can be a replica.
    pub(crate) async fn reach_everyone(&self) -> Result<Vec<Reached>, Failure> {
        // This replaces a broken connection.
        self.ask(StatusRequest {}).await.map_err(failure)?;
        let survey = self.surveyor.glance_at_all(self.link()).await?;
        let Census { members, replicas, .. } = &survey.census;
        let mut all = Vec::from_iter(members.iter().chain(replicas).map(|row| Reached::of(row, &survey)));
        let overviews =
            Vec::from_iter(members.iter().chain(replicas).filter_map(|row| row.said.as_ref().ok()));
        let reported = api::diagnosis::replicas::newest(&overviews).into_values();
        let unnamed = reported.filter(|one| replicas.iter().all(|row| row.listed.id != one.id));
        all.extend(join_all(unnamed.map(|replica| self.reach_replica(replica))).await);
        all.sort_by(|one, other| (one.is_replica, &one.name).cmp(&(other.is_replica, &other.name)));
        Ok(all)
    }

    /// Connects to a replica at one of its client URLs. A URL such as `localhost` can lead to any process, so the IDs decide.
    pub(crate) async fn reach_replica(&self, replica: &Replica) -> Reached {
        let took = self.link().took;
        // A replica that reports to its source is not frozen, but it can be far away.
        let limit = took + self.surveyor.grace(took) * if replica.is_current { 2 } else { 1 };
        let settings = &self.surveyor.settings;
        let has_secret = !settings.password.is_empty() || !settings.token.is_empty();
        let endpoint = &self.link().endpoint;
        let uses_tls =
            endpoint.starts_with("https://") || settings.secure && !endpoint.starts_with("http://");
        let attempts = replica.client_urls.iter().map(|url| async move {
            if has_secret && uses_tls && url.starts_with("http://") && !settings.endpoints.contains(url) {
                return Err(format!("not asked, because the login at {url} would lack TLS: to allow that, add it to --endpoints"));
            }
            let opened = timeout(limit, self.surveyor.open(url, None)).await.map_err(|_| silence(url))?;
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
        Reached { name: sheet::name(&replica.name), is_replica: true, link }
    }

    /// Runs a request for each member at once. The result is none for a member that is much slower than the fastest.
    pub(crate) async fn gather<T, E>(
        &self,
        requests: impl Iterator<Item = impl Future<Output = Result<T, E>>>,
    ) -> Vec<Option<Result<T, E>>> {
        gather(requests, Result::is_ok, |took| self.surveyor.grace(took)).await
    }
}

/// The cluster that `--cluster` names.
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

/// Refuses a response from another cluster than the one that `--cluster` names. For commands that have no [`Cluster`].
pub(crate) fn require_named(call: &Call, endpoint: &str, header: ResponseHeader) -> Result<(), Failure> {
    check_identities(&[(endpoint.to_owned(), header)], wanted_cluster(call)?)
}

/// Tries all endpoints, and returns the most capable one that is up to date and undamaged, or else the one with the newest data.
async fn choose(surveyor: &Surveyor, wanted: Option<u64>, needs: Needs) -> Result<Link, Failure> {
    let settings = &surveyor.settings;
    let needs_quorum = needs != Needs::Response;
    let identities = &RefCell::new(Vec::new());
    let attempts = settings.endpoints.iter().map(|endpoint| async move {
        let mut link = match surveyor.open(endpoint, None).await {
            Ok(link) => link,
            Err(Failure { code, message }) => {
                return Err(Failure { code, message: surveyor.inquire(endpoint).await.or(message) });
            }
        };
        identities.borrow_mut().push((endpoint.clone(), link.header()));
        if needs == Needs::Voter && link.is_learner() {
            return Err(Failure::new(ERROR, learner_refusal(endpoint, "write")));
        }
        if needs_quorum && link.confirmation.is_none() {
            link.catch_up().await?;
        }
        let has_choice = needs_quorum && link.has_quorum && settings.endpoints.len() > 1;
        let abilities = if has_choice { link.abilities().await } else { 0 };
        Ok::<_, Failure>((link, abilities))
    });
    let is_good = |result: &Result<(Link, u8), Failure>| {
        result.as_ref().is_ok_and(|(link, _)| link.has_quorum && link.doubt() != Some(Doubt::Damaged))
    };
    let results = gather(attempts, is_good, |took| IDENTITY_GRACE + took).await;
    let identities = identities.take();
    check_identities(&identities, wanted)?;
    // Of equal ones the last is the maximum, so this prefers the endpoint that was named first.
    let best = results.iter().flatten().flatten().rev().max_by_key(|(link, abilities)| {
        let rank = if link.has_quorum { i64::from(!link.is_learner()) } else { link.header().revision };
        // A serializable read confirms no quorum. A member without a leader may have been cut off for long, so it comes last.
        let may_be_current = needs_quorum || link.status.leader != 0;
        (link.has_quorum, link.doubt() != Some(Doubt::Damaged), may_be_current, rank, *abilities)
    });
    if let Some((link, _)) = best {
        if needs_quorum {
            check_twins(link, results.iter().flatten().flatten().map(|(other, _)| other)).await?;
        }
        return Ok(link.clone());
    }
    Err(no_response(results.into_iter().flatten().filter_map(Result::err).collect()))
}

/// Refuses endpoints of different clusters, and of another cluster than `wanted`.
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
    let verdicts = join_all(others.iter().map(|other| twins::are_twins(chosen, other, &[]))).await;
    let Some((twin, _)) = others.iter().zip(verdicts).find(|(_, is_twin)| *is_twin) else { return Ok(()) };
    let why = "belong to different clusters with the same ID: list only one cluster in --endpoints";
    Err(Failure::new(ERROR, format!("{} and {} {why}", chosen.endpoint, twin.endpoint)))
}
