//! Notices that a cluster has become idle after many writes, which is the time to free memory.

use coracle_store::View;

/// Remembers the size of the watch window between views, to notice when a large one has expired.
#[derive(Debug, Default)]
pub(crate) struct IdleDetector {
    had_large_window: bool,
}

impl IdleDetector {
    /// Returns whether a large window has expired entirely since the previous view.
    pub(crate) fn has_become_idle(&mut self, view: &View) -> bool {
        let was_large = std::mem::replace(&mut self.had_large_window, view.has_large_window());
        was_large && view.window_bytes() == 0
    }
}
