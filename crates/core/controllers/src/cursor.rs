//! A position in the changes of one resource, for derived state that follows the store.

use coracle_api::{GroupResource, Revision};
use coracle_store::{Change, View};

/// The revision up to which some derived state is current.
#[derive(Debug, Default)]
pub(crate) struct Cursor(Option<Revision>);

impl Cursor {
    /// Returns the changes since the last call. Returns `None` on the first call or if the watch
    /// window has expired, in which case the caller must rebuild its state.
    pub(crate) fn advance(&mut self, view: &View, resource: &GroupResource) -> Option<Vec<Change>> {
        let seen = self.0.replace(view.revision())?;
        if seen == view.revision() {
            Some(Vec::new())
        } else {
            view.changes_after(resource, seen).ok()
        }
    }
}
