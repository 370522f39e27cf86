//! The errors that keep a container waiting with `CreateContainerConfigError`.

use coracle_api::annotations::capabilities::DENIED_CAPABILITIES;
use coracle_api::annotations::initialize::INITIALIZE;
use coracle_api::annotations::outgoing::ALLOWED_HOSTS;

use crate::spec::budget::LimitError;
use crate::spec::env::EnvError;
use crate::spec::feature::UnsupportedField;
use crate::spec::security::NonRootError;

/// Why a container's spec cannot be resolved. Where the kubelet has a message, it is used.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConfigError {
    #[error("the container has no runtime yet")]
    NoRuntime,
    #[error(
        "the annotation {ALLOWED_HOSTS} restricts only WebAssembly; use a NetworkPolicy for a pod with containers"
    )]
    AllowedHostsNeedWasm,
    #[error("the annotation {DENIED_CAPABILITIES} restricts only WebAssembly")]
    DeniedCapabilitiesNeedWasm,
    #[error("the annotation {INITIALIZE} needs WebAssembly in the pod's first container")]
    InitializerNeedsWasm,
    #[error(
        "a restart would delete the files in the image's volumes {0:?}; name them as volumes, or deploy again after `docker pull`"
    )]
    UnmountedVolumes(Vec<String>),
    #[error("error SubPath `{0}` must not be an absolute path")]
    AbsoluteSubPath(String),
    #[error("unable to provision SubPath `{0}`: must not contain '..'")]
    EscapingSubPath(String),
    #[error(transparent)]
    Unsupported(#[from] UnsupportedField),
    #[error(transparent)]
    NonRoot(#[from] NonRootError),
    #[error(transparent)]
    Env(#[from] EnvError),
    #[error(transparent)]
    Limit(#[from] LimitError),
}
