//! The members of a cluster, as its status shows them.

use coracle::Cluster;
use coracle::health::Members;

pub(crate) async fn members_of(cluster: &Cluster) -> Members {
    let status = cluster.status().await.expect("a full member runs");
    status.members.expect("the host may list the members")
}
