//! Finds the aggregated API servers that a deletion has to wait for.
//!
//! Their objects are not in the store, so no controller can see them. The API server's sweep asks
//! those servers, and deletes the objects there.

use std::sync::Arc;

use coracle_api::cluster::aggregation::may_store;
use coracle_api::resources::API_SERVICES;
use coracle_store::View;
use serde_json::Value;

/// The APIServices whose servers may store objects.
pub(crate) fn servers(view: &View) -> impl Iterator<Item = Arc<Value>> {
    view.list(&API_SERVICES, None)
        .filter_map(|service| view.decode::<Value>(service))
        .filter(|service| may_store(service))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use coracle_api::resources::{CONFIG_MAPS, NAMESPACES};

    use crate::cleanup::garbage_collector::GarbageCollector;
    use crate::cleanup::namespace::NamespaceController;
    use crate::testing::{Harness, key_of};

    #[test]
    fn deletions_are_left_to_the_sweep_while_an_aggregated_server_exists() {
        let fixture = r#"
            apiservice/sea spec.group=sea.io spec.service.name=sea
            namespace/pond
            cm/owner
            cm/of-fish metadata.ownerReferences=[{"apiVersion":"sea.io/v1","kind":"Fish","name":"a","uid":"1"}]
        "#;
        let mut h = Harness::new(
            vec![
                Box::new(GarbageCollector::default()),
                Box::new(NamespaceController),
            ],
            fixture,
        );
        h.world.delete(&key_of("namespace/pond"), None).unwrap();
        h.world.delete(&key_of("cm/owner"), Some("Orphan")).unwrap();
        h.advance(Duration::from_secs(1));
        assert_eq!(h.world.names(&CONFIG_MAPS), ["of-fish", "owner"]);
        assert_eq!(h.world.names(&NAMESPACES), ["pond"]);
        h.world.remove("apiservice/sea");
        h.advance(Duration::from_mins(1));
        assert_eq!(h.world.names(&CONFIG_MAPS), ["of-fish"]);
        assert!(h.world.names(&NAMESPACES).is_empty());
    }
}
