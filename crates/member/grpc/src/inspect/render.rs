//! Renders a stored Kubernetes object as YAML, for the console.

use api::cairnpb::{RenderRequest, RenderResponse};
use api::error::Error as Etcd;
use apply::permission::Need;
use auth::Access;
use kubernetes::{Rendered, Show};
use mvcc::VersionsQuery;
use server::Member;
use service::Call;
use service::access::Reader;
use tonic::Status;

use super::read_on_worker;
use crate::status;

pub(crate) async fn render(
    member: &Member,
    call: &Call,
    request: RenderRequest,
) -> Result<RenderResponse, Status> {
    let RenderRequest { key, revision, show_secrets, show_managed_fields, with_previous } = request;
    if key.is_empty() {
        return Err(status::etcd(Etcd::EmptyKey));
    }
    // A revision that this member lacks needs a read round: behind a load balancer, the client may have seen
    // it on another member.
    if revision <= 0 || revision > member.store().current_revision() {
        member.linearize().await.map_err(status::server)?;
    }
    if revision > member.store().current_revision() {
        return Err(status::etcd(Etcd::FutureRev));
    }
    let reader = Reader::of(member, call, &[Need::Keys(Access::Read, &key, &[])]).map_err(status::of)?;
    let store = member.store().clone();
    // -1 means that no floor applies to the caller.
    let floor = reader.floor(member).unwrap_or(-1);
    let flow = service::flow::Flow::of(member, call, &key);
    let rendered = read_on_worker(&flow, move || {
        // The query returns the versions below `before`, the newest first. 0 means no bound. The bound
        // includes the floor, to reveal whether the requested version was replaced at or below the floor.
        let before = if revision > 0 { revision.max(floor) + 1 } else { 0 };
        let limit = 1 + usize::from(with_previous);
        let found = store.versions(&VersionsQuery { key: &key, before, limit, records: Some(usize::MAX) })?;
        // Of the versions up to the caller's floor, a compaction would have left only the last.
        let limit = match found.versions.first().map(|newest| newest.info.mod_revision.main) {
            // The requested version is below the floor, and a later one has replaced it, so it counts as
            // compacted.
            Some(newest) if revision > 0 && newest > revision => 0,
            Some(newest) if newest <= floor => 1,
            _ => limit,
        };
        let value = |at: usize| {
            let version = found.versions.get(at).filter(|_| at < limit);
            version.and_then(|version| version.record.as_ref()).map(|record| record.decode().value)
        };
        let show = Show { secrets: show_secrets, managed_fields: show_managed_fields };
        // The versions are sorted newest first, so `value(0)` is the requested value, and `value(1)` the
        // previous one.
        Ok(kubernetes::render_pair(&value(1).unwrap_or_default(), &value(0).unwrap_or_default(), show))
    });
    let rendered = rendered.await?.map_err(status::store)?;
    // The user's permissions may have changed during the read.
    reader.check_again(member).map_err(status::of)?;
    let has_secrets = rendered.iter().flatten().any(|side| side.has_secrets);
    let [previous_yaml, yaml] =
        rendered.map(|side| side.map(|Rendered { yaml, .. }| yaml).unwrap_or_default());
    Ok(RenderResponse { header: Some(member.header(0)), yaml, previous_yaml, has_secrets })
}
