//! The brain's messages and its two input queues. `coracle-engine` decides which input waits where,
//! and which is next.

use bytes::Bytes;
use coracle_engine::worker::Call;
use coracle_engine::{InboxOrder, Input, Interrupted, Priority, ProposalOutcome};
use coracle_raft::{MemberId, SnapshotMark, Status};
use coracle_store::{Transaction, View};
use tokio::sync::{mpsc, oneshot};

/// The capacity of the ordinary queue. A sender waits while it is full.
const INPUTS_MAX: usize = 8192;
/// The same for the queue of messages from other machines and from the disk.
const URGENT_MAX: usize = 1024;

/// A message to the brain.
#[derive(Debug)]
pub enum Message {
    /// An input that needs no reply.
    Input(Input),
    /// A transaction, and where its outcome goes.
    Submit(Transaction, oneshot::Sender<ProposalOutcome>),
    /// A request must see everything that was acknowledged before it.
    Read(oneshot::Sender<Result<(), Interrupted>>),
    /// A worker's call of a full member, and where the encoded answer goes.
    Call(Call, oneshot::Sender<Result<Bytes, coracle_api::Status>>),
    /// The whole state of another member. The reply waits until the state is decoded, or the leader
    /// would send it again meanwhile.
    Snapshot(Box<SentSnapshot>, oneshot::Sender<()>),
    /// Asks for the member's Raft status.
    Status(oneshot::Sender<Status>),
    /// The figures for `/metrics`.
    Statistics(oneshot::Sender<coracle_engine::Statistics>),
    /// The state, with the index and term of the last entry in it.
    State(oneshot::Sender<(View, (u64, u64))>),
    /// The disk has failed: nothing is durable any more.
    Failed(String),
}

impl Message {
    fn priority(&self) -> Priority {
        match self {
            Self::Input(input) => input.priority(),
            Self::Failed(_) | Self::Statistics(_) => Priority::Urgent,
            _ => Priority::Ordinary,
        }
    }
}

impl From<Input> for Message {
    fn from(input: Input) -> Self {
        Self::Input(input)
    }
}

impl From<coracle_disk::Event> for Message {
    fn from(event: coracle_disk::Event) -> Self {
        Self::Input(match event {
            coracle_disk::Event::Persisted(id) => Input::Persisted(id),
            coracle_disk::Event::Failed(why) => return Self::Failed(why),
            coracle_disk::Event::Reserve(percent) => Input::Reserve(percent),
            coracle_disk::Event::SnapshotSaved { index, term } => {
                Input::SnapshotSaved { index, term }
            }
            coracle_disk::Event::SnapshotFailed => Input::SnapshotFailed,
        })
    }
}

/// A state on its way from one member to another.
#[derive(Debug)]
pub struct SentSnapshot {
    pub from: MemberId,
    /// The message for Raft once the state has arrived.
    pub message: coracle_raft::Message,
    pub mark: SnapshotMark,
    pub state: Bytes,
}

/// The sending ends of the queues.
#[derive(Clone, Debug)]
pub struct Sender {
    urgent: mpsc::Sender<Message>,
    ordinary: mpsc::Sender<Message>,
}

impl Sender {
    /// One of the queues.
    pub fn queue(&self, priority: Priority) -> &mpsc::Sender<Message> {
        match priority {
            Priority::Urgent => &self.urgent,
            Priority::Ordinary => &self.ordinary,
        }
    }

    /// Waits for room in the message's queue. Returns false when the brain has ended.
    pub async fn send(&self, message: impl Into<Message>) -> bool {
        let message = message.into();
        self.queue(message.priority()).send(message).await.is_ok()
    }

    /// Drops the message when its queue is full.
    pub fn try_send(&self, message: impl Into<Message>) {
        let message = message.into();
        let _ = self.queue(message.priority()).try_send(message);
    }

    /// Blocks the thread until the message's queue has room.
    pub fn blocking_send(&self, message: impl Into<Message>) {
        let message = message.into();
        let _ = self.queue(message.priority()).blocking_send(message);
    }
}

/// The receiving ends.
#[derive(Debug)]
pub struct Inbox {
    urgent: mpsc::Receiver<Message>,
    ordinary: mpsc::Receiver<Message>,
    order: InboxOrder,
}

impl Inbox {
    /// Two empty queues.
    pub fn open() -> (Sender, Self) {
        let urgent = mpsc::channel(URGENT_MAX);
        let ordinary = mpsc::channel(INPUTS_MAX);
        let inbox = Self {
            urgent: urgent.1,
            ordinary: ordinary.1,
            order: InboxOrder::default(),
        };
        (
            Sender {
                urgent: urgent.0,
                ordinary: ordinary.0,
            },
            inbox,
        )
    }

    /// The next message, if one waits.
    pub fn try_recv(&mut self) -> Option<Message> {
        self.order.next(|priority| match priority {
            Priority::Urgent => self.urgent.try_recv().ok(),
            Priority::Ordinary => self.ordinary.try_recv().ok(),
        })
    }

    /// Waits for the next message. A cancelled call loses none.
    pub async fn recv(&mut self) -> Option<Message> {
        if let Some(message) = self.try_recv() {
            return Some(message);
        }
        tokio::select! {
            biased;
            message = self.urgent.recv() => message,
            message = self.ordinary.recv() => message,
        }
    }

    pub fn close(&mut self) {
        self.urgent.close();
        self.ordinary.close();
    }
}

impl SentSnapshot {
    /// Gives the state to a brain, and waits until it is decoded and durable. Returns false after a
    /// failure.
    pub async fn deliver(self, brain: &mpsc::Sender<Message>) -> bool {
        let (reply, kept) = oneshot::channel();
        brain
            .send(Message::Snapshot(Box::new(self), reply))
            .await
            .is_ok()
            && kept.await.is_ok()
    }
}
