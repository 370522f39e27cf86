//! What the first start waits for.

use coracle::{Cluster, ClusterClock};
use coracle_api::ObjectKey;
use coracle_api::resources::{CLUSTER_ROLE_BINDINGS, SERVICES};
use coracle_member::start::is_bootstrapped;
use coracle_store::{Entry, Store, StoreOptions, Transaction, Write};

use super::Internals as _;

#[tokio::test(start_paused = true)]
async fn the_first_start_waits_for_the_default_roles_because_a_host_binds_them_at_once() {
    let cluster = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .start()
        .await
        .unwrap();
    let mut store = Store::restore(
        StoreOptions::default(),
        &cluster.server().replica.view().snapshot(),
    )
    .unwrap();
    assert!(
        store
            .view()
            .object(&ObjectKey::new(
                coracle_api::resources::CLUSTER_ROLES,
                "",
                "edit"
            ))
            .is_some()
    );
    let writes = vec![Write::Delete {
        key: ObjectKey::new(CLUSTER_ROLE_BINDINGS, "", "cluster-admin"),
    }];
    let transactions = vec![Transaction {
        writes,
        ..Transaction::default()
    }];
    store.apply(
        1,
        &Entry {
            time: cluster.server().replica.now().wall,
            transactions,
        },
    );
    assert!(!is_bootstrapped(&store.view()));
}

#[tokio::test]
async fn the_first_start_waits_for_the_service_of_the_dns_because_nodes_read_its_address_once() {
    let cluster = Cluster::builder().nodes(0).start().await.unwrap();
    let mut store = Store::restore(
        StoreOptions::default(),
        &cluster.server().replica.view().snapshot(),
    )
    .unwrap();
    assert!(is_bootstrapped(&store.view()));
    let writes = vec![Write::Delete {
        key: ObjectKey::new(SERVICES, "kube-system", "kube-dns"),
    }];
    let transactions = vec![Transaction {
        writes,
        ..Transaction::default()
    }];
    store.apply(
        1,
        &Entry {
            time: cluster.server().replica.now().wall,
            transactions,
        },
    );
    assert!(!is_bootstrapped(&store.view()));
    cluster.shutdown().await.unwrap();
}
