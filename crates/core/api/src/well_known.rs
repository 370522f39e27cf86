//! The names of labels, annotations, finalizers, Secret types and signers that several crates use.
//!
//! Most come from <https://kubernetes.io/docs/reference/labels-annotations-taints/>. A name that
//! belongs to a rule of this crate is defined beside that rule, as the keys of taints are. A name
//! that only one crate uses stays there.

// Labels of Nodes.

/// The name of a node's machine.
pub const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
/// The operating system that a node's pods see.
pub const OS_LABEL: &str = "kubernetes.io/os";
/// A node's CPU architecture, as Go names it: `amd64`, `arm64`.
pub const ARCH_LABEL: &str = "kubernetes.io/arch";
/// The name of [`OS_LABEL`] before Kubernetes 1.14.
pub const BETA_OS_LABEL: &str = "beta.kubernetes.io/os";
/// The name of [`ARCH_LABEL`] before Kubernetes 1.14.
pub const BETA_ARCH_LABEL: &str = "beta.kubernetes.io/arch";
/// The operating system of a node's machine, which may differ from [`OS_LABEL`].
pub const HOST_OS_LABEL: &str = "coracle.dev/host-os";
/// On a pod: its node keeps each output stream until the first client that follows it has read it.
pub const AWAITS_READER_LABEL: &str = "coracle.dev/awaits-reader";
/// The availability zone of a node.
pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// The label of a worker's Node. `kubectl get nodes` shows it as the role.
pub const WORKER_ROLE: &str = "node-role.kubernetes.io/worker";
/// The label of a full member's Node. `kubectl get nodes` shows it as the role.
pub const CONTROL_PLANE_ROLE: &str = "node-role.kubernetes.io/control-plane";

// Conditions of Nodes.

/// The reason of the condition `Ready` during an orderly stop. The node's next start overwrites it.
pub const NODE_STOPPING: &str = "NodeStopping";
/// The reason of the condition `Ready` from the moment that a machine is about to sleep.
pub const NODE_SLEEPING: &str = "NodeSleeping";
/// The condition of a stopping node that says whether the pods that can move have done so.
pub const PODS_MOVED: &str = "PodsMoved";

// Workloads.

/// The annotation of a pod that its ReplicaSet deletes once a replacement is available.
///
/// Its value is the pod's UID, so that a copy of the annotation in a template has no effect. If
/// `/stand-in` follows the UID, the replacement only stands in while the pod's node is suspect, and
/// the pod is not deleted.
pub const MOVING_ANNOTATION: &str = "coracle.dev/moving";
/// The label that tells the pods of a Deployment's ReplicaSets apart.
pub const POD_TEMPLATE_HASH_LABEL: &str = "pod-template-hash";
/// The label of a plugin's objects. Its value is the plugin's name.
pub const PLUGIN_LABEL: &str = "coracle.dev/plugin";
/// The label with the revision of a StatefulSet's or a DaemonSet's pod.
pub const CONTROLLER_REVISION_LABEL: &str = "controller-revision-hash";
/// The annotation with the number of a rollout, on a Deployment and its ReplicaSets.
pub const DEPLOYMENT_REVISION_ANNOTATION: &str = "deployment.kubernetes.io/revision";
/// The annotation in which `kubectl apply` keeps the object that it last sent.
pub const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The deprecated annotation with a pod's seccomp profile.
pub const SECCOMP_POD_ANNOTATION: &str = "seccomp.security.alpha.kubernetes.io/pod";

// Node conditions.

/// Whether Docker Engine is unusable. The name comes from Node Problem Detector.
pub const CONTAINER_RUNTIME_UNHEALTHY: &str = "ContainerRuntimeUnhealthy";
/// Whether the machine and its containers are routed to Services and pods.
pub const HOST_NETWORK_CONDITION: &str = "coracle.dev/HostNetwork";
/// Whether containers can mount replicated claims.
pub const FUSE_CONDITION: &str = "coracle.dev/Fuse";
/// Whether Docker Engine can enforce the memory limits of containers.
pub const MEMORY_LIMITS_CONDITION: &str = "coracle.dev/MemoryLimits";

// Images.

/// The host in the names of plugins' images. No registry serves them, and the cluster removes them
/// once they are unused.
pub const PLUGIN_IMAGE_HOST: &str = "plugins.coracle.dev";
/// The host in the names of the images that belong to a namespace. The namespace follows it, as in
/// `namespaces.coracle.dev/shop/web:v1`.
pub const NAMESPACE_IMAGE_HOST: &str = "namespaces.coracle.dev";
/// The host in the names of the images that `coracle dev` builds. Someone is waiting for such an
/// image and will soon replace it, so a node favors a fast start over fast code.
pub const DEV_IMAGE_HOST: &str = "dev.coracle.dev";
/// The host in the names of the images that `coracle run` and Compose projects build.
pub const BUILT_IMAGE_HOST: &str = "coracle.local";
/// The Namespace annotation with the most bytes that its images may have in total, as a quantity.
pub const IMAGE_QUOTA_ANNOTATION: &str = "coracle.dev/image-quota";

/// The label that names the tool that has created an object.
pub const MANAGED_BY_LABEL: &str = "app.kubernetes.io/managed-by";
/// The value of [`MANAGED_BY_LABEL`] on the objects of a Compose project.
pub const MANAGED_BY_COMPOSE: &str = "coracle-compose";
/// The value of [`MANAGED_BY_LABEL`] on the objects of `coracle run`.
pub const MANAGED_BY_RUN: &str = "coracle-run";
/// The value of [`MANAGED_BY_LABEL`] on the objects of `coracle dev`.
pub const MANAGED_BY_DEV: &str = "coracle-dev";
/// Precedes a plugin's name in the name of its ServiceAccount.
pub const PLUGIN_ACCOUNT_PREFIX: &str = "plugin-";

// Services and Ingresses.

/// The label of the Endpoints and EndpointSlices of a Service without a cluster IP.
pub const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// The label on Endpoints that a controller maintains for a Service. They have no owner reference.
pub const ENDPOINTS_MANAGED_BY_LABEL: &str = "endpoints.kubernetes.io/managed-by";
/// The label of Endpoints that are not mirrored into EndpointSlices.
pub const SKIP_MIRROR_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";
/// The annotation that marks an IngressClass as the default.
pub const DEFAULT_INGRESS_CLASS_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";

// Storage.

/// The annotation that marks a StorageClass as the default.
pub const DEFAULT_STORAGE_CLASS_ANNOTATION: &str = "storageclass.kubernetes.io/is-default-class";
/// The annotation that named a storage class before the field `storageClassName` existed.
pub const BETA_STORAGE_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
/// The finalizer that keeps a VolumeAttributesClass while it is in use.
pub const VAC_PROTECTION_FINALIZER: &str = "kubernetes.io/vac-protection";

// Secrets and certificates.

/// The annotation in which a token Secret names its ServiceAccount.
pub const SERVICE_ACCOUNT_NAME_ANNOTATION: &str = "kubernetes.io/service-account.name";
/// The type of a Secret with the token of a ServiceAccount.
pub const SERVICE_ACCOUNT_TOKEN_SECRET: &str = "kubernetes.io/service-account-token";
/// The type of a Secret with registry credentials in the format of `~/.docker/config.json`.
pub const DOCKER_CONFIG_JSON_SECRET: &str = "kubernetes.io/dockerconfigjson";
/// The type of a Secret with registry credentials in the older format of `~/.dockercfg`.
pub const DOCKERCFG_SECRET: &str = "kubernetes.io/dockercfg";
/// The signer of the client certificates that the API server accepts.
pub const API_SERVER_CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
