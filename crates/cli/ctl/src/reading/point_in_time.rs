//! Parses flags such as `--at` and `--since`, whose value is a revision or a time, and resolves times to
//! revisions. Each time is echoed to standard error with its date, zone and revision, so that the user sees
//! how it was understood.

use std::time::{SystemTime, UNIX_EPOCH};

use api::cairnpb::{DiffRequest, Difference, MomentRequest, MomentResponse, OverviewRequest};
use timespec::Time;

use crate::base::client::Error;
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::connection::cluster::Cluster;
use crate::connection::differences;
use crate::connection::link::{failure, reason};

/// The advice that follows a message about compacted history.
pub(crate) const KEEP_HISTORY: &str =
    "To keep future revisions readable after a compaction, set or raise --keep-history on the members";

/// Seconds since 1970.
pub(crate) fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() as i64)
}

/// A point in the history, given as a revision or as a time.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PointInTime {
    Revision(i64),
    Time(Time),
}

impl From<PointInTime> for backup::Until {
    fn from(point: PointInTime) -> backup::Until {
        match point {
            PointInTime::Revision(revision) => backup::Until::Revision(revision),
            PointInTime::Time(time) => backup::Until::Time(time.seconds),
        }
    }
}

/// The name and the text of a flag whose value is a revision or a time.
#[derive(Clone, Copy)]
pub(crate) struct RevisionFlag<'a> {
    pub(crate) flag: &'a str,
    pub(crate) text: &'a str,
}

impl<'a> RevisionFlag<'a> {
    /// Reads a flag. Returns `None` if it is not given.
    pub(crate) fn of(call: &'a Call, flag: &'a str) -> Option<RevisionFlag<'a>> {
        Some(RevisionFlag { flag, text: call.flags.text(flag) })
            .filter(|revision_flag| !revision_flag.text.is_empty())
    }

    /// The revision that the flag names by its number or by a time.
    pub(crate) async fn revision(self, cluster: &Cluster) -> Result<i64, Failure> {
        match self.parse(cluster).await? {
            PointInTime::Revision(revision) => Ok(revision),
            PointInTime::Time(time) => {
                self.resolve(cluster, time).await.map_err(|error| self.unknown(time, &reason(error)))
            }
        }
    }

    /// Finds the revision at `time`, and echoes it together with the time that the member used.
    pub(crate) async fn resolve(self, cluster: &Cluster, time: Time) -> Result<i64, Error> {
        let MomentResponse { revision, rounded_to, .. } = revision_at(cluster, time).await?;
        // `rounded_to` is the earlier time whose revision the member has returned instead, or 0 if it knows
        // the exact time.
        let rounded = match rounded_to {
            0 => String::new(),
            seconds => format!(", as of {} (old times are rounded down)", Time { seconds, ..time }),
        };
        self.echo(time, &format!("revision {revision}{rounded}"));
        Ok(revision)
    }

    /// As [`RevisionFlag::revision`], for a flag that names the end of a listing. If the members know an old
    /// time only roughly, the time is rounded up instead of down, so that the listing omits nothing.
    pub(crate) async fn last_revision(self, cluster: &Cluster) -> Result<i64, Failure> {
        let time = match self.parse(cluster).await? {
            PointInTime::Revision(revision) => return Ok(revision),
            PointInTime::Time(time) => time,
        };
        // A member records samples of which revision was current at which time. It thins out old samples to
        // one per minute, then per hour, then per day. So `time` is rounded up to ever larger units, until
        // the sample that the member returns is not earlier than `time`.
        for step in [1, 60, 3_600, 86_400] {
            let end = Time { seconds: time.seconds + (-time.seconds).rem_euclid(step), ..time };
            let found =
                revision_at(cluster, end).await.map_err(|error| self.unknown(time, &reason(error)))?;
            if found.rounded_to == 0 || found.rounded_to >= time.seconds {
                let rounded = if step > 1 {
                    format!(", as of {end} (old times are rounded up)")
                } else {
                    String::new()
                };
                self.echo(time, &format!("revision {}{rounded}", found.revision));
                return Ok(found.revision);
            }
        }
        Err(self.unknown(
            time,
            "no member has recorded the revision at that time precisely enough; give a revision instead",
        ))
    }

    /// Parses the value. A time must be in the past.
    pub(crate) async fn parse(self, cluster: &Cluster) -> Result<PointInTime, Failure> {
        // The members' clocks date the revisions, so a relative time such as "10 minutes ago" uses a member's
        // clock, and not this machine's.
        let overview =
            if number(self.text).is_none() { cluster.send(OverviewRequest {}).await.ok() } else { None };
        let point = self.parse_at(overview.map_or_else(now, |member| member.clock / 1_000))?;
        if let PointInTime::Time(time) = point
            && self.is_now()
        {
            self.echo(time, &format!("revision {}", cluster.revision));
            return Ok(PointInTime::Revision(cluster.revision));
        }
        Ok(point)
    }

    /// Whether the value is `now`. That means the newest revision, even one from the current second, which a
    /// time would leave out.
    pub(crate) fn is_now(self) -> bool {
        self.text.trim().eq_ignore_ascii_case("now")
    }

    /// As [`RevisionFlag::parse`], at the time `now`.
    pub(crate) fn parse_at(self, now: i64) -> Result<PointInTime, Failure> {
        let RevisionFlag { flag, text } = self;
        match number(text) {
            Some(revision @ 1..) => return Ok(PointInTime::Revision(revision)),
            Some(_) => return Err(Failure::args(format!("--{flag}: revisions begin at 1"))),
            None => {}
        }
        let time = timespec::parse(text, now).map_err(|error| Failure::args(format!("--{flag}: {error}")))?;
        if time.seconds > now {
            return Err(Failure::args(format!("--{flag} {text:?} means {time}, which is in the future")));
        }
        Ok(PointInTime::Time(time))
    }

    /// Prints how the value was understood, to standard error.
    pub(crate) fn echo(self, time: Time, meaning: &str) {
        let rounded = if time.nanos > 0 { " (rounded down to the second)" } else { "" };
        eprintln!("--{} {:?} means {time}{rounded}: {meaning}", self.flag, self.text);
    }

    /// The failure for a time whose revision cannot be found.
    pub(crate) fn unknown(self, time: Time, why: &str) -> Failure {
        Failure::new(ERROR, format!("--{} {:?} means {time}, but {why}", self.flag, self.text))
    }
}

/// Parses a number, which may have commas between thousands, as tables and the console print it.
fn number(text: &str) -> Option<i64> {
    let text = text.trim();
    text.split(',').skip(1).all(|group| group.len() == 3).then(|| text.replace(',', "").parse().ok())?
}

/// Finds the last revision that is not later than `time`. A member only knows the times at which it was
/// running. So if the request to the connected member fails, the other members are queried.
async fn revision_at(cluster: &Cluster, time: Time) -> Result<MomentResponse, Error> {
    let request = MomentRequest { time: time.seconds, revision: 0 };
    let first = match cluster.send(request).await {
        Ok(response) => return Ok(response),
        Err(error) => error,
    };
    for link in cluster.reach_all().await.unwrap_or_default().into_iter().flat_map(|member| member.link) {
        if let Ok(response) = link.send(request).await {
            return Ok(response);
        }
    }
    Err(first)
}

/// As [`failure`], for a request with a revision that may be compacted or in the future.
pub(crate) async fn out_of_range(cluster: &Cluster, error: Error) -> Failure {
    if error.is(api::Error::FutureRev) {
        // `finish` fails if the member's data may be stale or corrupt. The revision may then exist on other
        // members, so that failure is reported instead.
        let stale = cluster.finish().err();
        return stale.unwrap_or_else(|| {
            Failure::new(ERROR, format!("{error}; the current revision is {}", cluster.revision))
        });
    }
    if error.is(api::Error::Compacted)
        && let Ok(overview) = cluster.send(OverviewRequest {}).await
    {
        let advice = "a backup may contain the older revisions: see `cairn log --backup-url`, `cairn undo \
                      --backup-url` and `cairn backup get`";
        let oldest = overview.compact_revision;
        return Failure::new(
            ERROR,
            format!("the history before revision {oldest} is compacted; {advice}. {KEEP_HISTORY}"),
        );
    }
    failure(error)
}

/// As [`differences::read`], with advice if a revision is out of range.
pub(crate) async fn differences(
    cluster: &Cluster,
    request: DiffRequest,
    visit: impl FnMut(Vec<Difference>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    match differences::read(&cluster.link(), request, visit).await {
        Ok(visited) => visited,
        Err(error) => Err(out_of_range(cluster, error).await),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_may_have_commas_between_thousands() {
        let texts = ["7", "1,001", "12,345,678", "1,5", "10m", ""];
        assert_eq!(texts.map(number), [Some(7), Some(1_001), Some(12_345_678), None, None, None]);
    }
}
