//! The reasons that the agent uses in Events, container states and conditions. Most are the same as
//! in Kubernetes.

use coracle_runtime::Exit;

pub(crate) const BACK_OFF: &str = "BackOff";
/// Specific to Coracle: Kubernetes does not compile images.
pub(crate) const COMPILING: &str = "Compiling";
pub(crate) const COMPLETED: &str = "Completed";
pub(crate) const CONTAINER_CREATING: &str = "ContainerCreating";
pub(crate) const CONTAINER_RUNTIME_IS_HEALTHY: &str = "ContainerRuntimeIsHealthy";
pub(crate) const CONTAINER_RUNTIME_UNHEALTHY: &str = "ContainerRuntimeUnhealthy";
pub(crate) const CONTAINER_STATUS_UNKNOWN: &str = "ContainerStatusUnknown";
pub(crate) const CONTAINERS_NOT_INITIALIZED: &str = "ContainersNotInitialized";
pub(crate) const CONTAINERS_NOT_READY: &str = "ContainersNotReady";
pub(crate) const CRASH_LOOP_BACK_OFF: &str = "CrashLoopBackOff";
pub(crate) const CREATE_CONTAINER_CONFIG_ERROR: &str = "CreateContainerConfigError";
pub(crate) const CREATE_CONTAINER_ERROR: &str = "CreateContainerError";
pub(crate) const CREATED: &str = "Created";
pub(crate) const DEADLINE_EXCEEDED: &str = "DeadlineExceeded";
pub(crate) const ERR_IMAGE_NEVER_PULL: &str = "ErrImageNeverPull";
pub(crate) const ERR_IMAGE_PULL: &str = "ErrImagePull";
pub(crate) const ERROR: &str = "Error";
pub(crate) const EVICTED: &str = "Evicted";
pub(crate) const EVICTION_THRESHOLD_MET: &str = "EvictionThresholdMet";
pub(crate) const FAILED: &str = "Failed";
pub(crate) const FAILED_CREATE_POD_SANDBOX: &str = "FailedCreatePodSandBox";
pub(crate) const FAILED_TO_RETRIEVE_IMAGE_PULL_SECRET: &str = "FailedToRetrieveImagePullSecret";
/// Specific to Coracle: Kubernetes has no key-value store for pods.
pub(crate) const FAILED_KEY_VALUE_CALL: &str = "FailedKeyValueCall";
/// Specific to Coracle: the kubelet only logs that it cannot read a pod's files.
pub(crate) const FAILED_MEASUREMENT: &str = "FailedMeasurement";
pub(crate) const FAILED_MOUNT: &str = "FailedMount";
pub(crate) const FAILED_POST_START_HOOK: &str = "FailedPostStartHook";
pub(crate) const FAILED_PRE_STOP_HOOK: &str = "FailedPreStopHook";
/// Specific to Coracle: the kubelet only logs that the API server rejected a Node update.
pub(crate) const FAILED_NODE_UPDATE: &str = "FailedNodeUpdate";
pub(crate) const FREE_DISK_SPACE_FAILED: &str = "FreeDiskSpaceFailed";
/// Specific to Coracle: a guest trapped while handling a request or a call.
pub(crate) const HANDLER_FAILED: &str = "HandlerFailed";
pub(crate) const IMAGE_GC_FAILED: &str = "ImageGCFailed";
pub(crate) const IMAGE_PULL_BACK_OFF: &str = "ImagePullBackOff";
pub(crate) const INSPECT_FAILED: &str = "InspectFailed";
pub(crate) const INVALID_IMAGE_NAME: &str = "InvalidImageName";
pub(crate) const KILLING: &str = "Killing";
/// Specific to Coracle: a program listens where only its own pod can reach it.
pub(crate) const LOOPBACK_ONLY: &str = "LoopbackOnly";
/// Specific to Coracle: a guest has imports that the node does not provide.
pub(crate) const MISSING_IMPORTS: &str = "MissingImports";
pub(crate) const OOM_KILLING: &str = "OOMKilling";
pub(crate) const POD_COMPLETED: &str = "PodCompleted";
pub(crate) const POD_FAILED: &str = "PodFailed";
pub(crate) const POD_INITIALIZING: &str = "PodInitializing";
pub(crate) const POST_START_HOOK_ERROR: &str = "PostStartHookError";
pub(crate) const PROGRAM_REPLACED: &str = "ProgramReplaced";
pub(crate) const PULLED: &str = "Pulled";
pub(crate) const PULLING: &str = "Pulling";
pub(crate) const SETTING_IGNORED: &str = "SettingIgnored";
pub(crate) const READINESS_GATES_NOT_READY: &str = "ReadinessGatesNotReady";
pub(crate) const RESIZE_COMPLETED: &str = "ResizeCompleted";
pub(crate) const RESIZE_DEFERRED: &str = "ResizeDeferred";
pub(crate) const RESIZE_ERROR: &str = "ResizeError";
pub(crate) const RESIZE_INFEASIBLE: &str = "ResizeInfeasible";
pub(crate) const RESIZE_STARTED: &str = "ResizeStarted";
pub(crate) const RESTART_ALL_CONTAINERS_STARTED: &str = "RestartAllContainersStarted";
pub(crate) const RESTARTING_ALL_CONTAINERS: &str = "RestartingAllContainers";
pub(crate) const RUN_CONTAINER_ERROR: &str = "RunContainerError";
/// Specific to Coracle: a guest answers many of its HTTP requests with a status of 500 or more.
pub(crate) const SERVER_ERRORS: &str = "ServerErrors";
pub(crate) const START_ERROR: &str = "StartError";
pub(crate) const STARTED: &str = "Started";
pub(crate) const STARTING: &str = "Starting";
/// Specific to Coracle: the kubelet waits out a grace period silently.
pub(crate) const STILL_RUNNING: &str = "StillRunning";
/// Specific to Coracle: a guest was refused a new, empty bucket or database.
pub(crate) const STORE_REFUSED: &str = "StoreRefused";
pub(crate) const TERMINATION_BY_KUBELET: &str = "TerminationByKubelet";
pub(crate) const UNHEALTHY: &str = "Unhealthy";
/// Specific to Coracle: the kubelet starts a pod while another is exiting on the same volume.
pub(crate) const WAITING_FOR_EXIT: &str = "WaitingForExit";

/// Returns the reason that a container's status gives for an exit.
pub fn exit_reason(exit: &Exit) -> String {
    let default = if exit.code == 0 { COMPLETED } else { ERROR };
    exit.reason.as_deref().unwrap_or(default).to_owned()
}
/// Specific to Coracle: a guest was still working at the end of its grace period.
pub(crate) const WORK_INTERRUPTED: &str = "WorkInterrupted";
