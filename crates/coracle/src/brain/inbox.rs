//! The brain's two input queues. `coracle-engine` decides which input waits where, and which is next.

use coracle_engine::{InboxOrder, Priority};
use tokio::sync::mpsc;

use super::Message;

/// The capacity of the ordinary queue. A sender waits while it is full.
const INPUTS_MAX: usize = 8192;
/// The same for the queue of messages from other machines and from the disk.
const URGENT_MAX: usize = 1024;

/// The sending ends of the queues.
#[derive(Clone, Debug)]
pub(crate) struct Sender {
    urgent: mpsc::Sender<Message>,
    ordinary: mpsc::Sender<Message>,
}

impl Sender {
    /// One of the queues.
    pub(crate) fn queue(&self, priority: Priority) -> &mpsc::Sender<Message> {
        match priority {
            Priority::Urgent => &self.urgent,
            Priority::Ordinary => &self.ordinary,
        }
    }

    /// Waits for room in the message's queue. Returns false when the brain has ended.
    pub(crate) async fn send(&self, message: impl Into<Message>) -> bool {
        let message = message.into();
        self.queue(message.priority()).send(message).await.is_ok()
    }

    /// Drops the message when its queue is full.
    pub(crate) fn try_send(&self, message: impl Into<Message>) {
        let message = message.into();
        let _ = self.queue(message.priority()).try_send(message);
    }

    /// Blocks the thread until the message's queue has room.
    pub(crate) fn blocking_send(&self, message: impl Into<Message>) {
        let message = message.into();
        let _ = self.queue(message.priority()).blocking_send(message);
    }
}

/// The receiving ends.
#[derive(Debug)]
pub(crate) struct Inbox {
    urgent: mpsc::Receiver<Message>,
    ordinary: mpsc::Receiver<Message>,
    order: InboxOrder,
}

impl Inbox {
    /// Two empty queues.
    pub(crate) fn open() -> (Sender, Self) {
        let (urgent, ordinary) = (mpsc::channel(URGENT_MAX), mpsc::channel(INPUTS_MAX));
        let inbox = Self { urgent: urgent.1, ordinary: ordinary.1, order: InboxOrder::default() };
        (Sender { urgent: urgent.0, ordinary: ordinary.0 }, inbox)
    }

    /// The next message, if one waits.
    pub(super) fn try_recv(&mut self) -> Option<Message> {
        self.order.next(|priority| match priority {
            Priority::Urgent => self.urgent.try_recv().ok(),
            Priority::Ordinary => self.ordinary.try_recv().ok(),
        })
    }

    /// Waits for the next message. A cancelled call loses none.
    pub(crate) async fn recv(&mut self) -> Option<Message> {
        if let Some(message) = self.try_recv() {
            return Some(message);
        }
        tokio::select! {
            biased;
            message = self.urgent.recv() => message,
            message = self.ordinary.recv() => message,
        }
    }

    pub(super) fn close(&mut self) {
        self.urgent.close();
        self.ordinary.close();
    }
}
