//! The request to end a container.

use tokio::sync::watch;

/// The request to end a container. It only escalates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Ending {
    /// To run on.
    No,
    /// End as by Ctrl-C at the terminal.
    Interrupt,
    /// Finish the current work and end.
    Stop,
    /// To end now.
    Kill,
}

impl Ending {
    /// Asks for it; a weaker wish than an earlier one changes nothing.
    pub(crate) fn ask(self, of: &watch::Sender<Self>) {
        of.send_if_modified(|current| {
            let stronger = self > *current;
            *current = self.max(*current);
            stronger
        });
    }
}
