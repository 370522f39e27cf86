//! The stored state of a restarting member: its log and its last snapshot.

use coracle_disk::{DataDirectory, Found, LogFile, Remedy};
use coracle_engine::Restored;
use coracle_member_handle::{Error, ErrorKind};
use coracle_raft::{EntryKind, MemberId};
use coracle_store::{Entry, Store, StoreOptions};

/// An opened log with its member's stored state.
#[derive(Debug)]
pub(crate) struct Opened {
    pub(crate) log: LogFile,
    /// The member that owns the log, or `None` if the log was never written.
    pub(crate) member: Option<MemberId>,
    /// The member's initial state, or `None` before its first start.
    pub(crate) restored: Option<Restored>,
}

/// Opens the log in a data directory. If `member` is given, the log must belong to that member. An
/// entry or snapshot that this version cannot read is rejected before anything is applied.
pub(crate) fn open(
    directory: &DataDirectory,
    member: Option<MemberId>,
    options: &StoreOptions,
) -> Result<Opened, Error> {
    let coracle_disk::Opened { log, member, found } = coracle_disk::open(directory, member)?;
    let restored = found
        .map(|found| restored(directory, found, options))
        .transpose()?;
    Ok(Opened {
        log,
        member,
        restored,
    })
}

fn restored(
    directory: &DataDirectory,
    found: Found,
    options: &StoreOptions,
) -> Result<Restored, Error> {
    let Found { state, raft } = found;
    for entry in raft
        .entries
        .iter()
        .filter(|entry| entry.kind == EntryKind::Normal && !entry.data.is_empty())
    {
        Entry::check_version(&entry.data).map_err(|source| {
            let message = format!(
                "{} has entry {} of another version",
                directory.log_path().display(),
                entry.index
            );
            Error::new(ErrorKind::Corrupt, message).because(Remedy::OtherVersion.after(source))
        })?;
    }
    let store = state.map(|state| {
        Store::restore(options.clone(), &state).map_err(|source| {
            let file = directory.snapshot_path(raft.snapshot.mark.index);
            Error::new(ErrorKind::Corrupt, format!("{} is damaged", file.display()))
                .because(directory.remedy_for_log().after(source))
        })
    });
    Ok(Restored {
        store: store.transpose()?,
        raft,
    })
}

/// Restores the initial state of a member of an in-memory cluster.
pub(crate) fn in_memory(found: Found, options: &StoreOptions) -> Restored {
    let store = found
        .state
        .map(|state| Store::restore(options.clone(), &state).expect("this process encoded it"));
    Restored {
        store,
        raft: found.raft,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle_disk::{Event, Life, Wal, prepare};
    use coracle_raft::{HardState, LogEntry, PersistId, WalBatch};

    use super::*;

    #[test]
    fn an_entry_of_a_newer_version_is_refused_before_anything_is_applied() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(temporary.path(), None).unwrap();
        prepare(&directory, MemberId(1), Life::New).unwrap();
        let opened = open(&directory, Some(MemberId(1)), &StoreOptions::default()).unwrap();
        let (sender, events) = std::sync::mpsc::channel();
        let wal = Wal::start(
            directory.clone(),
            opened.log,
            move |event| drop(sender.send(event)),
            drop,
        )
        .unwrap();
        let newer = LogEntry {
            index: 1,
            term: 1,
            data: Bytes::from_static(&[9, 1, 2, 3]),
            ..LogEntry::default()
        };
        let hard_state = Some(HardState {
            term: 1,
            vote: 1,
            commit: 1,
        });
        wal.write(
            PersistId(1),
            WalBatch {
                entries: vec![newer],
                hard_state,
                ..WalBatch::default()
            },
        );
        wal.close();
        assert_eq!(events.recv(), Ok(Event::Persisted(PersistId(1))));
        let error = open(&directory, None, &StoreOptions::default()).unwrap_err();
        assert!(
            error
                .to_string()
                .ends_with("has entry 1 of another version"),
            "{error}"
        );
        assert!(
            std::error::Error::source(&error)
                .unwrap()
                .to_string()
                .contains("format version is 9")
        );
    }
}
