//! The `ChangeTenant` RPC.

use api::cairnpb::{ChangeTenantRequest, ChangeTenantResponse};
use apply::tenancy::{ChangeTenancy, TenancyChange, Tenant};
use duties::calls::keep_history::{self, Obstacle};
use server::Member;
use service::Call;
use tonic::Status;

use crate::status;

pub(crate) async fn change_tenant(
    member: &Member,
    call: &Call,
    request: ChangeTenantRequest,
) -> Result<ChangeTenantResponse, Status> {
    let name = request.name.clone();
    call.record(|details| {
        details.request = format!("change_tenant:<name:{name:.64} remove:{}>", request.remove)
    });
    member.linearize().await.map_err(status::server)?;
    let cluster = member.cluster();
    let tenants = cluster.tenancy.tenants();
    let request = match tenants.check(&request).map_err(Status::invalid_argument)? {
        // With all fields, it also repairs a member that missed a change while it ran an earlier release.
        Some(Tenant { name, prefix, quota, user, .. }) => {
            let (prefix, quota, user) = (Some(prefix), Some(quota.cast_signed()), Some(user));
            ChangeTenantRequest { name, prefix, quota, user, remove: false }
        }
        None => request,
    };
    if tenants.named(&name).is_none() {
        // A member that is down has shown before that it knows tenants.
        let counts =
            |obstacle: &Obstacle| matches!(obstacle, Obstacle::TooOld(_)) || !cluster.tenancy.is_on();
        if let Some(obstacle) =
            keep_history::request_all(member).await.into_iter().filter_map(Result::err).find(counts)
        {
            return Err(Status::failed_precondition(format!(
                "all members must know tenants, but {obstacle}"
            )));
        }
    }
    let describe = || service::tenants::list(member).into_iter().find(|tenant| tenant.name == name);
    let before = describe();
    let outcome = member.propose(ChangeTenancy::from(TenancyChange::Tenant(request))).await;
    outcome.map_err(status::server)?.map_err(status::of)?;
    Ok(ChangeTenantResponse { header: Some(member.header(0)), before, after: describe() })
}
