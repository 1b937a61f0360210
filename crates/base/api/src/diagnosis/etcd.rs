//! Derives problems for a member that runs etcd. etcd reports no named problems, so they are inferred from
//! the size of its database and from the errors in its status.

use crate::cairnpb::{OverviewResponse, Problem};
use crate::problems::{self, Kind};

/// The problems of an etcd member. They get no command, so that merging prefers the text of a Cairn member
/// with the same problem.
pub(super) fn problems(own: &OverviewResponse) -> Vec<Problem> {
    let quota = problems::of_quota(own.db_size_in_use.unsigned_abs(), own.quota.max(0).unsigned_abs());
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
