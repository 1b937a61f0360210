//! What members report about their tenants.

use api::cairnpb::Tenant;

use crate::connection::cluster::Cluster;

/// The tenants of the member in use. Empty if it does not report them.
pub(crate) async fn known(cluster: &Cluster) -> Vec<Tenant> {
    cluster.link().overview().await.map(|overview| overview.tenants).unwrap_or_default()
}
