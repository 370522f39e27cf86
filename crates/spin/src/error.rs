//! The errors from packing and loading an application, and from routing its requests.

use std::io;
use std::path::PathBuf;

use serde_json::Value;

use crate::settings::RUNTIME_CONFIG;
use crate::variables::PREFIX;

/// Why a manifest cannot be packed into an image.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PackError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Toml(#[from] toml::de::Error),
    #[error(transparent)]
    Glob(#[from] glob::GlobError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error("only spin_manifest_version 2 is supported; `spin doctor` upgrades an older manifest")]
    ManifestVersion,
    #[error("[application] has no name")]
    MissingName,
    #[error("two components have the name {0}")]
    DuplicateComponent(String),
    #[error("the component {id}: {cause}")]
    InlineComponent {
        id: String,
        cause: serde_json::Error,
    },
    #[error("the component {id}: {cause}")]
    Component { id: String, cause: Box<PackError> },
    #[error("its key {0} is not supported")]
    UnsupportedKey(String),
    #[error(
        "a source that is not a local file is not supported; publish the application with \
         `spin registry push`"
    )]
    RemoteSource,
    #[error("{0}; `spin build` builds a component's source")]
    UnusableSource(Box<PackError>),
    #[error("{key} {pattern:?}: {cause}")]
    Pattern {
        key: &'static str,
        pattern: String,
        cause: glob::PatternError,
    },
    #[error("{}: {cause}", .path.display())]
    Destination { path: PathBuf, cause: io::Error },
    #[error("its files {0:?} do not exist")]
    MissingFiles(String),
    #[error("cannot read {}: {cause}", .path.display())]
    Read { path: PathBuf, cause: io::Error },
    #[error("the programs and files may have at most {limit} bytes")]
    TooLarge { limit: u64 },
    #[error("{}: {cause}", .path.display())]
    Componentize {
        path: PathBuf,
        cause: ComponentizeError,
    },
}

/// Why a core module cannot be converted to a component.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ComponentizeError {
    #[error("it is a core module without a WIT world; build it with a current Spin SDK")]
    MissingWorld,
    /// Holds the message of `wit-component`, which has no error type of its own.
    #[error("cannot convert it to a component: {0}")]
    Encode(String),
}

/// Why Coracle cannot run an application. No message quotes a value that may come from a Secret.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    #[error("its description is not a locked Spin application: {0}")]
    Description(serde_json::Error),
    #[error("its spin_lock_version {0} is not supported")]
    LockVersion(u32),
    #[error("it requires Spin's feature {0:?}, which is not supported")]
    UnsupportedFeature(String),
    #[error(
        "its HTTP trigger has a base, which Spin 3 has removed; put the base before each route"
    )]
    TriggerBase,
    #[error("an HTTP trigger: {0}")]
    HttpTrigger(serde_json::Error),
    #[error("it has no component with an HTTP trigger")]
    NoHttpTrigger,
    #[error("its triggers are not supported ({kinds}): Coracle runs only http")]
    UnsupportedTriggers { kinds: String },
    #[error("the executor of the route {route} is not supported: Coracle has no WAGI")]
    UnsupportedExecutor { route: Value },
    #[error(
        "the {kind} {name} has dependencies, which are not supported until `spin registry push` \
         has composed them"
    )]
    Uncomposed { kind: &'static str, name: String },
    #[error("it may have at most {limit} routes")]
    TooManyRoutes { limit: usize },
    #[error("the route {route} {cause}")]
    Route { route: Value, cause: RouteError },
    #[error("it has no component {0:?}")]
    UnknownComponent(String),
    #[error("the component {id}: {cause}")]
    Component { id: String, cause: Box<LoadError> },
    #[error(
        "a core module is not supported in an image; `spin registry push` and `coracle run` \
         convert it"
    )]
    CoreModule,
    #[error("its file {path:?}: {cause}")]
    File { path: String, cause: io::Error },
    #[error("allowed_outbound_hosts may have at most {limit} entries")]
    TooManyHosts { limit: usize },
    #[error(
        "allowed_outbound_hosts[{index}] must have the form SCHEME://HOST[:PORT], with a port \
         unless the scheme is a known one"
    )]
    InvalidHost { index: usize },
    #[error("{RUNTIME_CONFIG}: {0}")]
    ReadRuntimeConfig(io::Error),
    #[error("{RUNTIME_CONFIG} is invalid TOML at byte {offset}")]
    InvalidRuntimeConfig { offset: usize },
    #[error("{RUNTIME_CONFIG} may have at most {limit} providers of variables")]
    TooManyProviders { limit: usize },
    #[error("SPIN_HTTP_LISTEN_ADDR must have the form 0.0.0.0:PORT")]
    ListenAddress,
    #[error(
        "its variable {name} is required; set {PREFIX}{} in the container's environment",
        .name.to_ascii_uppercase()
    )]
    MissingVariable { name: String },
    #[error("a template has {{{{ without }}}}")]
    UnclosedTemplate,
    #[error("a template names the variable {0:?}, which the application lacks")]
    UnknownVariable(String),
    #[error("its variables may have at most {limit} bytes, with each use in a template")]
    VariablesTooLarge { limit: usize },
}

/// Why a route is invalid. The message is phrased to follow "the route X".
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RouteError {
    #[error("must be a pattern or {{ private = true }}")]
    NotAPattern,
    #[error("may have at most {limit} bytes")]
    TooLong { limit: usize },
    #[error("has a wildcard that is not supported; use :NAME for a whole segment, or a final /...")]
    UnsupportedWildcard,
    #[error("has an invalid static_response: {0}")]
    StaticResponse(http::Error),
    #[error("must have either a component or a static_response")]
    InvalidTarget,
}

/// Why the router rejects a component's request or socket.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OutboundError {
    #[error("allowed_outbound_hosts of the component {component} does not allow {target}")]
    Denied { component: String, target: String },
    #[error("the component {component} requested an invalid path: {cause}")]
    InvalidPath {
        component: String,
        cause: http::Error,
    },
    #[error(
        "the component {component} called {host}, but no such component has an HTTP trigger here"
    )]
    UnknownComponent { component: String, host: String },
}
