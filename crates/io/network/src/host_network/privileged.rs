//! Changes the host's network, directly if this process has the privilege and otherwise through a
//! helper process.
//!
//! The same code does the work in both cases ([`Executor`]). A helper reads commands from its input
//! and writes a reply to each. When its input closes, it undoes its changes and exits, so a killed
//! process leaves nothing behind.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::time::Duration;

use coracle_http::body::BoxError;
use coracle_os::watch;
use coracle_runtime::ByteStream;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite,
    AsyncWriteExt as _, BufReader, BufStream,
};
use tokio::net::TcpStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::compat::FuturesAsyncReadCompatExt as _;

use super::check::Probe;
use super::forwarding::Forwarding;
use super::queue::{Queue, Syn, Verdict};
use super::tracking::Tracking;
use super::{Condition, lock, passed_socket, tools};
use crate::Range;
use crate::dialer::Protocol;

/// After this time, a helper's start is reported as slow. It is still awaited, because another
/// start would only add to the load of a slow machine.
pub(super) const SLOW_START: Duration = Duration::from_secs(20);
/// How long a helper may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a command may take. The kernel needs a while to load a table with many policies.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(1);
/// How long an idle helper waits before it exits. A restarted Docker Engine may keep a helper's
/// input open after the parent process is gone.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// The capacity of the command queue.
const COMMANDS_MAX: usize = 64;
/// The size limit of a command or reply. A table with many policies is large.
const MESSAGE_MAX: u64 = 64 << 20;
/// The number and spacing of a helper's checks that its parent process has exited: two seconds in
/// total.
const LOCK_TRIES: u32 = 20;
const LOCK_INTERVAL: Duration = Duration::from_millis(100);

const NO_PRIVILEGE: &str = "it takes root (CAP_NET_ADMIN) to route containers and this machine to Services and pods by their addresses";

/// An operation on the host's network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum HostCommand {
    /// Replace the table with this ruleset.
    Apply(String),
    /// List the table as the kernel has it.
    List,
    /// Remove the table.
    Remove,
    /// Route a range to this host.
    AddRoute(Range),
    /// Remove the route of a range.
    RemoveRoute(Range),
    /// Load the kernel's module `br_netfilter`.
    LoadBridgeFilter,
    /// Pass the packets within the bridge of this range through the host's rules.
    FilterBridge(Range),
    /// Look up the original destination of a redirected datagram.
    OriginalDestination {
        client: SocketAddrV4,
        redirected_to: SocketAddrV4,
    },
    /// Use the client's address as the source of the next connection from `own` to `to`.
    Translate {
        own: SocketAddrV4,
        to: SocketAddrV4,
        client: Ipv4Addr,
    },
    /// Add the rules that send marked packets to the queue and through the firewall, unless they exist.
    AddQueueRules,
    /// Connect to this loopback port, and relay the queue's packets and verdicts over it. The reply
    /// is the connection's source address.
    RelayQueue(u16),
    /// Bind a port, and send the socket to the abstract Unix socket `receiver`. The reply is empty,
    /// or the number of the error with which the bind has failed.
    Bind {
        address: SocketAddr,
        protocol: Protocol,
        receiver: String,
    },
    /// Run a probe within this time. It is for the helper on a node's bridge.
    Probe(Probe, Duration),
}

/// Executes commands.
#[derive(Debug, Default)]
struct Executor {
    tracking: Mutex<Option<Tracking>>,
}

impl Executor {
    async fn execute(&self, command: HostCommand) -> io::Result<String> {
        let nothing = |()| String::new();
        match command {
            HostCommand::Apply(rules) => tools::apply(&rules).await.map(nothing),
            HostCommand::List => tools::listed().await,
            HostCommand::Remove => tools::remove().await.map(nothing),
            HostCommand::AddRoute(range) => tools::add_route(range).await.map(nothing),
            HostCommand::RemoveRoute(range) => tools::remove_route(range).await.map(nothing),
            HostCommand::LoadBridgeFilter => tools::load_bridge_filter().await.map(nothing),
            HostCommand::FilterBridge(range) => tools::filter_bridge(range).await.map(nothing),
            HostCommand::OriginalDestination {
                client,
                redirected_to,
            } => self
                .tracking(|it| it.original_destination(client, redirected_to))
                .map(|to| to.to_string()),
            HostCommand::Translate { own, to, client } => self
                .tracking(|it| it.translate(own, to, client))
                .map(nothing),
            HostCommand::AddQueueRules => tools::add_queue_rules().await.map(nothing),
            HostCommand::Bind {
                address,
                protocol,
                receiver,
            } => match passed_socket::bind(address, protocol).await {
                Ok(socket) => passed_socket::send(&socket, &receiver).map(nothing),
                Err(error) => error
                    .raw_os_error()
                    .map(|code| code.to_string())
                    .ok_or(error),
            },
            HostCommand::Probe(probe, limit) => probe.run(limit).await,
            HostCommand::RelayQueue(port) => {
                let queue = Queue::bind()?;
                let forwarding = Forwarding::open()?;
                let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
                let source = stream.local_addr()?;
                coracle_os::task::spawn(relay(queue, forwarding, stream));
                Ok(source.to_string())
            }
        }
    }

    fn tracking<T>(&self, query: impl FnOnce(&Tracking) -> io::Result<T>) -> io::Result<T> {
        match &mut *self.tracking.lock() {
            Some(tracking) => query(tracking),
            none => query(none.insert(Tracking::open()?)),
        }
    }
}

/// Relays packets and verdicts between the queue and a stream. A helper cannot simply hand over the
/// queue's socket, because the kernel checks privileges on every verdict.
async fn relay(queue: Queue, forwarding: Forwarding, mut stream: TcpStream) -> io::Result<()> {
    let forwarding = Mutex::new(forwarding);
    stream.set_nodelay(true)?;
    let (input, mut output) = stream.split();
    let packets = async {
        loop {
            let syn = queue.next().await?;
            let question = forwarding.lock().ask(syn);
            match question {
                Some(question) => send(&mut output, &question).await?,
                None => queue.decide(syn.id, Verdict::Drop).await?,
            }
        }
    };
    let verdicts = async {
        let mut input = BufReader::new(input);
        while let Some((syn, verdict)) = receive::<(Syn, Verdict)>(&mut input).await? {
            let verdict = forwarding.lock().apply(syn, verdict);
            queue.decide(syn.id, verdict).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = packets => ended,
        ended = verdicts => ended,
    }
}

/// Why the host's network cannot be changed.
#[derive(Debug, thiserror::Error)]
pub enum PrivilegeError {
    #[error("{NO_PRIVILEGE}")]
    NotRoot,
    #[error("{NO_PRIVILEGE}, and Docker Engine runs no helper: {0}")]
    Helper(HelperError),
}

/// Why a helper did not start, or cannot do its job.
#[derive(Debug, thiserror::Error)]
pub enum HelperError {
    #[error("{0}")]
    Launch(BoxError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it exited immediately")]
    Exited,
    #[error("the Engine's network is not this process' own: it is rootless, or on another machine")]
    OtherNetwork,
    #[error("the Engine gives it no privileges: it is rootless")]
    Unprivileged,
}

/// A helper's message about a failed command. It is plain text on the wire.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{0}")]
#[serde(transparent)]
struct CommandError(String);

/// Resolves to a helper's input and output.
pub type Starting = Pin<Box<dyn Future<Output = Result<ByteStream, BoxError>> + Send>>;

/// Starts helpers: privileged processes in the host's network namespace that call [`run_helper`].
pub trait Helpers: Debug + Send + Sync {
    /// Starts a helper and returns its input and output. Closing the input stops the helper, and
    /// the output closes when it has exited.
    fn start(&self) -> Starting;
}

/// The process or helper that changes the host's network for the members of this process.
#[derive(Debug)]
pub struct Privileged {
    /// Whether this process has the privilege itself.
    own: bool,
    work: Executor,
    helpers: Option<Box<dyn Helpers>>,
    helper: tokio::sync::Mutex<Option<Helper>>,
    /// Why the network cannot be changed, as of the last attempt to start a helper.
    missing: Mutex<Option<String>>,
    /// One member of the process routes the host for all, and the others copy its condition.
    pub(super) holder: tokio::sync::Mutex<()>,
    pub(super) condition: watch::Sender<Option<Condition>>,
}

impl Privileged {
    /// Uses this process if it has the privilege, and otherwise a helper.
    pub fn new(helpers: Option<Box<dyn Helpers>>) -> Self {
        let own = tools::is_privileged();
        let missing = Mutex::new((!own).then(|| NO_PRIVILEGE.to_owned()));
        Self {
            own,
            work: Executor::default(),
            helpers,
            helper: tokio::sync::Mutex::default(),
            missing,
            holder: tokio::sync::Mutex::default(),
            condition: watch::Sender::default(),
        }
    }

    /// Explains why neither this process nor a helper can change the host's network. Returns `None`
    /// if one of them can.
    pub fn missing(&self) -> Option<String> {
        self.missing.lock().clone()
    }

    /// Prepares to change the network, starting a helper if one is needed and none is running.
    ///
    /// # Errors
    ///
    /// Fails if neither this process nor a helper has the privilege.
    pub async fn ready(&self) -> Result<(), PrivilegeError> {
        if self.own {
            return Ok(());
        }
        let helpers = self.helpers.as_ref().ok_or(PrivilegeError::NotRoot)?;
        let mut helper = self.helper.lock().await;
        if helper.as_ref().is_some_and(|helper| !helper.has_exited()) {
            return Ok(());
        }
        let started = Helper::start(&**helpers).await;
        let started = started.map_err(PrivilegeError::Helper);
        *self.missing.lock() = started.as_ref().err().map(ToString::to_string);
        *helper = Some(started?);
        Ok(())
    }

    /// Stops the helper and waits for it to exit.
    pub(super) async fn rest(&self) {
        if let Some(Helper { commands, ended }) = self.helper.lock().await.take() {
            drop(commands);
            let _ = timeout(EXIT_TIMEOUT, ended).await;
        }
    }

    /// Executes a command, in this process or through the helper.
    pub(super) async fn execute(&self, command: HostCommand) -> io::Result<String> {
        if self.own {
            return self.work.execute(command).await;
        }
        let commands = self
            .helper
            .lock()
            .await
            .as_ref()
            .map(|helper| helper.commands.clone())
            .ok_or_else(gone)?;
        ask(&commands, command).await
    }

    /// Lets the helper bind a port. Returns `None` if no helper is running.
    pub(crate) async fn bind(
        &self,
        address: SocketAddr,
        protocol: Protocol,
    ) -> Option<io::Result<OwnedFd>> {
        // Other ports must not wait for a slow start.
        let helper = timeout(SLOW_START, self.helper.lock()).await.ok()?;
        let commands = helper.as_ref()?.commands.clone();
        drop(helper);
        if commands.is_closed() {
            return None;
        }
        let binding = async {
            let receiver = passed_socket::Receiver::open(address.port())?;
            let command = HostCommand::Bind {
                address,
                protocol,
                receiver: receiver.name.clone(),
            };
            match ask(&commands, command).await?.parse() {
                Ok(code) => Err(io::Error::from_raw_os_error(code)),
                Err(_) => receiver.take(),
            }
        };
        Some(binding.await)
    }

    /// The original destination of a redirected datagram.
    pub(super) async fn original_destination(
        &self,
        client: SocketAddrV4,
        redirected_to: SocketAddrV4,
    ) -> io::Result<SocketAddr> {
        let reply = self
            .execute(HostCommand::OriginalDestination {
                client,
                redirected_to,
            })
            .await?;
        reply.parse().map_err(io::Error::other)
    }
}

/// A command and the channel for its reply.
type PendingCommand = (HostCommand, oneshot::Sender<Result<String, CommandError>>);

fn gone() -> io::Error {
    io::Error::other("the helper that changes the host's network has exited")
}

async fn ask(commands: &mpsc::Sender<PendingCommand>, command: HostCommand) -> io::Result<String> {
    let (reply, response) = oneshot::channel();
    commands.send((command, reply)).await.map_err(|_| gone())?;
    response
        .await
        .map_err(|_| gone())?
        .map_err(io::Error::other)
}

/// A running helper.
#[derive(Debug)]
pub(super) struct Helper {
    commands: mpsc::Sender<PendingCommand>,
    ended: JoinHandle<()>,
}

impl Helper {
    async fn start(helpers: &dyn Helpers) -> Result<Self, HelperError> {
        let stream = helpers.start().await.map_err(HelperError::Launch)?;
        let mut stream = BufStream::new(stream.compat());
        let environment: Option<Environment> = receive(&mut stream).await?;
        environment
            .ok_or(HelperError::Exited)?
            .check(&Environment::here())?;
        Ok(Self::on(stream))
    }

    /// Takes over a helper that has its own network and no privilege. Returns `None` if it does not
    /// start.
    pub(super) async fn in_container(stream: ByteStream) -> Option<Self> {
        let mut stream = BufStream::new(stream.compat());
        let greeting = timeout(COMMAND_TIMEOUT, receive::<Environment>(&mut stream)).await;
        matches!(greeting, Ok(Ok(Some(_)))).then(|| Self::on(stream))
    }

    fn on(stream: impl AsyncBufRead + AsyncWrite + Send + Unpin + 'static) -> Self {
        let (commands, pending) = mpsc::channel(COMMANDS_MAX);
        Self {
            commands,
            ended: coracle_os::task::spawn(exchange_commands(stream, pending)),
        }
    }

    pub(super) fn has_exited(&self) -> bool {
        self.commands.is_closed()
    }

    pub(super) async fn execute(&self, command: HostCommand) -> io::Result<String> {
        ask(&self.commands, command).await
    }
}

/// Sends commands to a helper one at a time, until the queue closes or the helper exits.
async fn exchange_commands(
    mut stream: impl AsyncBufRead + AsyncWrite + Unpin,
    mut pending: mpsc::Receiver<PendingCommand>,
) {
    loop {
        let next = tokio::select! {
            next = pending.recv() => next,
            // The helper never writes unprompted, so a readable stream means that it has exited.
            _ = stream.fill_buf() => return,
        };
        let Some((command, reply)) = next else { break };
        let exchange = async {
            send(&mut stream, &command).await?;
            receive::<Result<String, CommandError>>(&mut stream).await
        };
        // Give up on the helper after a timeout. A late reply would be mistaken for the next
        // command's.
        match timeout(COMMAND_TIMEOUT, exchange).await {
            Ok(Ok(Some(result))) => drop(reply.send(result)),
            Ok(Ok(None)) => return,
            Ok(Err(error)) => {
                return tracing::debug!(%error, "the connection to the host network helper failed");
            }
            Err(_) => return tracing::warn!("the host network's helper does not answer"),
        }
    }
    if stream.shutdown().await.is_ok() {
        // No message is expected. The read returns when the helper has exited.
        let _ = receive::<Environment>(&mut stream).await;
    }
}

/// A process's machine, network namespace and privilege. A helper sends this first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Environment {
    /// The kernel's boot ID.
    boot: String,
    /// The network namespace.
    network: String,
    privileged: bool,
}

impl Environment {
    fn here() -> Self {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")
            .unwrap_or_default()
            .trim()
            .to_owned();
        let network = std::fs::read_link("/proc/self/ns/net")
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        Self {
            boot,
            network,
            privileged: tools::is_privileged(),
        }
    }

    /// Checks that a helper in this environment can change the network of a process in `other`.
    fn check(&self, other: &Self) -> Result<(), HelperError> {
        if (&self.boot, &self.network) != (&other.boot, &other.network) {
            return Err(HelperError::OtherNetwork);
        }
        if self.privileged {
            Ok(())
        } else {
            Err(HelperError::Unprivileged)
        }
    }
}

/// Runs a helper. It executes commands until its input closes, it is asked to stop, or it has been
/// idle for a minute.
///
/// # Errors
///
/// Fails if the input is not a valid command, or if the output is closed.
pub async fn run_helper(
    input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut input = BufReader::new(input);
    let mut terminated = signal(SignalKind::terminate())?;
    send(&mut output, &Environment::here()).await?;
    let work = Executor::default();
    let mut changes = Changes::default();
    let ended = loop {
        let command = tokio::select! {
            received = timeout(IDLE_TIMEOUT, receive(&mut input)) => received.unwrap_or(Ok(None)),
            _ = terminated.recv() => {
                // Docker Engine is stopping, and the parent process may exit before it gets another
                // helper, so clean up now. If the parent lives on, its next helper restores
                // everything.
                changes.undo(&work).await;
                return Ok(());
            }
        };
        let command = match command {
            Ok(Some(command)) => command,
            Ok(None) => break Ok(()),
            Err(error) => break Err(error),
        };
        changes.follow(&command);
        let reply = work
            .execute(command)
            .await
            .map_err(|error| CommandError(error.to_string()));
        if let Err(error) = send(&mut output, &reply).await {
            break Err(error);
        }
    };
    changes.leave(&work).await;
    ended
}

/// The changes that a helper has made.
#[derive(Debug, Default, PartialEq, Eq)]
struct Changes {
    table: bool,
    routes: BTreeSet<Range>,
}

impl Changes {
    /// Records a command's changes, even if it later fails halfway.
    fn follow(&mut self, command: &HostCommand) {
        match command {
            HostCommand::Apply(_) | HostCommand::AddQueueRules => self.table = true,
            HostCommand::Remove => self.table = false,
            HostCommand::AddRoute(range) => _ = self.routes.insert(*range),
            HostCommand::RemoveRoute(range) => _ = self.routes.remove(range),
            HostCommand::List
            | HostCommand::LoadBridgeFilter
            | HostCommand::FilterBridge(_)
            | HostCommand::OriginalDestination { .. }
            | HostCommand::Translate { .. }
            | HostCommand::Bind { .. }
            | HostCommand::Probe(..)
            | HostCommand::RelayQueue(_) => {}
        }
    }

    /// Undoes the changes, unless another process has taken over the host's network and now owns
    /// the table.
    async fn leave(self, work: &Executor) {
        if self == Self::default() {
            return;
        }
        let mut free = lock();
        for _ in 0..LOCK_TRIES {
            if free.is_ok() {
                break;
            }
            tokio::time::sleep(LOCK_INTERVAL).await;
            free = lock();
        }
        if free.is_ok() {
            self.undo(work).await;
        }
    }

    /// Undoes the changes, regardless of which process manages the host's network.
    async fn undo(self, work: &Executor) {
        for command in self
            .routes
            .into_iter()
            .map(HostCommand::RemoveRoute)
            .chain(self.table.then_some(HostCommand::Remove))
        {
            if let Err(error) = work.execute(command).await {
                tracing::debug!(%error, "cannot remove some rules or routes of the host network");
            }
        }
    }
}

/// Writes a message as one line of JSON.
pub(super) async fn send(
    to: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    to.write_all(&line).await?;
    to.flush().await
}

/// Reads a message, or returns `None` at the end of the stream.
pub(super) async fn receive<T: DeserializeOwned>(
    from: &mut (impl AsyncBufRead + Unpin),
) -> io::Result<Option<T>> {
    let mut line = Vec::new();
    from.take(MESSAGE_MAX).read_until(b'\n', &mut line).await?;
    match line.split_last() {
        None => Ok(None),
        Some((b'\n', message)) => Ok(Some(serde_json::from_slice(message)?)),
        // No newline: the stream was cut off, or the message exceeds the limit.
        Some(_) => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;
    use tokio_util::compat::TokioAsyncReadCompatExt as _;

    use super::*;

    /// Starts a helper as a task, with only this process's privileges.
    #[derive(Debug)]
    struct InTask;

    impl Helpers for InTask {
        fn start(&self) -> Starting {
            let (ours, theirs) = duplex(64);
            let (input, output) = tokio::io::split(theirs);
            tokio::spawn(run_helper(input, output));
            Box::pin(std::future::ready(
                Ok(Box::pin(ours.compat()) as ByteStream),
            ))
        }
    }

    fn unprivileged(helpers: Option<Box<dyn Helpers>>) -> Privileged {
        Privileged {
            own: false,
            missing: Mutex::new(Some(NO_PRIVILEGE.to_owned())),
            ..Privileged::new(helpers)
        }
    }

    fn environment(network: &str, privileged: bool) -> Environment {
        Environment {
            boot: "boot".into(),
            network: network.into(),
            privileged,
        }
    }

    #[test]
    fn a_helper_needs_the_same_network_namespace_and_privileges() {
        let own = environment("net:[1]", false);
        environment("net:[1]", true).check(&own).unwrap();
        assert!(
            environment("net:[2]", true)
                .check(&own)
                .unwrap_err()
                .to_string()
                .contains("not this process' own")
        );
        assert!(
            environment("net:[1]", false)
                .check(&own)
                .unwrap_err()
                .to_string()
                .contains("no privileges")
        );
    }

    #[tokio::test]
    async fn without_root_and_without_helpers_the_reason_is_reported() {
        let privileged = unprivileged(None);
        assert_eq!(
            privileged.ready().await.unwrap_err().to_string(),
            NO_PRIVILEGE
        );
        assert_eq!(privileged.missing(), Some(NO_PRIVILEGE.to_owned()));
        let error = privileged.execute(HostCommand::List).await.unwrap_err();
        assert!(error.to_string().contains("has exited"), "{error}");
    }

    #[tokio::test]
    async fn a_helper_replies_to_each_command_until_its_input_closes() {
        let (ours, theirs) = duplex(64);
        let (input, output) = tokio::io::split(theirs);
        let helping = tokio::spawn(run_helper(input, output));
        let mut stream = BufStream::new(ours);
        assert_eq!(
            receive::<Environment>(&mut stream).await.unwrap(),
            Some(Environment::here())
        );
        let (commands, pending) = mpsc::channel(1);
        let asking = tokio::spawn(exchange_commands(stream, pending));
        let client = "192.0.2.1:1".parse().unwrap();
        let redirected_to = "192.0.2.2:2".parse().unwrap();
        for _ in 0..2 {
            let (reply, response) = oneshot::channel();
            commands
                .send((
                    HostCommand::OriginalDestination {
                        client,
                        redirected_to,
                    },
                    reply,
                ))
                .await
                .unwrap();
            assert!(
                response.await.unwrap().is_err(),
                "nobody redirected such a datagram"
            );
        }
        drop(commands);
        asking.await.unwrap();
        helping.await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_helper_is_awaited() {
        #[derive(Debug)]
        struct Slow;

        impl Helpers for Slow {
            fn start(&self) -> Starting {
                Box::pin(async {
                    tokio::time::sleep(SLOW_START * 10).await;
                    let (ours, mut theirs) = duplex(1024);
                    let privileged = Environment {
                        privileged: true,
                        ..Environment::here()
                    };
                    send(&mut theirs, &privileged).await?;
                    Ok(Box::pin(ours.compat()) as ByteStream)
                })
            }
        }

        let privileged = unprivileged(Some(Box::new(Slow)));
        privileged.ready().await.unwrap();
        assert_eq!(privileged.missing(), None);
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_helper_is_started_once_and_again_after_it_exits() {
        assert!(tools::is_privileged(), "this test needs root");
        let privileged = unprivileged(Some(Box::new(InTask)));
        privileged.ready().await.unwrap();
        assert_eq!(privileged.missing(), None);
        let commands = privileged
            .helper
            .lock()
            .await
            .as_ref()
            .unwrap()
            .commands
            .clone();
        privileged.ready().await.unwrap();
        assert!(
            privileged
                .helper
                .lock()
                .await
                .as_ref()
                .unwrap()
                .commands
                .same_channel(&commands)
        );
        drop(commands);
        privileged.rest().await;
        assert!(privileged.helper.lock().await.is_none());
        privileged.ready().await.unwrap();
        assert!(privileged.helper.lock().await.is_some());
    }

    #[test]
    fn changes_are_tracked_until_they_are_undone() {
        let range = Range::parse("10.42.0.0/16").unwrap();
        let mut changes = Changes::default();
        changes.follow(&HostCommand::Apply("table".into()));
        changes.follow(&HostCommand::AddRoute(range));
        assert_eq!(
            changes,
            Changes {
                table: true,
                routes: BTreeSet::from([range])
            }
        );
        changes.follow(&HostCommand::RemoveRoute(range));
        changes.follow(&HostCommand::Remove);
        assert_eq!(changes, Changes::default());
    }

    #[tokio::test]
    async fn a_message_that_is_cut_short_is_an_error() {
        let mut whole = &b"{\"AddRoute\":{\"network\":\"10.42.0.0\",\"prefix\":16}}\n"[..];
        let range = Range::parse("10.42.0.0/16").unwrap();
        assert_eq!(
            receive(&mut whole).await.unwrap(),
            Some(HostCommand::AddRoute(range))
        );
        assert_eq!(receive::<HostCommand>(&mut whole).await.unwrap(), None);
        assert!(receive::<HostCommand>(&mut &b"\"List\""[..]).await.is_err());
    }
}
