//! The byte streams that a request can end in, as plain data for the driver.

/// The options of a request for a container's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// Keep sending new output.
    pub follow: bool,
    /// The instance before the current one.
    pub previous: bool,
    /// Coracle's own `instance` parameter: `first` or `1` (latest ended) to `5`.
    pub instance: Option<String>,
    /// Only the lines of the last seconds.
    pub since_seconds: Option<i64>,
    /// Only the lines after this time.
    pub since_time: Option<coracle_base::Timestamp>,
    /// The most lines, counted from the end.
    pub tail_lines: Option<u64>,
    /// The most bytes.
    pub limit_bytes: Option<u64>,
    /// A time in front of each line.
    pub timestamps: bool,
    /// `Stdout` or `Stderr` alone.
    pub stream: Option<String>,
}

/// The streams of an exec or attach session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionStreams {
    /// Standard input.
    pub stdin: bool,
    /// Standard output.
    pub stdout: bool,
    /// Standard error; never set together with `tty`.
    pub stderr: bool,
    /// Whether the session has a terminal.
    pub tty: bool,
}

/// A byte stream that the driver joins to the client; everything about it is checked already.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TunnelSpec {
    /// A container's log.
    Log {
        /// The node that has it.
        node: String,
        /// The pod's namespace, name and uid.
        pod: (String, String, coracle_api::Uid),
        /// The container.
        container: String,
        /// The part of the log, and its format.
        options: LogOptions,
    },
    /// A page of a node's metrics.
    NodeMetrics {
        /// The node's name.
        node: String,
        /// The kubelet's path of the page, such as `/metrics/resource`.
        path: String,
    },
    /// A port-forward session of a pod (WebSocket with SPDY inside, or WebSocket channels with
    /// `ports`).
    PortForward {
        /// The node that runs it.
        node: String,
        /// The pod's namespace, name and uid.
        pod: (String, String, coracle_api::Uid),
        /// The ports of the query, for the WebSocket channel protocol.
        ports: Vec<u16>,
    },
    /// A command in a container, or the container's own streams.
    Session {
        /// The node that runs it.
        node: String,
        /// The pod's namespace, name and uid.
        pod: (String, String, coracle_api::Uid),
        /// The container.
        container: String,
        /// The command; `None`: the client attaches to the running program.
        command: Option<Vec<String>>,
        /// Which streams the client wants.
        streams: SessionStreams,
    },
    /// The request itself, passed on to an aggregated API server.
    Aggregated {
        /// The server.
        backend: crate::extension::aggregator::Backend,
        /// The user to name to it, after impersonation.
        user: Box<coracle_api::UserInfo>,
        /// The body of the request.
        body: bytes::Bytes,
    },
    /// An HTTP request passed on to a pod or a service.
    Proxy {
        /// Namespace.
        namespace: String,
        /// `pods` or `services`.
        resource: String,
        /// The name.
        name: String,
        /// The port, by number or name, where given.
        port: Option<String>,
        /// Whether the target speaks TLS.
        https: bool,
        /// The path behind `/proxy`.
        path: String,
    },
}
