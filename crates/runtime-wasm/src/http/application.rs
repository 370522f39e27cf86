//! Applications: images with several HTTP components, which run in one container behind one router.
//!
//! The runtime knows no format. A host program's [`ApplicationFormat`] reads the image's
//! description, and its [`Router`] decides about each request. The components share the container's
//! limits, ports and log.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use http::request::Parts;

/// A format of applications, for `ClusterBuilder::application_format`. Its methods may block.
pub trait ApplicationFormat: Debug + Send + Sync {
    /// The media type of the layer that describes an application. It ends with `+config`.
    fn media_type(&self) -> &str;

    /// The handler of the RuntimeClasses that the format's users write. The node takes their pods
    /// as WebAssembly.
    fn handler(&self) -> &str;

    /// Reads an application for a new container.
    ///
    /// # Errors
    ///
    /// A sentence for the container's status, when the application cannot run.
    fn load(&self, source: &ApplicationSource<'_>) -> Result<Application, String>;

    /// Converts a program of the format's toolchains into one that the runtime can link. `None`:
    /// the program stays as it is.
    ///
    /// The runtime asks for each program that it compiles, also outside of applications. The result
    /// may depend only on the bytes.
    fn adapt(&self, _program: &[u8]) -> Option<Vec<u8>> {
        None
    }
}

/// The image and the container of an application. Their contents are untrusted.
#[non_exhaustive]
pub struct ApplicationSource<'a> {
    /// The description, at most 4 MiB.
    pub description: &'a [u8],
    /// Finds the image's file with a digest. Nothing may write to it.
    pub content: &'a dyn Fn(&str) -> Option<PathBuf>,
    /// An empty folder for the components' files. The node removes it with the pod.
    pub folder: &'a Path,
    /// The container's environment in its order, with the values of ConfigMaps and Secrets.
    pub env: &'a [(String, String)],
    /// The TCP ports that the container names.
    pub ports: &'a [u16],
    /// The paths of the container's volume mounts. No component sees them.
    pub mounts: &'a [String],
    /// Reads the container's file at an absolute path, and fails beyond 4 MiB.
    pub read: &'a dyn Fn(&Path) -> io::Result<Vec<u8>>,
}

impl Debug for ApplicationSource<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ApplicationSource")
            .field("folder", &self.folder)
            .finish_non_exhaustive()
    }
}

/// An application that is ready to run.
#[derive(Debug)]
pub struct Application {
    /// From 1 to 64 components. The router names them by their index.
    pub components: Vec<Component>,
    /// The router.
    pub router: Arc<dyn Router>,
    /// The TCP ports to serve.
    pub ports: Vec<u16>,
    /// A sentence for each setting that has no effect. The first 16 become Events of the pod, and
    /// the log has all.
    pub ignored: Vec<String>,
}

/// One component of an application. It exports a handler of `wasi:http`.
pub struct Component {
    /// Its name, for messages.
    pub name: String,
    /// The digest of its program among the image's files.
    pub program: String,
    /// The folder that it sees as a read-only `/`. `None`: it has no files.
    pub root: Option<PathBuf>,
    /// Its environment.
    pub env: Vec<(String, String)>,
    /// The values that interfaces for configuration give it, in place of the container's
    /// environment.
    pub variables: Vec<(String, String)>,
    /// The buckets of the key-value store that it may open.
    pub buckets: BTreeSet<String>,
}

/// Leaves out the values, which may be of Secrets.
impl Debug for Component {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Component")
            .field("name", &self.name)
            .field("program", &self.program)
            .finish_non_exhaustive()
    }
}

/// The router's choice for a request.
#[derive(Debug)]
pub enum Route {
    /// The component with this index.
    Component(usize),
    /// The router itself.
    Answer(Response<Bytes>),
}

/// A use of the network that is no HTTP request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SocketUse<'a> {
    /// A connection to an address or to a name that led there, and the port.
    Tcp(&'a str, u16),
    /// The same for a datagram.
    Udp(&'a str, u16),
    /// The lookup of a name.
    Lookup(&'a str),
}

/// Decides about the requests to and from an application's components. No method may block.
///
/// The pod's annotation `coracle.dev/allowed-hosts` holds as well for all that leaves the pod.
pub trait Router: Debug + Send + Sync {
    /// Routes a client's request, and may change its head. The request names a host in its URI or
    /// in `Host`.
    fn incoming(&self, request: &mut Parts, client: SocketAddr) -> Route;

    /// Routes a component's request. `None`: it goes to the network. Its host is empty if the guest
    /// named none.
    ///
    /// # Errors
    ///
    /// A sentence for the log, when the component may not send it.
    fn outgoing(&self, component: usize, request: &mut Parts) -> Result<Option<Route>, String>;

    /// Checks a component's use of a socket, also inside its pod.
    ///
    /// # Errors
    ///
    /// A sentence for the log, when the component may not.
    fn socket(&self, component: usize, wanted: SocketUse<'_>) -> Result<(), String>;
}

/// The program after the first format that converts it.
pub(crate) fn adapted(formats: &[Arc<dyn ApplicationFormat>], program: &[u8]) -> Option<Vec<u8>> {
    formats.iter().find_map(|format| format.adapt(program))
}
