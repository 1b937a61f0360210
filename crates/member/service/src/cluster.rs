//! The member list and alarms.

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{
    AlarmRequest, AlarmResponse, Member, MemberListRequest, MemberListResponse, ResponseHeader,
};
use apply::Body;
use apply::permission::Need;

use crate::consensus::execute;
use crate::{Call, Error, ServiceHost, access, flow, header, mixed_cluster};

/// `Cluster/MemberList`.
pub async fn member_list(
    host: &impl ServiceHost,
    call: &Call,
    request: MemberListRequest,
) -> Result<MemberListResponse, Error> {
    let _in_flight = flow::admit_call(host, call, b"", || 0)?;
    if request.linearizable {
        host.read_index().await?;
    }
    // The user is checked after the read round, since this member may only then have applied the creation of
    // that user.
    access::require_user(host, &access::caller(host, call)?)?;
    // A client may replace its endpoints by this list. So a replica lists itself first, so that the client
    // stays with it, and then the members as a fallback. `as_replica` is the replica's own entry, and `None`
    // on a member.
    let cluster = host.shared().cluster.get();
    let members = host.as_replica().into_iter().chain(cluster.members.values().map(Member::from)).collect();
    // As in etcd, the header has no revision, since members are not part of the key space.
    Ok(MemberListResponse { header: Some(ResponseHeader { revision: 0, ..header(host, 0) }), members })
}

/// `Maintenance/Alarm`. Any user may list alarms, and only `root` may change them.
pub async fn alarm(
    host: &impl ServiceHost,
    call: &Call,
    request: AlarmRequest,
) -> Result<AlarmResponse, Error> {
    let _in_flight = flow::admit_call(host, call, b"", || 0)?;
    let only_read = request.action == AlarmAction::Get as i32;
    call.record(|details| details.only_read = only_read);
    if !only_read {
        access::allow(host, &access::caller(host, call)?, &[Need::Root])?;
        // etcd 3.5 would crash on an alarm of an unknown type.
        mixed_cluster::check_alarm(host, &request)?;
    }
    match execute(host, call, request).await? {
        (header, Body::Alarm(response)) => Ok(AlarmResponse { header: Some(header), ..response }),
        _ => Err(Error::UnexpectedReply),
    }
}
