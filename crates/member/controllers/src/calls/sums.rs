//! The request for a member's checksums of what it has applied ([`apply::Sums`]). Only Cairn's members
//! support it.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use apply::{Mark, STATE_FORMAT, SUM_FORMAT};
use bytes::Bytes;
use go_compat::page::reply;
use http::{HeaderValue, Request, Response, StatusCode};
use peer::client;
use serde::{Deserialize, Serialize};

use super::{FIRST_STATE, JSON, Signing};
use crate::CorruptionHost;

const SUMS: &str = api::access::Route::Sums.path();

/// The header with the [`tag`] of the expected response.
const EXPECTED: &str = "x-cairn-expected";

/// A member's recent checksums. A [`Mark`] is a checksum at one log index, and both lists are sorted by
/// index. A list is empty if the member's release computes that checksum differently, or not at all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SumsReport {
    /// The running checksums of the applied changes.
    pub(crate) marks: Vec<Mark>,
    /// The checksums of the users, roles, leases, member list and revision.
    pub(crate) states: Vec<Mark>,
    /// Whether the member has found damage in its own data.
    pub(crate) is_damaged: bool,
}

impl SumsReport {
    pub(crate) fn of(host: &impl CorruptionHost) -> SumsReport {
        let sums = &host.engine().shared().sums;
        SumsReport { marks: sums.marks(), states: sums.states(), is_damaged: host.damage().is_some() }
    }
}

#[derive(Serialize, Deserialize)]
struct SumsJson {
    cluster: u64,
    member: u64,
    format: u32,
    marks: Vec<(u64, u64)>,
    state_format: u32,
    states: Vec<(u64, u64)>,
    damaged: bool,
}

fn encode(report: &SumsReport, (cluster, member): (u64, u64)) -> Vec<u8> {
    let pairs = |marks: &[Mark]| marks.iter().map(|mark| (mark.index, mark.sum)).collect();
    let json = SumsJson {
        cluster,
        member,
        format: SUM_FORMAT,
        marks: pairs(&report.marks),
        state_format: STATE_FORMAT,
        states: pairs(&report.states),
        damaged: report.is_damaged,
    };
    serde_json::to_vec(&json).expect("numbers make JSON")
}

/// A hash of a response body, like an ETag. The hash function may differ between two builds of Cairn. Their
/// tags then never match, so their members always exchange whole reports.
fn tag(body: &[u8]) -> HeaderValue {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(body).into()
}

/// Responds with this member's report, or with 204 if the report is the one that the request expects. A
/// report has some kilobytes, and is usually the same on all members of an idle cluster.
pub(super) fn respond(host: &impl CorruptionHost, request: &Request<Bytes>) -> Response<Bytes> {
    let body = encode(&SumsReport::of(host), (host.engine().cluster_id(), host.id()));
    match request.headers().get(EXPECTED) == Some(&tag(&body)) {
        true => reply(StatusCode::NO_CONTENT, JSON, Vec::new()),
        false => reply(StatusCode::OK, JSON, body),
    }
}

/// Requests the report of the member `id`. `None` if it does not respond, or if another member has the
/// address by now.
pub(crate) async fn request(host: &impl CorruptionHost, url: &str, id: u64) -> Option<SumsReport> {
    // The other member is expected to have the same report as this one. If it has, it responds with 204, and
    // this member's own report stands in for the response.
    let own = SumsReport::of(host);
    let ids = (host.engine().cluster_id(), id);
    let mut request = client::get(SUMS);
    // `first_state` is this member's origin. Members with different origins are not compared.
    request.headers_mut().extend(host.first_state().map(|state| (FIRST_STATE, state)));
    request.headers_mut().insert(EXPECTED, tag(&encode(&own, ids)));
    let response = host.send(url, request, Signing::Signed, host.settings().request_timeout()).await.ok()?;
    if response.status() == StatusCode::NO_CONTENT { Some(own) } else { decode(response.body(), ids) }
}

/// Parses a report. None unless it comes from the expected cluster and member, whose IDs are `ids`.
fn decode(body: &[u8], ids: (u64, u64)) -> Option<SumsReport> {
    let json: SumsJson = serde_json::from_slice(body).ok()?;
    let marks = |pairs: Vec<(u64, u64)>, is_comparable: bool| {
        let pairs = pairs.into_iter().filter(|_| is_comparable);
        let mut marks: Vec<Mark> = pairs.map(|(index, sum)| Mark { index, sum }).collect();
        marks.sort_unstable();
        marks
    };
    ((json.cluster, json.member) == ids).then(|| SumsReport {
        marks: marks(json.marks, json.format == SUM_FORMAT),
        states: marks(json.states, json.state_format == STATE_FORMAT),
        is_damaged: json.damaged,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_in_other_formats_are_ignored() {
        let report = |marks, states| Some(SumsReport { marks, states, is_damaged: false });
        let marks = || vec![Mark { index: 4, sum: 7 }];
        let of = |format: u32, state_format: u32| {
            let marks = vec![(4, 7)];
            let states = vec![(4, 7)];
            apply::to_json(&SumsJson {
                cluster: 1,
                member: 2,
                format,
                marks,
                state_format,
                states,
                damaged: false,
            })
        };
        assert_eq!(decode(&of(1, 9), (1, 2)), report(marks(), Vec::new()));
        assert_eq!(decode(&of(1, 9), (1, 3)), None);
        assert_eq!(decode(&of(9, 1), (1, 2)), report(Vec::new(), marks()));
    }
}
