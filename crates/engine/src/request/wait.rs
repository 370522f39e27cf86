//! What a request waits for, how a wait ends, and what the client hears when it ends badly.

use coracle_api::{Reason, Revision, Status, StatusDetails};
use coracle_apiserver::WebhookOutcome;
use coracle_base::Instant;
use coracle_store::Transaction;

use crate::{ProposalOutcome, QuorumLoss};

/// A wait for the member. A loss of the quorum interrupts every wait but that for a revision.
#[derive(Debug)]
pub enum Wait {
    /// Give [`crate::Input::Read`], and resume with [`Waited::Read`]. The control plane bounds this
    /// wait.
    Read,
    /// Give [`crate::Input::Submit`], and resume with [`Waited::Submitted`].
    Submit {
        /// The transaction.
        transaction: Transaction,
        /// When the wait ends as [`Interrupted::TimedOut`].
        until: Instant,
    },
    /// Submit all before waiting for the first, so that they share entries and their fsync. Resume
    /// with [`Waited::SubmittedAll`].
    SubmitAll {
        /// The transactions.
        transactions: Vec<Transaction>,
        /// When the waits end as [`Interrupted::TimedOut`].
        until: Instant,
    },
    /// Wait until the published view has a revision, and resume with [`Waited::Revision`].
    Revision {
        /// The revision.
        revision: Revision,
        /// When the wait ends without it.
        until: Instant,
    },
}

/// The result of a wait or a callout.
#[derive(Debug)]
pub enum Waited {
    /// The end of [`Wait::Read`]. [`crate::Output::Unreadable`] counts as
    /// [`Interrupted::TimedOut`].
    Read(Result<(), Interrupted>),
    /// The end of [`Wait::Submit`].
    Submitted(Result<ProposalOutcome, Interrupted>),
    /// The end of [`Wait::SubmitAll`], in the order of its transactions.
    SubmittedAll(Vec<Result<ProposalOutcome, Interrupted>>),
    /// The end of [`Wait::Revision`].
    Revision {
        /// Whether the view has the revision.
        reached: bool,
    },
    /// The result of a callout that is no webhook.
    Called(Result<serde_json::Value, Status>),
    /// The outcome of each webhook call, in their order.
    Webhooks(Vec<WebhookOutcome>),
}

/// Why a wait ended without the control plane's answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Interrupted {
    /// The time ran out.
    TimedOut,
    /// The member reaches no majority.
    QuorumLost(QuorumLoss),
    /// The member stops, and the control plane never got the input.
    Closed,
    /// The member stopped while the control plane held the input.
    Stopped,
}

impl Interrupted {
    /// The answer to a request that has submitted nothing.
    pub fn read_status(&self) -> Status {
        match self {
            Self::TimedOut => {
                timeout("Timeout: request did not complete within the allotted timeout")
            }
            Self::QuorumLost(loss) => refused(loss),
            Self::Closed | Self::Stopped => unavailable("the server is shutting down"),
        }
    }

    /// The answer to a submitted write. Only 504 leaves open that it takes effect: the other
    /// members may still commit it.
    pub(super) fn write_status(&self) -> Status {
        match self {
            Self::TimedOut | Self::Closed => self.read_status(),
            Self::QuorumLost(loss) => timeout(format!(
                "{loss}; when a majority is back, read the object to see whether the change was made"
            )),
            Self::Stopped => timeout(
                "the server is shutting down; read the object to see whether the change was made",
            ),
        }
    }
}

/// 503 with `Retry-After`. It promises that nothing was written, and client-go sends the request
/// again.
pub fn unavailable(message: &str) -> Status {
    let mut status = Status::failure(503, Some(Reason::ServiceUnavailable), message);
    status.details = Some(StatusDetails {
        retry_after_seconds: 1,
        ..StatusDetails::default()
    });
    status
}

/// The refusal of a member without a majority. It has no `Retry-After`: clients that repeat a
/// request for that reason would keep their users waiting.
pub(super) fn refused(loss: &QuorumLoss) -> Status {
    let message = format!(
        "{loss}; until then this member changes nothing, and shows its last state to kubectl alone"
    );
    Status::failure(503, Some(Reason::ServiceUnavailable), message)
}

fn timeout(message: impl Into<String>) -> Status {
    Status::failure(504, Some(Reason::Timeout), message)
}
