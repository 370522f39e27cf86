//! One pure reconciler per controller, and the queue that feeds them.
//!
//! A controller reads a [`coracle_store::View`] and returns [`Action`]s: it cannot write, wait or read a clock.
//! The engine passes its actions through the API server like any client's, as `system:controller:<name>`.

#![cfg_attr(test, expect(clippy::needless_raw_string_hashes, reason = "expect-test writes them"))]

mod aggregated;
mod controller;
mod cursor;
mod execution;
mod manager;
mod node;
mod object;
mod pod;
mod pod_index;
mod queue;
mod refusals;
mod scale;
mod workload;

mod autoscaler;
mod cluster_role_aggregation;
mod cron_job;
mod custom_resource_definition;
mod daemon_set;
mod deployment;
mod disruption;
mod endpoint_slice;
mod endpoint_slice_mirroring;
mod endpoints;
mod ephemeral_volume;
mod expiry;
mod garbage_collector;
mod job;
mod namespace;
mod node_lifecycle;
mod persistent_volume;
mod pod_garbage_collector;
mod policy_status;
mod replica_set;
mod resource_quota;
mod scale_to_zero;
mod service;
mod service_account;
mod service_load_balancer;
mod stateful_set;
mod taint_eviction;
mod volume_attributes_class;

#[cfg(test)]
mod testing;

use coracle_base::Rng;

pub use controller::{Action, Context, Controller, Outcome, Patch, Verb, Watch, Watched};
pub use coracle_api::events::{EventRecord, EventRecorder, EventType, EventWrite};
pub use execution::{ActionResult, Execution};
pub use manager::{Manager, Work, WorkId};
pub use pod_index::PodIndex;
pub use queue::{Queue, QueueStatistics};
pub use refusals::{Failure, Refusals};

/// The controllers whose work kube-apiserver and etcd do in Kubernetes.
pub fn of_api_server() -> Vec<Box<dyn Controller>> {
    vec![
        Box::new(custom_resource_definition::CrdNamingController),
        Box::new(custom_resource_definition::CrdFinalizer),
        Box::new(expiry::ExpiryController::of_events()),
    ]
}

/// Every controller; `root_ca` is the certificate (PEM) that `kube-root-ca.crt` publishes.
pub fn all(root_ca: &str, rng: &mut Rng) -> Vec<Box<dyn Controller>> {
    // Each further fork of `rng` itself would move the recorded seeds of the simulation.
    let mut names = rng.clone().fork();
    vec![
        Box::new(deployment::DeploymentController),
        Box::new(replica_set::ReplicaSetController::new(rng.fork())),
        Box::new(endpoint_slice::EndpointSliceController::new(rng.fork())),
        Box::new(endpoints::EndpointsController),
        Box::new(namespace::NamespaceController),
        Box::new(service_account::ServiceAccountController),
        Box::new(service_load_balancer::ServiceLoadBalancerController),
        Box::new(service_account::RootCaPublisher::new(root_ca)),
        Box::new(cluster_role_aggregation::ClusterRoleAggregationController),
        Box::new(policy_status::PolicyStatusController),
        Box::new(node_lifecycle::NodeLifecycleController::default()),
        Box::new(taint_eviction::TaintEvictionController::default()),
        Box::new(pod_garbage_collector::PodGarbageCollector::default()),
        Box::new(persistent_volume::PersistentVolumeController::default()),
        Box::new(ephemeral_volume::EphemeralVolumeController),
        Box::new(disruption::DisruptionController),
        Box::new(resource_quota::ResourceQuotaController),
        Box::new(autoscaler::AutoscalerController::default()),
        Box::new(custom_resource_definition::CrdNamingController),
        Box::new(custom_resource_definition::CrdFinalizer),
        Box::new(garbage_collector::GarbageCollector::default()),
        Box::new(endpoint_slice_mirroring::EndpointSliceMirroringController::new(rng.fork())),
        Box::new(job::JobController::new(rng.fork())),
        Box::new(cron_job::CronJobController),
        Box::new(stateful_set::StatefulSetController::default()),
        Box::new(daemon_set::DaemonSetController::new(names.fork())),
        Box::new(replica_set::ReplicaSetController::of_replication_controllers(names.fork())),
        Box::new(expiry::ExpiryController::of_jobs()),
        Box::new(expiry::ExpiryController::of_signing_requests()),
        Box::new(volume_attributes_class::VolumeAttributesClassProtection),
        Box::new(expiry::ExpiryController::of_events()),
        Box::new(scale_to_zero::ScaleToZeroController::default()),
    ]
}
