//! The state of one simulated guest: its arguments, its open files, its randomness, its memory.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use coracle_base::Rng;
use coracle_guest_contract::InstanceMemory;
use coracle_runtime::LogStream;

use crate::errno::Errno;
use crate::folder::{File, Folder};
use crate::ledger::Ledger;

/// The most files and folders that a guest may have open.
const DESCRIPTORS_MAX: usize = 1_024;

/// The state of an instance.
#[derive(Debug)]
pub(crate) struct Guest {
    pub(crate) args: Vec<String>,
    /// `NAME=value`.
    pub(crate) env: Vec<String>,
    pub(crate) rng: Rng,
    pub(crate) descriptors: Descriptors,
    pub(crate) memory: InstanceMemory,
    pub(crate) ledger: Arc<Mutex<Ledger>>,
}

impl Guest {
    pub(crate) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The exit code that a guest chose, as the error that ends its instance.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("exited with status {0}")]
pub(crate) struct Exited(pub(crate) i32);

/// A folder that a guest sees from its start.
#[derive(Clone, Debug)]
pub(crate) struct Preopen {
    /// The folder it lies in, and where in it.
    pub(crate) folder: Folder,
    pub(crate) path: String,
    /// Where the guest sees it.
    pub(crate) guest: String,
    pub(crate) read_only: bool,
}

/// An open stream, folder or file.
#[derive(Clone, Debug)]
pub(crate) enum Descriptor {
    /// Standard input: at its end, as `stdin: false` has it.
    Input,
    /// Standard output or error.
    Output(LogStream),
    /// A folder; `preopen`: its name, where it was open from the start.
    Folder { folder: Folder, path: String, read_only: bool, preopen: Option<String> },
    /// A file.
    File(OpenFile),
}

/// An open file.
#[derive(Clone, Debug)]
pub(crate) struct OpenFile {
    pub(crate) folder: Folder,
    pub(crate) file: File,
    pub(crate) offset: u64,
    pub(crate) append: bool,
    pub(crate) readable: bool,
    pub(crate) writable: bool,
}

/// A guest's open descriptors, by number: 0 to 2 are its input, output and errors, preopened folders follow.
#[derive(Debug)]
pub(crate) struct Descriptors(BTreeMap<u32, Descriptor>);

impl Descriptors {
    pub(crate) fn new(preopens: Vec<Preopen>) -> Self {
        let standard =
            [Descriptor::Input, Descriptor::Output(LogStream::Stdout), Descriptor::Output(LogStream::Stderr)];
        let folders = preopens.into_iter().map(|Preopen { folder, path, guest, read_only }| Descriptor::Folder {
            folder,
            path,
            read_only,
            preopen: Some(guest),
        });
        Self((0..).zip(standard.into_iter().chain(folders)).collect())
    }

    pub(crate) fn get(&self, number: u32) -> Result<&Descriptor, Errno> {
        self.0.get(&number).ok_or(Errno::BADF)
    }

    pub(crate) fn file(&mut self, number: u32) -> Result<&mut OpenFile, Errno> {
        match self.0.get_mut(&number) {
            Some(Descriptor::File(file)) => Ok(file),
            // As in production: a folder is not open as a file.
            Some(Descriptor::Folder { .. }) | None => Err(Errno::BADF),
            Some(Descriptor::Input | Descriptor::Output(_)) => Err(Errno::SPIPE),
        }
    }

    /// An open folder: which one, where in it, and whether it is only read.
    pub(crate) fn folder(&self, number: u32) -> Result<(Folder, String, bool), Errno> {
        match self.get(number)? {
            Descriptor::Folder { folder, path, read_only, .. } => Ok((folder.clone(), path.clone(), *read_only)),
            _ => Err(Errno::NOTDIR),
        }
    }

    /// Takes the lowest free number.
    pub(crate) fn open(&mut self, descriptor: Descriptor) -> Result<u32, Errno> {
        if self.0.len() >= DESCRIPTORS_MAX {
            return Err(Errno::MFILE);
        }
        let number = (0..=DESCRIPTORS_MAX as u32).find(|number| !self.0.contains_key(number)).ok_or(Errno::MFILE)?;
        self.0.insert(number, descriptor);
        Ok(number)
    }

    pub(crate) fn close(&mut self, number: u32) -> Result<(), Errno> {
        self.0.remove(&number).map(drop).ok_or(Errno::BADF)
    }

    /// Gives an open descriptor the number of another one, which is closed.
    pub(crate) fn renumber(&mut self, from: u32, to: u32) -> Result<(), Errno> {
        self.get(to)?;
        let moved = self.0.remove(&from).ok_or(Errno::BADF)?;
        self.0.insert(to, moved);
        Ok(())
    }
}
