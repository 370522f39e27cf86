//! A replicated claim loses no acknowledged write, and never has two writers.
//!
//! Each claim holds one file, its *journal*, to which programs append records that no other write
//! has used. So of any two acknowledged journals, one must be a prefix of the other. A lost write
//! and a second writer both break that, but an acknowledgment that merely arrives late does not.

use super::{Broken, Checked};

/// The records of a journal, oldest first.
pub(crate) type Journal = Vec<u64>;

/// A journal as a writer saw it right after a write.
#[derive(Clone, Debug)]
pub(crate) struct Written {
    pub(crate) epoch: u64,
    pub(crate) journal: Journal,
}

/// What one claim has promised to keep.
#[derive(Debug, Default)]
pub(crate) struct Promised {
    pub(crate) journal: Journal,
    /// How many of those records every copy was seen to have.
    pub(crate) replicated: usize,
    /// The epoch of the latest restore, which replaces the writes of all earlier ones.
    restored_in: u64,
}

impl Promised {
    /// The promise of a claim that a restore fills with an archive.
    pub(crate) fn restored(archive: Written) -> Self {
        Self {
            journal: archive.journal,
            replicated: 0,
            restored_in: archive.epoch,
        }
    }

    /// A revival may lose the writes that some copy had not received.
    pub(crate) fn revived(&mut self) {
        self.journal.truncate(self.replicated);
    }

    pub(crate) fn acknowledge(&mut self, claim: &str, written: Written) -> Checked {
        let Written { epoch, journal } = written;
        if epoch < self.restored_in || self.journal.starts_with(&journal) {
            return Ok(());
        }
        if !journal.starts_with(&self.journal) {
            return Err(Broken {
                property: "a replicated claim keeps every acknowledged write",
                violation: format!(
                    "{claim} had {:?}, but has {journal:?} in epoch {epoch}",
                    self.journal
                ),
            });
        }
        self.journal = journal;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_accepted(promised: &mut Promised, journal: &[u64]) -> bool {
        let journal = journal.to_vec();
        let written = Written { epoch: 1, journal };
        promised.acknowledge("data", written).is_ok()
    }

    #[test]
    fn a_late_acknowledgment_passes_but_a_lost_write_does_not() {
        let mut promised = Promised::default();
        assert!(is_accepted(&mut promised, &[1, 2]));
        assert!(is_accepted(&mut promised, &[1]));
        assert!(!is_accepted(&mut promised, &[1, 3]));
    }

    #[test]
    fn a_revival_must_keep_what_every_copy_had() {
        let mut promised = Promised::default();
        assert!(is_accepted(&mut promised, &[1, 2]));
        promised.replicated = 1;
        promised.revived();
        assert!(!is_accepted(&mut promised, &[3]));
        assert!(is_accepted(&mut promised, &[1, 3]));
    }
}
