//! Changes the host's network, directly if this process has the privilege and otherwise through a
//! helper process.
//!
//! The same code does the work in both cases ([`Work`]). A helper reads commands from its input and
//! writes a reply to each. When its input closes, it undoes its changes and exits, so a killed
//! process leaves nothing behind.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use coracle_runtime::ByteStream;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite,
    AsyncWriteExt as _, BufReader, BufStream,
};
use tokio::net::TcpStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::compat::FuturesAsyncReadCompatExt as _;

use super::queue::Queue;
use super::tracking::Tracking;
use super::{Condition, lock, tools};
use crate::Range;

/// How long a helper may take to send its first message, and to exit.
const START_WAIT: Duration = Duration::from_secs(20);
const END_WAIT: Duration = Duration::from_secs(5);
/// How long a command may take. The kernel needs a while to load a table with many policies.
const ORDER_WAIT: Duration = Duration::from_mins(1);
/// How long an idle helper waits before it exits. A restarted Docker Engine may keep a helper's
/// input open after the parent process is gone.
const SILENCE_MAX: Duration = Duration::from_mins(1);
/// The capacity of the command queue.
const ORDERS_MAX: usize = 64;
/// The size limit of a command or reply. A table with many policies is large.
const MESSAGE_MAX: u64 = 64 << 20;
/// The number and spacing of a helper's checks that its parent process has exited: two seconds in
/// total.
const LOCK_TRIES: u32 = 20;
const LOCK_INTERVAL: Duration = Duration::from_millis(100);

/// An operation on the host's network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Order {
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
    /// Add the rules that send marked packets to the queue, unless they exist.
    AddQueueRules,
    /// Connect to this loopback port, and relay the queue's packets and verdicts over it. The reply
    /// is the connection's source address.
    RelayQueue(u16),
}

/// Executes commands.
#[derive(Debug, Default)]
struct Work {
    tracking: Mutex<Option<Tracking>>,
}

impl Work {
    async fn carry_out(&self, order: Order) -> io::Result<String> {
        let nothing = |()| String::new();
        match order {
            Order::Apply(rules) => tools::apply(&rules).await.map(nothing),
            Order::List => tools::listed().await,
            Order::Remove => tools::remove().await.map(nothing),
            Order::AddRoute(range) => tools::add_route(range).await.map(nothing),
            Order::RemoveRoute(range) => tools::remove_route(range).await.map(nothing),
            Order::OriginalDestination {
                client,
                redirected_to,
            } => self
                .tracking(|it| it.original_destination(client, redirected_to))
                .map(|to| to.to_string()),
            Order::Translate { own, to, client } => self
                .tracking(|it| it.translate(own, to, client))
                .map(nothing),
            Order::AddQueueRules => tools::add_queue_rules().await.map(nothing),
            Order::RelayQueue(port) => {
                let queue = Queue::bind()?;
                let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
                let source = stream.local_addr()?;
                crate::task::spawn(relay(queue, stream));
                Ok(source.to_string())
            }
        }
    }

    fn tracking<T>(&self, ask: impl FnOnce(&Tracking) -> io::Result<T>) -> io::Result<T> {
        match &mut *self.tracking.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(tracking) => ask(tracking),
            none => ask(none.insert(Tracking::open()?)),
        }
    }
}

/// Relays packets and verdicts between the queue and a stream. A helper cannot simply hand over the
/// queue's socket, because the kernel checks privileges on every verdict.
async fn relay(queue: Queue, mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (input, mut output) = stream.split();
    let packets = async {
        loop {
            send(&mut output, &queue.next().await?).await?;
        }
    };
    let verdicts = async {
        let mut input = BufReader::new(input);
        while let Some((id, verdict)) = receive(&mut input).await? {
            queue.decide(id, verdict).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = packets => ended,
        ended = verdicts => ended,
    }
}

/// Resolves to a helper's input and output, or to an error message.
pub type Starting = Pin<Box<dyn Future<Output = Result<ByteStream, String>> + Send>>;

/// Starts helpers: privileged processes in the host's network namespace that call [`help`].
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
    work: Work,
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
        let missing = Mutex::new((!own).then(no_privilege));
        let (helper, holder, condition) = Default::default();
        Self {
            own,
            work: Work::default(),
            helpers,
            helper,
            missing,
            holder,
            condition,
        }
    }

    /// Explains why neither this process nor a helper can change the host's network. Returns `None`
    /// if one of them can.
    pub fn missing(&self) -> Option<String> {
        self.missing
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Prepares to change the network, starting a helper if one is needed and none is running.
    ///
    /// # Errors
    ///
    /// A message that says why the network cannot be changed.
    pub async fn ready(&self) -> Result<(), String> {
        let (false, Some(helpers)) = (self.own, &self.helpers) else {
            return self.missing().map_or(Ok(()), Err);
        };
        let mut helper = self.helper.lock().await;
        if helper
            .as_ref()
            .is_some_and(|helper| !helper.orders.is_closed())
        {
            return Ok(());
        }
        let started = Helper::start(&**helpers).await;
        let started = started.map_err(|why| {
            format!(
                "{}, and Docker Engine runs no helper: {why}",
                no_privilege()
            )
        });
        *self.missing.lock().unwrap_or_else(PoisonError::into_inner) =
            started.as_ref().err().cloned();
        *helper = Some(started?);
        Ok(())
    }

    /// Stops the helper and waits for it to exit.
    pub(super) async fn rest(&self) {
        if let Some(Helper { orders, ended }) = self.helper.lock().await.take() {
            drop(orders);
            let _ = timeout(END_WAIT, ended).await;
        }
    }

    /// Executes a command, in this process or through the helper.
    pub(super) async fn carry_out(&self, order: Order) -> io::Result<String> {
        if self.own {
            return self.work.carry_out(order).await;
        }
        let gone = || io::Error::other("the helper that changes the host's network has ended");
        let orders = self
            .helper
            .lock()
            .await
            .as_ref()
            .map(|helper| helper.orders.clone())
            .ok_or_else(gone)?;
        let (answer, answered) = oneshot::channel();
        orders.send((order, answer)).await.map_err(|_| gone())?;
        answered
            .await
            .map_err(|_| gone())?
            .map_err(io::Error::other)
    }

    /// The original destination of a redirected datagram.
    pub(super) async fn original_destination(
        &self,
        client: SocketAddrV4,
        redirected_to: SocketAddrV4,
    ) -> io::Result<SocketAddr> {
        let answer = self
            .carry_out(Order::OriginalDestination {
                client,
                redirected_to,
            })
            .await?;
        answer.parse().map_err(io::Error::other)
    }
}

fn no_privilege() -> String {
    "it takes root (CAP_NET_ADMIN) to lead containers and this machine to Services and pods by their addresses".into()
}

/// A command and the channel for its reply.
type Asked = (Order, oneshot::Sender<Result<String, String>>);

/// A running helper.
#[derive(Debug)]
struct Helper {
    orders: mpsc::Sender<Asked>,
    ended: JoinHandle<()>,
}

impl Helper {
    async fn start(helpers: &dyn Helpers) -> Result<Self, String> {
        let starting = async {
            let mut stream = BufStream::new(helpers.start().await?.compat());
            let environment: Option<Environment> = receive(&mut stream)
                .await
                .map_err(|error| error.to_string())?;
            environment
                .ok_or("it ended at once")?
                .check(&Environment::here())?;
            Ok::<_, String>(stream)
        };
        let late = |_| format!("it did not start within {} seconds", START_WAIT.as_secs());
        let stream = timeout(START_WAIT, starting).await.map_err(late)??;
        let (orders, asked) = mpsc::channel(ORDERS_MAX);
        Ok(Self {
            orders,
            ended: crate::task::spawn(ask(stream, asked)),
        })
    }
}

/// Sends commands to a helper one at a time, until the queue closes or the helper exits.
async fn ask(mut stream: impl AsyncBufRead + AsyncWrite + Unpin, mut asked: mpsc::Receiver<Asked>) {
    loop {
        let next = tokio::select! {
            next = asked.recv() => next,
            // The helper never writes unprompted, so a readable stream means that it has exited.
            _ = stream.fill_buf() => return,
        };
        let Some((order, answer)) = next else { break };
        let exchange = async {
            send(&mut stream, &order).await?;
            receive::<Result<String, String>>(&mut stream).await
        };
        // Give up on the helper after a timeout. A late reply would be mistaken for the next
        // command's.
        match timeout(ORDER_WAIT, exchange).await {
            Ok(Ok(Some(result))) => drop(answer.send(result)),
            Ok(Ok(None)) => return,
            Ok(Err(error)) => {
                return tracing::debug!(%error, "the way to the host network's helper broke");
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
    fn check(&self, other: &Self) -> Result<(), String> {
        if (&self.boot, &self.network) != (&other.boot, &other.network) {
            return Err("the Engine's network is not this process' own: it is rootless, or on another machine".into());
        }
        if self.privileged {
            Ok(())
        } else {
            Err("the Engine gives it no privileges: it is rootless".into())
        }
    }
}

/// Runs a helper. It executes commands until its input closes, it is asked to stop, or it has been
/// idle for a minute.
///
/// # Errors
///
/// Fails if the input is not a valid command, or if the output is closed.
pub async fn help(
    input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut input = BufReader::new(input);
    let mut terminated = signal(SignalKind::terminate())?;
    send(&mut output, &Environment::here()).await?;
    let work = Work::default();
    let mut made = Made::default();
    let ended = loop {
        let order = tokio::select! {
            received = timeout(SILENCE_MAX, receive(&mut input)) => received.unwrap_or(Ok(None)),
            _ = terminated.recv() => {
                // Docker Engine is stopping, and the parent process may exit before it gets another
                // helper, so clean up now. If the parent lives on, its next helper restores
                // everything.
                made.take_away(&work).await;
                return Ok(());
            }
        };
        let order = match order {
            Ok(Some(order)) => order,
            Ok(None) => break Ok(()),
            Err(error) => break Err(error),
        };
        made.follow(&order);
        let answer = work
            .carry_out(order)
            .await
            .map_err(|error| error.to_string());
        if let Err(error) = send(&mut output, &answer).await {
            break Err(error);
        }
    };
    made.leave(&work).await;
    ended
}

/// The changes that a helper has made.
#[derive(Debug, Default, PartialEq, Eq)]
struct Made {
    table: bool,
    routes: BTreeSet<Range>,
}

impl Made {
    /// Records a command's changes, even if it later fails halfway.
    fn follow(&mut self, order: &Order) {
        match order {
            Order::Apply(_) | Order::AddQueueRules => self.table = true,
            Order::Remove => self.table = false,
            Order::AddRoute(range) => _ = self.routes.insert(*range),
            Order::RemoveRoute(range) => _ = self.routes.remove(range),
            Order::List
            | Order::OriginalDestination { .. }
            | Order::Translate { .. }
            | Order::RelayQueue(_) => {}
        }
    }

    /// Undoes the changes, unless another process has taken over the host's network and now owns
    /// the table.
    async fn leave(self, work: &Work) {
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
            self.take_away(work).await;
        }
    }

    /// Undoes the changes, regardless of which process manages the host's network.
    async fn take_away(self, work: &Work) {
        for order in self
            .routes
            .into_iter()
            .map(Order::RemoveRoute)
            .chain(self.table.then_some(Order::Remove))
        {
            if let Err(error) = work.carry_out(order).await {
                tracing::debug!(%error, "something of the host's network stays");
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
            tokio::spawn(help(input, output));
            Box::pin(std::future::ready(
                Ok(Box::pin(ours.compat()) as ByteStream),
            ))
        }
    }

    fn unprivileged(helpers: Option<Box<dyn Helpers>>) -> Privileged {
        Privileged {
            own: false,
            missing: Mutex::new(Some(no_privilege())),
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
    fn a_helper_is_of_use_where_it_has_the_same_network_and_may_change_it() {
        let own = environment("net:[1]", false);
        assert_eq!(environment("net:[1]", true).check(&own), Ok(()));
        assert!(
            environment("net:[2]", true)
                .check(&own)
                .unwrap_err()
                .contains("not this process' own")
        );
        assert!(
            environment("net:[1]", false)
                .check(&own)
                .unwrap_err()
                .contains("no privileges")
        );
    }

    #[tokio::test]
    async fn without_root_and_without_helpers_the_reason_is_said() {
        let privileged = unprivileged(None);
        assert_eq!(privileged.ready().await, Err(no_privilege()));
        assert_eq!(privileged.missing(), Some(no_privilege()));
        let error = privileged.carry_out(Order::List).await.unwrap_err();
        assert!(error.to_string().contains("has ended"), "{error}");
    }

    #[tokio::test]
    async fn a_helper_answers_each_order_until_it_is_let_go() {
        let (ours, theirs) = duplex(64);
        let (input, output) = tokio::io::split(theirs);
        let helping = tokio::spawn(help(input, output));
        let mut stream = BufStream::new(ours);
        assert_eq!(
            receive::<Environment>(&mut stream).await.unwrap(),
            Some(Environment::here())
        );
        let (orders, asked) = mpsc::channel(1);
        let asking = tokio::spawn(ask(stream, asked));
        let client = "192.0.2.1:1".parse().unwrap();
        let redirected_to = "192.0.2.2:2".parse().unwrap();
        for _ in 0..2 {
            let (answer, answered) = oneshot::channel();
            orders
                .send((
                    Order::OriginalDestination {
                        client,
                        redirected_to,
                    },
                    answer,
                ))
                .await
                .unwrap();
            assert!(
                answered.await.unwrap().is_err(),
                "nobody redirected such a datagram"
            );
        }
        drop(orders);
        asking.await.unwrap();
        helping.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_helper_is_started_once_and_again_after_its_end() {
        let privileged = unprivileged(Some(Box::new(InTask)));
        let ready = privileged.ready().await;
        if !tools::is_privileged() {
            assert!(ready.unwrap_err().contains("no privileges"));
            return;
        }
        assert_eq!((ready, privileged.missing()), (Ok(()), None));
        let orders = privileged
            .helper
            .lock()
            .await
            .as_ref()
            .unwrap()
            .orders
            .clone();
        privileged.ready().await.unwrap();
        assert!(
            privileged
                .helper
                .lock()
                .await
                .as_ref()
                .unwrap()
                .orders
                .same_channel(&orders)
        );
        drop(orders);
        privileged.rest().await;
        assert!(privileged.helper.lock().await.is_none());
        privileged.ready().await.unwrap();
        assert!(privileged.helper.lock().await.is_some());
    }

    #[test]
    fn what_orders_have_made_is_known_until_it_is_taken_away() {
        let range = Range::parse("10.42.0.0/16").unwrap();
        let mut made = Made::default();
        made.follow(&Order::Apply("table".into()));
        made.follow(&Order::AddRoute(range));
        assert_eq!(
            made,
            Made {
                table: true,
                routes: BTreeSet::from([range])
            }
        );
        made.follow(&Order::RemoveRoute(range));
        made.follow(&Order::Remove);
        assert_eq!(made, Made::default());
    }

    #[tokio::test]
    async fn a_message_that_is_cut_short_is_an_error() {
        let mut whole = &b"{\"AddRoute\":{\"network\":\"10.42.0.0\",\"prefix\":16}}\n"[..];
        let range = Range::parse("10.42.0.0/16").unwrap();
        assert_eq!(
            receive(&mut whole).await.unwrap(),
            Some(Order::AddRoute(range))
        );
        assert_eq!(receive::<Order>(&mut whole).await.unwrap(), None);
        assert!(receive::<Order>(&mut &b"\"List\""[..]).await.is_err());
    }
}
