//! The `ChangeTenant` RPC.

use api::cairnpb::{ChangeTenantRequest, ChangeTenantResponse};
use apply::tenancy::{ChangeTenancy, TenancyChange};
use duties::calls::keep_history;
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
    cluster.tenancy.tenants().check(&request).map_err(Status::invalid_argument)?;
    // Only the first one needs all members, so that a quota can be raised while one is down.
    if !cluster.tenancy.is_on()
        && let Some(obstacle) = keep_history::request_all(member).await.into_iter().find_map(Result::err)
    {
        return Err(Status::failed_precondition(format!("all members must know tenants, but {obstacle}")));
    }
    let describe = || service::tenants::list(member).into_iter().find(|tenant| tenant.name == name);
    let before = describe();
    let outcome = member.propose(ChangeTenancy::from(TenancyChange::Tenant(request))).await;
    outcome.map_err(status::server)?.map_err(status::of)?;
    Ok(ChangeTenantResponse { header: Some(member.header(0)), before, after: describe() })
}
