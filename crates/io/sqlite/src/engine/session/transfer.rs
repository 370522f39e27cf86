//! The steps that import or export a database's file.

use super::failure::Failure;
use super::{Need, Progress, Session};
use crate::engine::database::{FORMAT_VERSIONS, FORMAT_WITHOUT_WAL, truncate_wal};
use crate::engine::files::{File, Role};
use crate::engine::import::Import;
use crate::protocol::ImportStep;

/// The bytes in each part of an export.
const EXPORT_CHUNK_BYTES: usize = 128 << 10;

/// The progress of an export.
#[derive(Debug)]
pub(super) struct Export {
    file: File,
    offset: u64,
}

impl Session {
    pub(super) fn import(&mut self, step: &ImportStep) -> Result<Progress, Failure> {
        if matches!(step, ImportStep::Part(part) if part.is_empty()) && !self.is_writer() {
            return Ok(Progress::Paused(Need::Turn));
        }
        match (step, self.import.take()) {
            (ImportStep::Begin { length }, None) if !self.in_transaction() => {
                self.may_have_state = true;
                self.import = Some(Import::begin(&self.database, *length)?);
            }
            (ImportStep::Part(part), Some(mut import)) => {
                import.append(part)?;
                self.import = Some(import);
            }
            (ImportStep::Commit, Some(import)) => {
                import.commit(self.context.pace.handler())?;
            }
            _ => return Err(Failure::Unexpected),
        }
        Ok(Progress::Finished)
    }

    /// Returns the next part of the database's file.
    pub(super) fn export(&mut self) -> Result<Progress, Failure> {
        let export = match self.export.take() {
            Some(export) => export,
            None if self.in_transaction() => return Err(Failure::Unexpected),
            None if !self.is_writer() => return Ok(Progress::Paused(Need::Turn)),
            None => self.begin_export()?,
        };
        let export = self.export.insert(export);
        let mut chunk = vec![0; EXPORT_CHUNK_BYTES];
        let volume = &self.context.files.volume;
        let length = volume.read(export.file.inode, export.offset, &mut chunk)?;
        chunk.truncate(length);
        if export.offset == 0
            && let Some(versions) = chunk.get_mut(FORMAT_VERSIONS)
        {
            versions.copy_from_slice(&FORMAT_WITHOUT_WAL);
        }
        export.offset += length as u64;
        Ok(Progress::Exported(chunk.into()))
    }

    /// Makes the database's file complete, and keeps it unchanged for the rest of the session.
    fn begin_export(&self) -> Result<Export, Failure> {
        if !truncate_wal(&self.connection)? {
            return Err(Failure::ExportBlocked);
        }
        // A reader that starts with an empty WAL reads only the file, so SQLite lets no checkpoint
        // write to it. Writers go on in the WAL.
        self.connection
            .execute_batch("BEGIN; SELECT 1 FROM main.sqlite_schema")?;
        Ok(Export {
            file: self.context.files.open(Role::Database)?,
            offset: 0,
        })
    }
}
