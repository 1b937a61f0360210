//! What members report about their tenants.

use api::cairnpb::{OverviewResponse, Tenant};

use crate::connection::cluster::Cluster;

/// The tenants of the member in use. Empty if it does not report them.
pub(crate) async fn known(cluster: &Cluster) -> Vec<Tenant> {
    cluster.link().overview().await.map(|overview| overview.tenants).unwrap_or_default()
}

/// Whether a member has a tenant, or keeps history.
pub(crate) fn is_switched_on(overview: &OverviewResponse) -> bool {
    !overview.tenants.is_empty() || overview.history.as_ref().is_some_and(|history| history.seconds > 0)
}
