//! One pure reconciler per controller, and the queue that feeds them.
//!
//! A controller reads a [`coracle_store::View`] and returns [`Action`]s; it cannot write, wait or
//! read a clock. The engine sends its actions through the API server like those of any other
//! client, as the user `system:controller:<name>`.

#![cfg_attr(
    test,
    expect(clippy::needless_raw_string_hashes, reason = "expect-test writes them")
)]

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
mod workload;

mod apps;
mod autoscaling;
mod batch;
mod cleanup;
mod custom_resource_definition;
mod incident;
pub mod mobility;
mod networking;
mod node_lifecycle;
mod policy;
mod relocation;
mod service_account;
mod storage;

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
pub use storage::scope;
pub use storage::users::volume_users;

/// Returns the controllers whose work is done by kube-apiserver and etcd in Kubernetes.
pub fn of_api_server() -> Vec<Box<dyn Controller>> {
    vec![
        Box::new(custom_resource_definition::CrdNamingController),
        Box::new(custom_resource_definition::CrdFinalizer),
        Box::new(cleanup::expiry::ExpiryController::of_events()),
    ]
}

/// Returns all controllers. `root_ca` is the PEM certificate to publish in `kube-root-ca.crt`.
pub fn all(root_ca: &str, rng: &mut Rng) -> Vec<Box<dyn Controller>> {
    // Fork from a copy: any further fork of `rng` itself would invalidate the simulation's recorded
    // seeds.
    let mut names = rng.clone().fork();
    vec![
        Box::new(apps::deployment::DeploymentController),
        Box::new(apps::replica_set::ReplicaSetController::new(rng.fork())),
        Box::new(networking::endpoint_slice::EndpointSliceController::new(
            rng.fork(),
        )),
        Box::new(networking::endpoints::EndpointsController),
        Box::new(cleanup::namespace::NamespaceController),
        Box::new(service_account::ServiceAccountController),
        Box::new(networking::service_load_balancer::ServiceLoadBalancerController),
        Box::new(service_account::RootCaPublisher::new(root_ca)),
        Box::new(policy::cluster_role_aggregation::ClusterRoleAggregationController),
        Box::new(policy::policy_status::PolicyStatusController),
        Box::new(node_lifecycle::NodeLifecycleController::default()),
        Box::new(node_lifecycle::taint_eviction::TaintEvictionController::default()),
        Box::new(cleanup::pod_garbage_collector::PodGarbageCollector::default()),
        Box::new(storage::persistent_volume::PersistentVolumeController::default()),
        Box::new(storage::ephemeral_volume::EphemeralVolumeController),
        Box::new(policy::disruption::DisruptionController),
        Box::new(policy::resource_quota::ResourceQuotaController),
        Box::new(autoscaling::autoscaler::AutoscalerController::default()),
        Box::new(custom_resource_definition::CrdNamingController),
        Box::new(custom_resource_definition::CrdFinalizer),
        Box::new(cleanup::garbage_collector::GarbageCollector::default()),
        Box::new(
            networking::endpoint_slice_mirroring::EndpointSliceMirroringController::new(rng.fork()),
        ),
        Box::new(batch::job::JobController::new(rng.fork())),
        Box::new(batch::cron_job::CronJobController),
        Box::new(apps::stateful_set::StatefulSetController::default()),
        Box::new(apps::daemon_set::DaemonSetController::new(names.fork())),
        Box::new(apps::replica_set::ReplicaSetController::of_replication_controllers(names.fork())),
        Box::new(cleanup::expiry::ExpiryController::of_jobs()),
        Box::new(cleanup::expiry::ExpiryController::of_signing_requests()),
        Box::new(storage::volume_attributes_class::VolumeAttributesClassProtection),
        Box::new(cleanup::expiry::ExpiryController::of_events()),
        Box::new(autoscaling::scale_to_zero::ScaleToZeroController::default()),
        Box::new(storage::replicated_volume::ReplicatedVolumeController::default()),
        Box::new(incident::IncidentController::default()),
        Box::new(relocation::handover::HandoverController::default()),
        Box::new(relocation::stand_in::StandInController),
        Box::new(relocation::rebalance::RebalanceController::default()),
        Box::new(storage::host_path::HostPathController),
    ]
}
