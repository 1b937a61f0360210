//! The `ChangeTenant` RPC, which creates, changes or removes a tenant.

use api::cairnpb::{ChangeTenantRequest, ChangeTenantResponse};
use controllers::ProposalError;
use controllers::tenants::TenantError;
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
    // Describes the request for the logs, with at most 64 characters of the name.
    call.record(|details| {
        details.request = format!("change_tenant:<name:{name:.64} remove:{}>", request.remove)
    });
    let describe = || service::tenants::list(member).into_iter().find(|tenant| tenant.name == name);
    let before = describe();
    controllers::tenants::change(member, request).await.map_err(|error| match error {
        TenantError::Invalid(why) => Status::invalid_argument(why.to_string()),
        TenantError::Unsupported(..) => Status::failed_precondition(error.to_string()),
        TenantError::Proposal(ProposalError::Failed(error)) => status::server(error),
        TenantError::Proposal(ProposalError::Rejected(rejection)) => status::of(rejection),
    })?;
    Ok(ChangeTenantResponse { header: Some(member.header(0)), before, after: describe() })
}
