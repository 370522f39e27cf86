//! The errors from packing and loading an application, and from routing its requests.

use std::io;
use std::path::PathBuf;

use coracle_outbound::HttpError;
use http::StatusCode;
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
        "a source other than a file, or a URL with its digest, is not supported; download the \
         component, and name its file"
    )]
    UnsupportedSource,
    #[error("cannot download its source: {0}")]
    Download(#[from] DownloadError),
    #[error("{} is a link to a file outside the directory", .0.display())]
    LinkOutside(PathBuf),
    #[error(
        "{} looks like {kind}, which every visitor could download; move it out of the directory, \
         or list the files in a spin.toml to publish it on purpose",
        .path.display()
    )]
    PrivateFile { path: PathBuf, kind: &'static str },
    #[error("the directory has no file to serve")]
    EmptyDirectory,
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
    #[error(transparent)]
    Componentize(#[from] ComponentizeError),
}

/// Why a source cannot be downloaded. No message quotes the URL, which may hold a token.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DownloadError {
    #[error("its digest must be sha256: followed by 64 hex digits")]
    InvalidDigest,
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error("the server responded with {0}")]
    Status(StatusCode),
    #[error("the file has the digest {found}, but the manifest expects {expected}")]
    Mismatch { expected: String, found: String },
    #[error("cannot write {}: {cause}", .path.display())]
    Cache { path: PathBuf, cause: io::Error },
}

/// Why a core module cannot be converted to a component.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ComponentizeError {
    #[error(
        "it is a core module without a WIT world, such as a WAGI program; build it with a current \
         Spin SDK"
    )]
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
    #[error("its spin_lock_version {0} is not supported; push it with an earlier Spin")]
    LockVersion(u32),
    #[error("it requires Spin's feature {0:?}, which is not supported")]
    UnsupportedFeature(String),
    #[error(
        "its HTTP trigger has a base, which Spin 3 has removed; put the base before each route"
    )]
    TriggerBase,
    #[error("an HTTP trigger: {0}")]
    HttpTrigger(serde_json::Error),
    #[error("a Redis trigger: {0}")]
    RedisTrigger(serde_json::Error),
    #[error(
        "its Redis trigger needs an address of the form \
         redis://[[USER]:PASSWORD@]HOST[:PORT], or rediss:// for TLS"
    )]
    RedisAddress,
    #[error("it may have at most {limit} Redis triggers")]
    TooManyRedisTriggers { limit: usize },
    #[error("it has no trigger")]
    NoTrigger,
    #[error(
        "its handler {export} is not supported: Coracle calls the released versions of wasi:http, \
         0.2 and 0.3; build the component with a current Spin SDK"
    )]
    OldHandler { export: String },
    #[error("it handles only HTTP requests, but has a Redis trigger")]
    BuiltInTriggered,
    #[error("its setting {name} is not a valid value for a header")]
    InvalidSetting { name: &'static str },
    #[error("its triggers are not supported ({kinds}): Coracle runs only http and redis")]
    UnsupportedTriggers { kinds: String },
    #[error(
        "the executor of the route {route} is not supported: Coracle has no WAGI; use a wasi:http handler"
    )]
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
    #[error("{section:.128} in {RUNTIME_CONFIG} is not supported: {remedy}")]
    UnsupportedSection {
        section: String,
        remedy: &'static str,
    },
    #[error(
        "the volume at {path:.256} is not supported, because each component sees only its own \
         files; remove the mount"
    )]
    UnseenVolume { path: String },
    #[error("SPIN_MAX_INSTANCE_MEMORY must be a number of bytes")]
    InstanceMemory,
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
