//! Gathers reports from the whole cluster. The process that serves the client queries the others in parallel,
//! and lists those that did not respond.
//!
//! To add a report, define its kind below, handle it in [`report_to_peers`], and request it with
//! [`gather_reports`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::cairnpb::{
    ClientsRequest, MemberReport, MembersRequest, MembersResponse, OverviewRequest, OverviewResponse,
    SlowRequest, TopRequest, TopResponse, TopRow,
};
use api::diagnosis::{self, Report};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use prost::Message;
use server::{Member, Process, ReportError, Reports};
use service::Call;
use tonic::Status;

use super::{clients, overview, settings, top};
use crate::load::Load;
use crate::record::Observers;

/// The kinds of reports. A request to a peer consists of one of these bytes, followed by that kind's request
/// message.
const OVERVIEW: u8 = 1;
const TOP: u8 = 2;
pub(super) const SETTINGS: u8 = 3;
pub(super) const SLOW: u8 = 4;
pub(super) const CLIENTS: u8 = 5;

/// For `cairn top`, each member is asked for at least this many rows. That is more than a client usually
/// requests, so that fewer rows are missing from the sums over all members.
const ROWS_PER_MEMBER: u32 = 1_000;

/// The round trips of a report on a new connection, including the TCP and TLS handshakes and the proof of the
/// cluster secret.
const ROUND_TRIPS: u32 = 6;

/// The round-trip time that is assumed to or from a replica, where none is measured. The value is typical of
/// a link between two continents.
const ASSUMED_ROUND_TRIP: Duration = Duration::from_millis(250);

/// Makes the member respond to the requests of this module.
pub(crate) fn report_to_peers(member: &Member, observers: Arc<Observers>) {
    member.reports.register(move |member, request| match request.split_first()? {
        (&OVERVIEW, _) => Some(overview::of(member).encode_to_vec()),
        (&TOP, request) => {
            let request = TopRequest::decode(request).ok()?;
            Some(top::top(member, &observers.load, &request).ok()?.encode_to_vec())
        }
        (&SETTINGS, _) => Some(settings::of(member).encode_to_vec()),
        (&SLOW, request) => {
            let request = SlowRequest::decode(request).ok()?;
            Some(observers.history.report(member, &observers.load, &request).encode_to_vec())
        }
        (&CLIENTS, request) => {
            let request = ClientsRequest::decode(request).ok()?;
            Some(clients::of(member, &observers, &request).encode_to_vec())
        }
        _ => None,
    });
}

/// How long a call waits for other members, before it responds without them.
pub(super) fn peer_timeout(member: &Member, call: &Call) -> Duration {
    let left = call.deadline.map(|deadline| deadline.saturating_sub(member.now()));
    let longest = member.cluster().members.keys().filter_map(|id| member.peers().round_trip(*id)).max();
    timeout_within(member.config().duties.election_timeout + ROUND_TRIPS * longest.unwrap_or_default(), left)
}

/// How long a call waits for one member or replica.
pub(super) fn timeout_for(member: &Member, call: &Call, process: &Process) -> Duration {
    if !member.replication.is_replica() && member.cluster().members.contains_key(&process.id) {
        return peer_timeout(member, call);
    }
    let left = call.deadline.map(|deadline| deadline.saturating_sub(member.now()));
    timeout_within(member.config().duties.election_timeout + ROUND_TRIPS * ASSUMED_ROUND_TRIP, left)
}

/// Limits a timeout to half of the time that the caller has `left`, so that the response arrives in time. A
/// peer always gets at least a second.
fn timeout_within(wanted: Duration, left: Option<Duration>) -> Duration {
    wanted.min(left.unwrap_or(Duration::MAX) / 2).max(Duration::from_secs(1))
}

/// The reports of one kind from the whole cluster.
pub(super) struct Gathered<R> {
    /// The reports, each with the name of its process, sorted by name.
    pub(super) reports: Vec<(String, R)>,
    /// The members and replicas that have sent no report, each as `name: reason`.
    pub(super) missing: Vec<String>,
}

/// Requests a report of this kind from all other members and replicas, and adds `own`. It needs no quorum.
pub(super) async fn gather_reports<R: Message + Default>(
    member: &Member,
    call: &Call,
    kind: u8,
    request: &impl Message,
    own: R,
) -> Gathered<R> {
    let members = Process::other_members(member);
    let fetch_from =
        |process: Process| async move { (fetch(member, call, &process, kind, request).await, process.name) };
    let of_members = join_all(members.clone().into_iter().map(fetch_from));
    let of_replicas = async {
        let sources = members.iter().filter(|one| may_be_connected(member, one));
        join_all(replicas(member, call, sources).await.into_iter().map(fetch_from)).await
    };
    let (of_members, of_replicas) = join(of_members, of_replicas).await;
    let mut all = Gathered { reports: vec![(member.config().duties.name.clone(), own)], missing: Vec::new() };
    for (result, name) in of_members.into_iter().chain(of_replicas) {
        match result {
            Ok(report) => all.reports.push((name, report)),
            Err(error) => all.missing.push(format!("{name}: {error}")),
        }
    }
    all.reports.sort_by(|(one, _), (other, _)| one.cmp(other));
    all
}

/// False if this member has no connection to the member `other`. A replica keeps no such connections, so it
/// always returns true.
pub(super) fn may_be_connected(member: &Member, other: &Process) -> bool {
    member.replication.is_replica() || member.active_since(other.id).is_some()
}

/// The other replicas that follow this process or one of `sources`, directly or not. Each source knows only
/// its own followers.
pub(super) async fn replicas(
    member: &Member,
    call: &Call,
    sources: impl Iterator<Item = &Process>,
) -> Vec<Process> {
    let request = &OverviewRequest {};
    let mut fetching = Vec::new();
    for source in sources {
        fetching.push(fetch::<OverviewResponse>(member, call, source, OVERVIEW, request));
    }
    let name = member.config().duties.name.clone();
    let own = OverviewResponse { name, replicas: server::replicas(member), ..OverviewResponse::default() };
    let fetched = join_all(fetching).await;
    let overviews = Vec::from_iter(fetched.iter().flatten().chain([&own]));
    // Several sources may report the same replica, so only its newest report is used.
    let others = diagnosis::replicas::newest(&overviews).into_values().filter(|one| one.id != member.id());
    others.map(|replica| Process::replica(member, replica)).collect()
}

async fn fetch<R: Message + Default>(
    member: &Member,
    call: &Call,
    process: &Process,
    kind: u8,
    request: &impl Message,
) -> Result<R, ReportError> {
    let body = Bytes::from([vec![kind], request.encode_to_vec()].concat());
    let token = call.credentials.token.as_deref();
    let report = Reports::fetch(member, process, body, token, timeout_for(member, call, process)).await?;
    R::decode(report).map_err(|error| ReportError::Unexpected(error.to_string()))
}

pub(crate) async fn members(
    member: &Member,
    call: &Call,
    _: MembersRequest,
) -> Result<MembersResponse, Status> {
    if member.replication.is_replica() {
        let name = member.config().duties.name.clone();
        let client_urls = member.config().duties.client_urls.clone();
        let overview = Some(server::report(member, overview::of).await);
        let itself = MemberReport {
            id: member.id(),
            name,
            client_urls,
            overview,
            is_reachable: true,
            ..MemberReport::default()
        };
        return Ok(with_causes(member, vec![itself]));
    }
    let cluster = member.cluster();
    let overview = async |id: u64| -> Result<OverviewResponse, ReportError> {
        if id == member.id() {
            return Ok(server::report(member, overview::of).await);
        }
        fetch(member, call, &Process::member(&cluster.members[&id]), OVERVIEW, &OverviewRequest {}).await
    };
    let ids: Vec<u64> = cluster.members.keys().copied().collect();
    let overviews = join_all(ids.into_iter().map(overview)).await;
    let reports = cluster.members.iter().zip(overviews).map(|((&id, listed), overview)| MemberReport {
        id,
        name: listed.name.clone(),
        client_urls: listed.client_urls.clone(),
        is_learner: listed.is_learner,
        error: overview.as_ref().err().map(ToString::to_string).unwrap_or_default(),
        // A member that runs etcd or refuses the user has still responded.
        is_reachable: matches!(overview, Ok(_) | Err(ReportError::Unsupported | ReportError::Forbidden)),
        overview: overview.ok(),
    });
    Ok(with_causes(member, reports.collect()))
}

/// Builds the response from the members' reports, and adds the root causes of their problems.
fn with_causes(member: &Member, members: Vec<MemberReport>) -> MembersResponse {
    let cluster = member.cluster();
    let ids = Vec::from_iter(members.iter().map(|one| format!("{:x}", one.id)));
    let mut reports = Vec::from_iter(members.iter().zip(&ids).map(|(one, id)| Report {
        id: one.id,
        name: if one.name.is_empty() { id } else { &one.name },
        peer_urls: cluster.members.get(&one.id).map_or(&[], |listed| &listed.peer_urls),
        overview: one.overview.as_ref().ok_or(&one.error),
        is_reachable: one.is_reachable,
    }));
    reports.sort_by_key(|report| report.name);
    let causes = diagnosis::causes(&reports);
    MembersResponse { header: Some(member.header(0)), members, causes }
}

pub(super) async fn top_of_all(
    member: &Member,
    load: &Load,
    call: &Call,
    request: TopRequest,
) -> Result<TopResponse, Status> {
    let each =
        TopRequest { limit: request.limit.max(ROWS_PER_MEMBER), whole_cluster: false, ..request.clone() };
    let own = top::top(member, load, &each)?;
    let Gathered { reports: named, mut missing } = gather_reports(member, call, TOP, &each, own).await;
    let mut reports = Vec::new();
    for (name, report) in named {
        // An older release ignores the prefix, and does not return it.
        match report.prefix == request.prefix {
            true => reports.push(report),
            false => missing.push(format!("{name}: runs an older release, which cannot count by prefix")),
        }
    }
    let mut sum = add_up(&reports, each.limit as usize);
    sum.rows.truncate(top::limit(&request));
    Ok(TopResponse { header: Some(member.header(0)), missing, prefix: request.prefix, ..sum })
}

/// Adds up reports of at most `limit` rows each. They cover different periods, so each is scaled to the
/// longest.
fn add_up(reports: &[TopResponse], limit: usize) -> TopResponse {
    let seconds = reports.iter().map(|report| report.seconds).fold(0.0, f64::max);
    let mut total = TopRow::default();
    // A row's `error` is the number of calls that its counts may lack. A report adds the row's own error if
    // it has that row, and otherwise adds `unlisted`. To compute this in one pass, the loop adds
    // `error - unlisted` to each row that a report has, and sums `unlisted` in `total.error`. That sum is
    // added to every row at the end.
    let mut rows: BTreeMap<(&str, &[u8]), TopRow> = BTreeMap::new();
    for report in reports {
        let scale = if report.seconds > 0.0 { seconds / report.seconds } else { 1.0 };
        let own_total = report.total.clone().unwrap_or_default();
        // If the report has `limit` rows, it may have been truncated. A name that it omits may have had as
        // many calls as its last row.
        let cut_off = report.rows.get(limit - 1).map_or(0, calls);
        // The most calls that a name without a row in this report may have had.
        let unlisted = own_total.error.saturating_add(cut_off);
        add(&mut total, &TopRow { error: unlisted, ..own_total }, scale);
        for row in &report.rows {
            let named = || TopRow { name: row.name.clone(), key: row.key.clone(), ..TopRow::default() };
            let sum = rows.entry((&row.name, &row.key)).or_insert_with(named);
            add(sum, &TopRow { error: row.error.saturating_sub(unlisted), ..row.clone() }, scale);
        }
    }
    let absolute = |row: TopRow| TopRow { error: row.error.saturating_add(total.error).max(0), ..row };
    let mut rows: Vec<TopRow> = rows.into_values().map(absolute).collect();
    rows.sort_by_key(|row| std::cmp::Reverse(calls(row)));
    TopResponse { seconds, rows, total: Some(total), members: reports.len() as u32, ..TopResponse::default() }
}

fn add(sum: &mut TopRow, row: &TopRow, scale: f64) {
    sum.slowest_microseconds = sum.slowest_microseconds.max(row.slowest_microseconds);
    for (sum, count) in [
        (&mut sum.reads, row.reads),
        (&mut sum.writes, row.writes),
        (&mut sum.lists, row.lists),
        (&mut sum.watches, row.watches),
        (&mut sum.bytes, row.bytes),
        (&mut sum.error, row.error),
        (&mut sum.failures, row.failures),
        (&mut sum.timed, row.timed),
        (&mut sum.microseconds, row.microseconds),
    ] {
        *sum = sum.saturating_add((count as f64 * scale).round() as i64);
    }
}

fn calls(row: &TopRow) -> i64 {
    [row.reads, row.writes, row.lists, row.watches].into_iter().fold(0, i64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(seconds: f64, total: i64, rows: &[(&str, i64)]) -> TopResponse {
        let row = |name: &str, reads| TopRow { name: name.to_owned(), reads, ..TopRow::default() };
        let rows = rows.iter().map(|&(name, reads)| row(name, reads)).collect();
        TopResponse { seconds, rows, total: Some(row("", total)), ..TopResponse::default() }
    }

    #[test]
    fn peers_get_an_election_timeout_if_the_caller_has_the_time() {
        let seconds = Duration::from_secs;
        for (election, left, expected) in [(4, None, 4), (4, Some(60), 4), (4, Some(4), 2), (0, Some(5), 1)] {
            assert_eq!(timeout_within(seconds(election), left.map(seconds)), seconds(expected));
        }
    }

    #[test]
    fn rates_are_added_and_rows_that_were_cut_off_count_as_error() {
        let complete = report(10.0, 100, &[("a", 100)]);
        let cut = report(5.0, 95, &[("b", 80), ("c", 10)]);
        let sum = add_up(&[complete, cut], 2);
        let rows: Vec<_> = sum.rows.iter().map(|row| (row.name.as_str(), row.reads, row.error)).collect();
        assert_eq!(rows, [("b", 160, 0), ("a", 100, 20), ("c", 20, 0)]);
        assert_eq!((sum.seconds, sum.members, sum.total.map(|total| total.reads)), (10.0, 2, Some(290)));
    }
}
