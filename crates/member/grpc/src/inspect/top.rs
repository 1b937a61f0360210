//! The responses of the RPCs `Top` (the busiest clients and keys of this member) and `Curves` (its load
//! during the last hour).

use api::cairnpb::{CurvesResponse, Point, TopBy, TopRequest, TopResponse, TopRow};
use bytes::Bytes;
use server::Member;
use tonic::Status;

use crate::load::{self, By, Load, Row};

/// The default number of rows in a response.
const ROWS: usize = 20;

pub(super) fn top(member: &Member, load: &Load, request: &TopRequest) -> Result<TopResponse, Status> {
    let by = match TopBy::try_from(request.by) {
        Ok(TopBy::Prefix) => By::Folder,
        Ok(TopBy::Client) => By::Client,
        Ok(TopBy::User) => By::User,
        Ok(TopBy::Method) => By::Method,
        Ok(TopBy::Key) => By::Key,
        Err(_) => return Err(Status::invalid_argument("`by` must be PREFIX, CLIENT, USER, METHOD or KEY")),
    };
    let load::Top { seconds, rows, total } = load.top(by, &request.prefix, limit(request));
    let named = |(name, counted): (Vec<u8>, Row)| {
        let row = row(load::shown(by, &name), counted);
        // A key is also sent as bytes, because its displayed name may be lossy.
        if by == By::Key { TopRow { key: name.into(), ..row } } else { row }
    };
    Ok(TopResponse {
        header: Some(member.header(0)),
        seconds,
        rows: rows.into_iter().map(named).collect(),
        total: Some(row(String::new(), total)),
        budget: Some(super::budget::of(member)),
        prefix: request.prefix.clone(),
        ..TopResponse::default()
    })
}

pub(super) fn limit(request: &TopRequest) -> usize {
    if request.limit == 0 { ROWS } else { request.limit as usize }
}

/// Converts a row to its message. The counts are approximate, and `error` is the maximum number of calls that
/// they may have missed.
fn row(name: String, Row { counts, error }: Row) -> TopRow {
    TopRow {
        name,
        reads: counts.reads as i64,
        writes: counts.writes as i64,
        lists: counts.lists as i64,
        watches: counts.events as i64,
        bytes: counts.bytes as i64,
        error: error as i64,
        key: Bytes::new(),
        failures: counts.failures.into(),
        timed: counts.timed.into(),
        microseconds: counts.micros as i64,
        slowest_microseconds: counts.slowest as i64,
    }
}

pub(super) fn curves(member: &Member, load: &Load) -> CurvesResponse {
    let point = |point: load::Point| Point {
        time: point.time,
        reads_per_second: point.reads_per_second,
        writes_per_second: point.writes_per_second,
        p99: point.p99,
        db_size: point.db_size as i64,
    };
    CurvesResponse { header: Some(member.header(0)), points: load.curves().into_iter().map(point).collect() }
}
