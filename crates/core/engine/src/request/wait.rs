//! The waits of a request, their results, and the errors that clients get when a wait fails.

use coracle_api::{Reason, Revision, Status, StatusDetails};
use coracle_apiserver::WebhookOutcome;
use coracle_base::Instant;
use coracle_store::Transaction;

use crate::{ProposalOutcome, QuorumLoss};

/// A wait for the member. Losing the quorum interrupts every wait except that for a revision.
#[derive(Debug)]
pub enum Wait {
    /// Send [`crate::Input::Read`], and resume with [`Waited::Read`]. The control plane times out
    /// this wait.
    Read,
    /// Send [`crate::Input::Submit`], and resume with [`Waited::Submitted`].
    Submit {
        transaction: Transaction,
        /// The deadline, after which the wait fails with [`Interrupted::TimedOut`].
        until: Instant,
    },
    /// Submit all transactions before waiting for the first outcome, so that they share log entries
    /// and syncs. Resume with [`Waited::SubmittedAll`].
    SubmitAll {
        transactions: Vec<Transaction>,
        /// The deadline, after which the waits fail with [`Interrupted::TimedOut`].
        until: Instant,
    },
    /// Wait until the published view has a revision, and resume with [`Waited::Revision`].
    Revision {
        revision: Revision,
        /// The deadline.
        until: Instant,
    },
}

/// The result of a wait or a callout.
#[derive(Debug)]
pub enum Waited {
    /// The result of [`Wait::Read`]. [`crate::Output::Unreadable`] counts as
    /// [`Interrupted::TimedOut`].
    Read(Result<(), Interrupted>),
    /// The result of [`Wait::Submit`].
    Submitted(Result<ProposalOutcome, Interrupted>),
    /// The results of [`Wait::SubmitAll`], in the order of its transactions.
    SubmittedAll(Vec<Result<ProposalOutcome, Interrupted>>),
    /// The result of [`Wait::Revision`].
    Revision {
        /// Whether the view has the revision.
        reached: bool,
    },
    /// The result of a callout other than a webhook.
    Called(Result<serde_json::Value, Status>),
    /// The outcome of each webhook call, in their order.
    Webhooks(Vec<WebhookOutcome>),
}

/// Why a wait ended without the control plane's response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Interrupted {
    /// The time ran out.
    TimedOut,
    /// The member cannot reach a majority.
    QuorumLost(QuorumLoss),
    /// The member is stopping, and the control plane never got the input.
    Closed,
    /// The member stopped while the control plane held the input.
    Stopped,
}

impl Interrupted {
    /// The response to a request that has not submitted anything.
    pub fn read_status(&self) -> Status {
        match self {
            Self::TimedOut => {
                timeout("Timeout: request did not complete within the allotted timeout")
            }
            Self::QuorumLost(loss) => refused(loss),
            Self::Closed | Self::Stopped => unavailable("the server is shutting down"),
        }
    }

    /// The response to a submitted write. Only a 504 means that the write may still take effect,
    /// because the other members may commit it.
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

/// Builds a 503 response with `Retry-After`. That status promises that nothing was written, so
/// client-go sends the request again.
pub fn unavailable(message: &str) -> Status {
    let mut status = Status::failure(503, Some(Reason::ServiceUnavailable), message);
    status.details = Some(StatusDetails {
        retry_after_seconds: 1,
        ..StatusDetails::default()
    });
    status
}

/// Builds the error of a member without a majority. It has no `Retry-After`, because a client that
/// retried would only keep its user waiting.
pub(super) fn refused(loss: &QuorumLoss) -> Status {
    let message = format!(
        "{loss}; until then this member changes nothing, and shows its last state only in tables and logs"
    );
    Status::failure(503, Some(Reason::ServiceUnavailable), message)
}

fn timeout(message: impl Into<String>) -> Status {
    Status::failure(504, Some(Reason::Timeout), message)
}
