//! The quotas of the tenants that an undo writes to.

use api::cairnpb::Tenant;

use super::plan::{Action, Step};
use crate::base::client::Error;
use crate::base::failure::{ERROR, Failure};
use crate::base::human;
use crate::connection::cluster::Cluster;
use crate::connection::link::failure;

/// The steps that write a key of this tenant.
fn writes<'a>(tenant: &'a Tenant, steps: &'a [Step]) -> impl Iterator<Item = &'a Step> {
    steps.iter().filter(|step| step.action.writes() && step.key.starts_with(&tenant.prefix))
}

fn advice(Tenant { name, .. }: &Tenant) -> String {
    format!("raise the quota with `cairn tenant set {name} --quota SIZE`")
}

/// Reorders the steps so that a tenant's quota does not refuse them. Steps are written by ascending `stage`,
/// and different stages never share a request. If the steps that add bytes would exceed a tenant's quota, its
/// steps that free bytes move to stage 0. They need an earlier request, because a member's quota check does
/// not subtract the bytes that the same request frees.
pub(crate) fn make_room(tenants: &[Tenant], steps: &mut [Step]) {
    for tenant in tenants {
        if tenant.bytes + writes(tenant, steps).map(|step| step.growth.max(0)).sum::<i64>() > tenant.quota {
            let freeing =
                steps.iter_mut().filter(|step| step.growth < 0 && step.key.starts_with(&tenant.prefix));
            freeing.for_each(|step| step.stage = 0);
        }
    }
    steps.sort_by_key(|step| step.stage);
}

/// Refuses steps that put keys back and leave a tenant above its quota. The cluster would otherwise refuse
/// the later writes, and leave the undo half done.
pub(crate) fn check(tenants: &[Tenant], steps: &[Step]) -> Result<(), Failure> {
    for tenant in tenants {
        let size = tenant.bytes + writes(tenant, steps).map(|step| step.growth).sum::<i64>();
        if size > tenant.quota && writes(tenant, steps).any(|step| step.action == Action::PutBack) {
            let (name, size, quota) = (&tenant.name, human::size(size), human::size(tenant.quota));
            let why = format!("tenant {name} would grow to {size}, above its quota of {quota}");
            return Err(Failure::new(ERROR, format!("nothing was done: {why}; {}", advice(tenant))));
        }
    }
    Ok(())
}

/// Converts the error of the request that tried to write `steps` into the command's failure, like
/// [`failure`]. A tenant's quota and the cluster's quota cause the same error text, so this finds out which
/// quota was exceeded.
pub(crate) async fn explain(cluster: &Cluster, steps: &[Step], error: Error) -> Failure {
    if error.is(api::Error::NoSpace)
        && let Ok(overview) = cluster.link().overview().await
        // The cluster's own quota would have raised the alarm NOSPACE.
        && overview.alarms.is_empty()
    {
        // The candidates are the tenants that `steps` write to, and whose quota has refused a write. Blame
        // the candidate with the least room left.
        let refusing =
            overview.tenants.iter().filter(|one| one.refusals > 0 && writes(one, steps).next().is_some());
        if let Some(tenant) = refusing.min_by_key(|tenant| tenant.quota - tenant.bytes) {
            let name = &tenant.name;
            let quota = human::size(tenant.quota);
            return Failure::new(
                ERROR,
                format!("tenant {name} would exceed its quota of {quota}; {}", advice(tenant)),
            );
        }
    }
    failure(error)
}
