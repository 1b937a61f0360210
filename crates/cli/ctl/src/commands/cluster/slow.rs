//! `slow`: the slowest recent requests of the cluster, and why they were slow.

use api::activity::{SLOW_REQUEST, shown_duration};
use api::cairnpb::{Lock, LocksRequest, SlowRequest, SlowResponse, TimedRequest};
use go_compat::flags::Kind;

use super::clients::shown_range;
use crate::base::command::{Call, Command, Run, group};
use crate::base::failure::Failure;
use crate::base::flags::flag;
use crate::base::human;
use crate::base::output::{self, Format, text};
use crate::base::table::Table;
use crate::connection::broadcast::{self, Responses};
use crate::connection::cluster::Cluster;
use crate::reading::point_in_time::{self, PointInTime, RevisionFlag};

const HELP: &str = r#"Explains why requests are slow or fail. The first line names the main cause,
such as a member's disk or CPU, a link, or a client's large lists. Further
causes follow, and then the slowest requests of all members and replicas.

A request is slow from 25 ms on. STAGES shows where its time went:
  waiting   for memory, for a turn, or for a tenant's write rate
  disk      for the disk of the member that served it
  quorum    for the other members
  applying  its change
  reading   keys, or other work such as checking a password
  sending   a long response, as fast as the client read it

Each member remembers the last hour, until it restarts."#;

pub(super) const COMMAND: Command = Command {
    usage: "slow",
    group: group::CLUSTER,
    short: "Shows the slowest recent requests, and names the cause",
    long: HELP,
    flags: &[
        flag("since", Kind::Text, "1m", "start of the period, such as 20s, 1h or 14:05"),
        flag("limit", Kind::Uint32, "10", "maximum number of requests, up to 1000"),
    ],
    run: Some(Run::Client(|call| Box::pin(slow(call)))),
    ..Command::NONE
};

/// A stage with a smaller share of a request's time is not shown.
const SMALLEST_SHARE: f64 = 0.05;

/// The most locks that are named.
const MAX_LOCKS: usize = 3;

async fn slow(mut call: Call) -> Result<(), Failure> {
    if let Some(word) = call.args.first() {
        return Err(Failure::args(format!("slow accepts only flags, not {word:?}")));
    }
    let limit = u32::try_from(call.flags.uint("limit")).unwrap_or(u32::MAX);
    let request = SlowRequest { seconds: period(&call)?, limit, whole_cluster: false };
    let cluster = Cluster::connect_without_quorum(&mut call).await?;
    let mut processes = cluster.reach_members_and_replicas().await?;
    let Responses { by_name, missing, lacks_member } =
        Responses::of(&cluster, &mut processes, request).await?;
    let responses = by_name.into_iter().map(|(_, response)| response);
    let all = api::slowness::explain(responses, missing, request.request_limit());
    // The servers' raw measurements were needed only for the explanation.
    let all = SlowResponse { processes: Vec::new(), ..all };

    let is_human_readable = matches!(cluster.output.format, Format::Simple | Format::Table);
    if is_human_readable {
        // Locks are listed only if there is a leader and all servers have responded. Otherwise the request
        // for the locks would wait for a leader or for the missing servers.
        let can_list_locks =
            all.missing.is_empty() && all.findings.iter().all(|finding| finding.cause != "no-leader");
        let locks = if can_list_locks { contended_locks(&cluster).await } else { Vec::new() };
        text(&explanation(&all, locks))?;
    }
    if !is_human_readable || !all.requests.is_empty() {
        table(&all.requests).show(&cluster.output, || output::message("cairnpb.SlowResponse", &all))?;
    }
    broadcast::finish(&all.missing, lacks_member)
}

/// The seconds since the time in `--since`. 0 selects the members' default period.
fn period(call: &Call) -> Result<u32, Failure> {
    let now = point_in_time::now();
    match RevisionFlag::of(call, "since").map(|since| since.parse_at(now)).transpose()? {
        None => Ok(0),
        Some(PointInTime::Time(time)) => Ok(u32::try_from(now - time.seconds).unwrap_or(u32::MAX).max(1)),
        Some(PointInTime::Revision(_)) => {
            Err(Failure::args("--since needs a time with a unit, such as 30s or 10m"))
        }
    }
}

/// A line for each of the locks with the most waiters. Their clients wait although no request is slow.
async fn contended_locks(cluster: &Cluster) -> Vec<String> {
    let mut locks = cluster.send(LocksRequest::default()).await.unwrap_or_default().locks;
    // `waiters` begins with the holder, so a contended lock has more than one. Elections are left out,
    // because their candidates wait by design. An election differs from a lock in that its holder has a
    // non-empty value.
    locks.retain(|lock| lock.waiters.len() > 1 && lock.waiters[0].value.is_empty());
    locks.sort_by_key(|lock| std::cmp::Reverse(lock.waiters.len()));
    let line = |lock: &Lock| {
        let waiters = human::count(lock.waiters.len() - 1, "client waits", "clients wait");
        let since = Some(lock.acquired_time).filter(|time| *time > 0);
        let held =
            since.map(|time| format!(", which is held for {} s", (point_in_time::now() - time).max(0)));
        let name = human::key(&lock.name);
        format!(
            "Also: {waiters} for the lock {name}{}. `cairn locks` names the holder.",
            held.unwrap_or_default()
        )
    };
    locks.iter().take(MAX_LOCKS).map(line).collect()
}

/// The summary, the findings with their next steps, the lines about `locks`, and the share of slow requests.
fn explanation(all: &SlowResponse, locks: Vec<String>) -> String {
    let mut lines = vec![all.summary.clone()];
    for (place, finding) in all.findings.iter().enumerate() {
        // The summary already has the text of the first finding.
        // `ended` is the time at which the cause was last seen, or 0 if it persists.
        match finding.ended {
            _ if place == 0 => {}
            0 => lines.push(format!("Also: {}", finding.text)),
            ended => lines.push(format!("Last seen at {}: {}", human::time(ended), finding.text)),
        }
        lines.push(format!("  Next step: {}", finding.next_step));
    }
    lines.extend(locks);
    if lines.len() == 1 {
        lines.push(
            "  If a client still waits or fails, try a longer --since, `cairn clients` or `cairn status`."
                .to_owned(),
        );
    }
    let share = format!(
        "In the last {}, {} of {} lasted {} or longer.",
        shown_duration(all.seconds),
        human::number(all.slow_count),
        human::count(all.request_count as usize, "request", "requests"),
        shown_duration(SLOW_REQUEST.as_secs_f64())
    );
    // The lines are escaped, because they contain keys, user agents and errors that come from clients.
    let findings: String = lines.iter().map(|line| human::one_line(line) + "\n").collect();
    format!("{findings}\n{share}\n")
}

/// The table of the slow requests. A heading that begins with a space marks a left-aligned column.
fn table(requests: &[TimedRequest]) -> Table {
    let mut table =
        Table::new(&[" ended", "took", " stages", " at", " method", "size", " result", " keys", " client"]);
    for request in requests {
        // `ranked` returns the name and the seconds of each stage, the longest first.
        let stages = request.stages.unwrap_or_default().ranked().into_iter();
        let shown = stages
            .filter(|(_, seconds)| *seconds >= SMALLEST_SHARE * request.seconds)
            .map(|(stage, seconds)| format!("{stage} {:.0}%", 100.0 * seconds / request.seconds));
        let keys = match request.operations {
            0 => String::new(),
            1 => shown_range(&request.key, &request.range_end),
            all => format!("{} and {} more", shown_range(&request.key, &request.range_end), all - 1),
        };
        let time = human::time(request.time);
        table.rows.push(vec![
            time.split_once(' ').map_or(&time[..], |(_, clock)| clock).to_owned(),
            shown_duration(request.seconds),
            Vec::from_iter(shown).join(", "),
            human::one_line(&request.process),
            human::one_line(&request.method),
            human::size(request.bytes),
            human::one_line(if request.error.is_empty() { &request.code } else { &request.error }),
            keys,
            request.client.as_ref().map(|client| human::one_line(&client.to_string())).unwrap_or_default(),
        ]);
    }
    table
}
