//! Creates, changes and removes tenants.

use api::cairnpb::{ChangeTenantRequest, StateChange};
use apply::tenancy::{TenancyChange, Tenant};

use crate::capabilities::{Capability, CapabilityError, require_all};
use crate::{MembershipHost, ProposalError};

/// Why a tenant was not changed.
#[derive(Debug, thiserror::Error)]
pub enum TenantError {
    /// The request is invalid.
    #[error("{0}")]
    Invalid(apply::tenancy::InvalidTenant),
    /// A member would not enforce the tenant's rules.
    #[error("all members must support tenants, but {0}")]
    Unsupported(CapabilityError),
    /// The proposal has failed.
    #[error("{0}")]
    Proposal(#[from] ProposalError),
}

/// Checks a change, proposes it, and waits until it is applied here.
pub async fn change(host: &impl MembershipHost, request: ChangeTenantRequest) -> Result<(), TenantError> {
    host.linearize().await.map_err(ProposalError::Failed)?;
    let cluster = host.cluster();
    let tenants = cluster.tenancy.tenants();
    // The tenant as it will be after the change, or None for a removal.
    let changed = tenants.check_proposal(&request).map_err(TenantError::Invalid)?;
    // Creating a tenant or setting a write rate requires that all members support tenants. Other changes need
    // no such check, because they only alter or remove a tenant that exists already.
    if request.write_rate.is_some_and(|rate| rate > 0) || tenants.named(&request.name).is_none() {
        require_all(host, Capability::Tenancy).await.map_err(TenantError::Unsupported)?;
    }
    let change = TenancyChange::Tenant(changed.map_or(request, with_all_fields));
    Ok(host.commit(StateChange::from(change), None).await?)
}

/// A request that sets every field of the tenant, and so also repairs a member that missed a change while it
/// ran etcd.
fn with_all_fields(tenant: Tenant) -> ChangeTenantRequest {
    ChangeTenantRequest {
        name: tenant.name,
        prefix: Some(tenant.prefix),
        quota: Some(tenant.quota.cast_signed()),
        user: Some(tenant.user),
        write_rate: Some(tenant.write_rate.cast_signed()),
        remove: false,
    }
}
