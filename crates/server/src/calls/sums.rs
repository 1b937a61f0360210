//! The sums of what a member has applied ([`apply::Sums`]). Only Cairn's members know this call.

use std::time::Duration;

use apply::{Mark, STATE_FORMAT, SUM_FORMAT};
use bytes::Bytes;
use go::page::reply;
use http::{HeaderValue, Response, StatusCode};
use peer::client::{self, Credentials};
use serde::{Deserialize, Serialize};

use super::{FIRST_STATE, JSON};
use crate::member::Member;

pub(super) const SUMS: &str = "/members/sums";

/// What a member reports of its state. Marks are in the order of their indexes; there are none if its release computes them
/// in another way, or not at all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Report {
    /// The running sum.
    pub(crate) marks: Vec<Mark>,
    /// The checksum of the state.
    pub(crate) states: Vec<Mark>,
    /// Whether it has found damage in its own data.
    pub(crate) is_damaged: bool,
}

impl Report {
    pub(crate) fn of(member: &Member) -> Report {
        let sums = &member.shared().sums;
        Report { marks: sums.marks(), states: sums.states(), is_damaged: member.damage().is_some() }
    }
}

/// Earlier releases send and read only the first four fields.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Answer {
    cluster: u64,
    member: u64,
    format: u32,
    marks: Vec<(u64, u64)>,
    state_format: u32,
    states: Vec<(u64, u64)>,
    damaged: bool,
}

/// Responds with this member's report.
pub(super) fn answer(member: &Member) -> Response<Bytes> {
    let report = Report::of(member);
    let pairs = |marks: Vec<Mark>| marks.into_iter().map(|Mark { index, sum }| (index, sum)).collect();
    let answer = Answer {
        cluster: member.cluster_id(),
        member: member.id(),
        format: SUM_FORMAT,
        marks: pairs(report.marks),
        state_format: STATE_FORMAT,
        states: pairs(report.states),
        damaged: report.is_damaged,
    };
    reply(StatusCode::OK, JSON, serde_json::to_vec(&answer).expect("numbers make JSON"))
}

/// Asks a member, by the ids of its cluster and itself, for its report. `None` if it does not respond, or if another member
/// has the address by now.
pub(crate) async fn ask(
    credentials: Credentials<'_>,
    url: &str,
    ids: (u64, u64),
    first_state: Option<HeaderValue>,
    limit: Duration,
) -> Option<Report> {
    let mut request = client::get(SUMS);
    request.headers_mut().extend(first_state.map(|state| (FIRST_STATE, state)));
    read(client::send(credentials, url, request, limit).await.ok()?.body(), ids)
}

fn read(body: &[u8], ids: (u64, u64)) -> Option<Report> {
    let answer: Answer = serde_json::from_slice(body).ok()?;
    let marks = |pairs: Vec<(u64, u64)>, is_comparable: bool| {
        let pairs = pairs.into_iter().filter(|_| is_comparable);
        let mut marks: Vec<Mark> = pairs.map(|(index, sum)| Mark { index, sum }).collect();
        marks.sort_unstable();
        marks
    };
    ((answer.cluster, answer.member) == ids).then(|| Report {
        marks: marks(answer.marks, answer.format == SUM_FORMAT),
        states: marks(answer.states, answer.state_format == STATE_FORMAT),
        is_damaged: answer.damaged,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_of_other_releases_are_compared_as_far_as_they_are_comparable() {
        let report = |marks, states| Some(Report { marks, states, is_damaged: false });
        let marks = || vec![Mark { index: 4, sum: 7 }];
        let earlier = br#"{"cluster":1,"member":2,"format":1,"marks":[[4,7]]}"#;
        assert_eq!(read(earlier, (1, 2)), report(marks(), Vec::new()));
        assert_eq!(read(earlier, (1, 3)), None);
        let later =
            br#"{"cluster":1,"member":2,"format":9,"marks":[[4,8]],"state_format":1,"states":[[4,7]]}"#;
        assert_eq!(read(later, (1, 2)), report(Vec::new(), marks()));
    }
}
