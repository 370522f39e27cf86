//! The brain's two input queues. Raft's timeouts assume that a peer's message never waits behind thousands of proposals.

use tokio::sync::mpsc;

use super::Message;

/// The queues take turns, so neither starves the other.
#[derive(Debug)]
pub(crate) struct Inbox {
    /// Messages from other machines and from the disk.
    urgent: mpsc::Receiver<Message>,
    ordinary: mpsc::Receiver<Message>,
    urgent_first: bool,
}

impl Inbox {
    pub(crate) fn new(urgent: mpsc::Receiver<Message>, ordinary: mpsc::Receiver<Message>) -> Self {
        Self { urgent, ordinary, urgent_first: false }
    }

    /// The next message, if one waits.
    pub(super) fn try_recv(&mut self) -> Option<Message> {
        self.urgent_first = !self.urgent_first;
        let (first, second) = if self.urgent_first {
            (&mut self.urgent, &mut self.ordinary)
        } else {
            (&mut self.ordinary, &mut self.urgent)
        };
        first.try_recv().or_else(|_| second.try_recv()).ok()
    }

    /// Waits for the next message. A cancelled call loses none.
    pub(super) async fn recv(&mut self) -> Option<Message> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_urgent_message_overtakes_a_backlog_without_starving_it() {
        let (urgent, ordinary) = (mpsc::channel(8), mpsc::channel(8));
        let mut inbox = Inbox::new(urgent.1, ordinary.1);
        while ordinary.0.try_send(Message::CutOff).is_ok() {}
        while urgent.0.try_send(Message::SnapshotFailed).is_ok() {}
        assert!(matches!(inbox.try_recv(), Some(Message::SnapshotFailed)));
        assert!(matches!(inbox.try_recv(), Some(Message::CutOff)));
    }
}
