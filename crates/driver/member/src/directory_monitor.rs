//! Notices when a running member loses its data directory or its key file.

use std::error::Error as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_disk::{DataDirectory, HeldDirectory, KeyFileMonitor, check_not_replaced};
use coracle_member_handle::supervisor::Supervisor;
use coracle_os::task::spawn_blocking;
use parking_lot::Mutex;

const INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct DirectoryMonitor {
    path: PathBuf,
    /// `None` once the members have stopped. Clients may keep this value alive for longer.
    held: Mutex<Option<HeldDirectory>>,
    /// The lock keeps two checks from writing the file at once.
    key_file: Mutex<KeyFileMonitor>,
    /// What the members' status says about the key file.
    pub(crate) warning: Arc<Mutex<Option<String>>>,
}

impl DirectoryMonitor {
    pub(crate) fn new(directory: &DataDirectory) -> Result<Arc<Self>, coracle_disk::Error> {
        Ok(Arc::new(Self {
            path: directory.path().to_owned(),
            held: Mutex::new(Some(HeldDirectory::new(directory.path())?)),
            key_file: Mutex::new(KeyFileMonitor::new(directory.clone())),
            warning: Arc::default(),
        }))
    }

    /// Runs until the process's members stop, and stops them if their directory is gone.
    pub(crate) async fn run(self: Arc<Self>, supervisor: Arc<Supervisor>) {
        let stopped = || tokio::time::timeout(INTERVAL, supervisor.process.cancelled());
        while stopped().await.is_err() {
            self.check(&supervisor).await;
        }
    }

    pub(crate) async fn check(self: &Arc<Self>, supervisor: &Supervisor) {
        let monitor = Arc::clone(self);
        let checking = spawn_blocking(move || {
            check_not_replaced(&monitor.path).map(|()| monitor.check_key_file())
        });
        if let Ok(Err(error)) = checking.await {
            supervisor.fail(error.to_string());
            supervisor.stop_process();
        }
    }

    fn check_key_file(&self) {
        let warning = self.key_file.lock().check().err().map(|error| {
            let cause = error.source().map(|cause| format!(": {cause}"));
            let cause = cause.unwrap_or_default();
            format!("This member could not start again: {error}{cause}.")
        });
        let before = std::mem::replace(&mut *self.warning.lock(), warning.clone());
        if let (None, Some(warning)) = (before, warning) {
            tracing::warn!("{warning}");
        }
    }

    /// Lets this process use another directory at the same path.
    pub(crate) fn release(&self) {
        self.held.lock().take();
    }
}
