//! The trace of a run: a digest of all events, and the last lines for debugging a failure.

use std::collections::VecDeque;
use std::fmt::{self, Write as _};

use coracle_base::Instant;

/// The default number of lines: enough to see the cause of a failure.
pub(crate) const LINES: usize = 60;

/// The trace of a run. Equal seeds have equal digests.
pub(crate) struct Trace {
    keep: usize,
    digest: blake3::Hasher,
    lines: VecDeque<String>,
    line: String,
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trace")
            .field("lines", &self.lines.len())
            .finish_non_exhaustive()
    }
}

impl Trace {
    /// Creates a trace that keeps the last `keep` lines. A run is faster with none.
    pub(crate) fn keeping(keep: usize) -> Self {
        Self {
            keep,
            digest: blake3::Hasher::new(),
            lines: VecDeque::new(),
            line: String::new(),
        }
    }

    /// Records a line with a timestamp.
    pub(crate) fn note(&mut self, at: Instant, what: fmt::Arguments<'_>) {
        // Once the trace is full, reuse the buffer of the line that was dropped last.
        let mut line = if self.lines.len() < self.keep {
            String::new()
        } else {
            std::mem::take(&mut self.line)
        };
        line.clear();
        let micros = at.as_nanos() / 1000;
        write!(
            line,
            "{:>7}.{:06} {what}",
            micros / 1_000_000,
            micros % 1_000_000
        )
        .expect("writing to a String cannot fail");
        self.bytes(line.as_bytes());
        self.lines.push_back(line);
        if self.lines.len() > self.keep {
            self.line = self.lines.pop_front().unwrap_or_default();
        }
    }

    /// Adds bytes to the digest without recording a line.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.digest.update(&(bytes.len() as u64).to_le_bytes());
        self.digest.update(bytes);
    }

    /// The digest of everything up to now, in hexadecimal.
    pub(crate) fn digest(&self) -> String {
        self.digest.finalize().to_string()
    }

    /// The last lines.
    pub(crate) fn tail(&self) -> String {
        self.lines
            .iter()
            .fold(String::new(), |text, line| text + line + "\n")
    }
}
