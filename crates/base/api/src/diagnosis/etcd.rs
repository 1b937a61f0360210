//! Derives problems for a member that runs etcd. etcd reports no named problems, so they are inferred from
//! the size of its database and from the errors in its status.

use crate::cairnpb::{OverviewResponse, Problem};
use crate::problems::{self, Kind};

/// The problems of an etcd member. Their field `command`, the suggested shell command, stays empty. When
/// several members report the same problem, the text of one with a command is displayed, so a Cairn member's
/// more exact text wins.
pub(super) fn problems(own: &OverviewResponse) -> Vec<Problem> {
    // A problem if the database nearly fills its quota.
    let quota = problems::of_quota(own.db_size_in_use.unsigned_abs(), own.quota.max(0).unsigned_abs());
    // For an etcd member, `advice` holds the `errors` of its `Status` response.
    let found = own.advice.iter().map(|text| of_error(text)).chain(quota);
    found.map(|one| Problem { command: String::new(), ..one }).collect()
}

/// Converts an error text from etcd's status. An unknown error becomes a problem without a name.
fn of_error(text: &str) -> Problem {
    if text.contains(" alarm:NOSPACE") {
        Kind::QuotaReached.with(text)
    } else if text.contains(" alarm:CORRUPT") {
        Kind::DataDiffers.with(text)
    } else if text == "etcdserver: no leader" {
        Kind::NoLeader.with(text)
    } else {
        Problem { text: text.to_owned(), ..Problem::default() }
    }
}
