//! A place in the changes of one resource, for state that follows the store.

use coracle_api::{GroupResource, Revision};
use coracle_store::{Change, View};

/// The revision up to which some derived state is current.
#[derive(Debug, Default)]
pub(crate) struct Cursor(Option<Revision>);

impl Cursor {
    /// The changes since the last call. `None` at the first call and after the window expired: the
    /// caller must rebuild its state.
    pub(crate) fn advance(&mut self, view: &View, resource: &GroupResource) -> Option<Vec<Change>> {
        let seen = self.0.replace(view.revision())?;
        if seen == view.revision() {
            Some(Vec::new())
        } else {
            view.changes_after(resource, seen).ok()
        }
    }
}
