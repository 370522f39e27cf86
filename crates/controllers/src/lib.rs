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

pub use autoscaler::AutoscalerController;
pub use cluster_role_aggregation::ClusterRoleAggregationController;
pub use controller::{Action, Context, Controller, Outcome, Patch, Verb, Watch, Watched};
pub use coracle_api::events::{EventRecord, EventRecorder, EventType, EventWrite};
pub use cron_job::CronJobController;
pub use custom_resource_definition::{CrdFinalizer, CrdNamingController};
pub use daemon_set::DaemonSetController;
pub use deployment::DeploymentController;
pub use disruption::DisruptionController;
pub use endpoint_slice::EndpointSliceController;
pub use endpoint_slice_mirroring::EndpointSliceMirroringController;
pub use endpoints::EndpointsController;
pub use ephemeral_volume::EphemeralVolumeController;
pub use execution::{ActionResult, Execution};
pub use expiry::ExpiryController;
pub use garbage_collector::GarbageCollector;
pub use job::JobController;
pub use manager::{Manager, Work, WorkId};
pub use namespace::NamespaceController;
pub use node_lifecycle::NodeLifecycleController;
pub use persistent_volume::PersistentVolumeController;
pub use pod_garbage_collector::PodGarbageCollector;
pub use pod_index::PodIndex;
pub use policy_status::PolicyStatusController;
pub use queue::Queue;
pub use refusals::{Failure, Refusals};
pub use replica_set::ReplicaSetController;
pub use resource_quota::ResourceQuotaController;
pub use scale_to_zero::ScaleToZeroController;
pub use service_account::{RootCaPublisher, ServiceAccountController};
pub use service_load_balancer::ServiceLoadBalancerController;
pub use stateful_set::StatefulSetController;
pub use taint_eviction::TaintEvictionController;
pub use volume_attributes_class::VolumeAttributesClassProtection;

/// Every controller; `root_ca` is the certificate (PEM) that `kube-root-ca.crt` publishes.
pub fn all(root_ca: &str, rng: &mut Rng) -> Vec<Box<dyn Controller>> {
    // Each further fork of `rng` itself would move the recorded seeds of the simulation.
    let mut names = rng.clone().fork();
    vec![
        Box::new(DeploymentController),
        Box::new(ReplicaSetController::new(rng.fork())),
        Box::new(EndpointSliceController::new(rng.fork())),
        Box::new(EndpointsController),
        Box::new(NamespaceController),
        Box::new(ServiceAccountController),
        Box::new(ServiceLoadBalancerController),
        Box::new(RootCaPublisher::new(root_ca)),
        Box::new(ClusterRoleAggregationController),
        Box::new(PolicyStatusController),
        Box::new(NodeLifecycleController::default()),
        Box::new(TaintEvictionController::default()),
        Box::new(PodGarbageCollector::default()),
        Box::new(PersistentVolumeController::default()),
        Box::new(EphemeralVolumeController),
        Box::new(DisruptionController),
        Box::new(ResourceQuotaController),
        Box::new(AutoscalerController::default()),
        Box::new(CrdNamingController),
        Box::new(CrdFinalizer),
        Box::new(GarbageCollector::default()),
        Box::new(EndpointSliceMirroringController::new(rng.fork())),
        Box::new(JobController::new(rng.fork())),
        Box::new(CronJobController),
        Box::new(StatefulSetController::default()),
        Box::new(DaemonSetController::new(names.fork())),
        Box::new(ReplicaSetController::of_replication_controllers(names.fork())),
        Box::new(ExpiryController::of_jobs()),
        Box::new(ExpiryController::of_signing_requests()),
        Box::new(VolumeAttributesClassProtection),
        Box::new(ExpiryController::of_events()),
        Box::new(ScaleToZeroController::default()),
    ]
}
