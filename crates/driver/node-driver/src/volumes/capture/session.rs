//! A capture on the node that has the volumes.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write as _};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use coracle_api::Uid;
use coracle_base::wire;
use coracle_volume::FileSystem;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::frames::{Frame, FrameWriter};
use super::{BackupMemory, Failures, Step, Wanted};
use crate::node::{Pause, PauseError};
use crate::volumes::archive::listing::{Page, Piece, WirePath, read_file};
use crate::volumes::archive::snapshot::{CLOCK_TICK, Files, Reserve, SETTLED_AFTER, Snapshot};
use crate::volumes::archive::{self, ReplicatedFiles, Source, Walk};
use crate::volumes::{Directories, STAGING, Urgency, VolumeError, Volumes};

/// How often one pause copies the changes. A write that had already begun can spoil the first round.
const ROUNDS_MAX: u32 = 2;
/// How often a node shows that it is still working, so that its transfer does not count as stalled.
const HEARTBEAT: Duration = Duration::from_secs(10);
const STILL_WRITTEN: &str =
    "its files keep changing although its pods are paused, so something else writes to them";

/// Apart from `hold` and `answer`, its methods block.
pub(super) struct Session {
    volumes: Volumes,
    directories: Arc<Directories>,
    node: String,
    tasks: Handle,
    memory: BackupMemory,
    /// Canceled when the member stops, or the capture ends.
    ended: CancellationToken,
    captured: RwLock<Captured>,
    pause: Mutex<Option<Pause>>,
    /// The listings that have begun, by volume.
    walks: Mutex<BTreeMap<String, Walk>>,
}

/// The volumes by name.
#[derive(Default)]
struct Captured {
    local: BTreeMap<String, Snapshot>,
    /// Each is `None` until it is pinned.
    replicated: BTreeMap<String, Option<Pinned>>,
    /// What copies must leave free. The first local volume sets it.
    reserve: Option<Reserve>,
}

struct Pinned {
    files: Arc<dyn FileSystem>,
    /// A time before the volume was pinned.
    time: SystemTime,
}

impl Captured {
    /// Does something with each local volume, and gives up those for which it fails.
    fn for_local(
        &mut self,
        failures: &mut Failures,
        mut work: impl FnMut(&str, &mut Snapshot, Reserve) -> io::Result<()>,
    ) {
        let Some(reserve) = self.reserve else { return };
        self.local.retain(|name, snapshot| {
            let done = work(name, snapshot, reserve).map_err(VolumeError::Snapshot);
            done.map_err(|error| failures.lasting.insert(name.clone(), error.to_string()))
                .is_ok()
        });
    }

    fn pinned(&self, volume: &str) -> io::Result<&Pinned> {
        let pinned = self.replicated.get(volume).and_then(Option::as_ref);
        pinned.ok_or_else(|| io::Error::other("the volume was not captured"))
    }
}

impl Session {
    pub(super) fn new(volumes: Volumes, directories: Arc<Directories>, node: String) -> Arc<Self> {
        Arc::new(Self {
            ended: volumes.link.replica.shutdown.child_token(),
            memory: volumes.backup_memory(),
            volumes,
            directories,
            node,
            tasks: Handle::current(),
            captured: RwLock::default(),
            pause: Mutex::default(),
            walks: Mutex::default(),
        })
    }

    /// Keeps the capture for as long as somebody has the other end of `out`.
    pub(super) async fn hold(self: Arc<Self>, out: mpsc::Sender<Bytes>) -> io::Result<()> {
        // An empty channel has room, and a closed one ends the wait below.
        let _ = out.try_send(Frame::Done.encode());
        self.ended.run_until_cancelled(beat(&out)).await;
        self.ended.cancel();
        self.pause.lock().take();
        // This may remove the copies.
        Ok(tokio::task::spawn_blocking(move || drop(self)).await?)
    }

    pub(super) async fn answer(
        self: Arc<Self>,
        step: Step,
        out: mpsc::Sender<Bytes>,
    ) -> io::Result<()> {
        let mut frames = FrameWriter::new(out.clone());
        let work = tokio::task::spawn_blocking(move || {
            if let Err(error) = self.take(step, &mut frames) {
                frames.add(&Frame::Failed(error.to_string()))?;
            }
            frames.flush()
        });
        tokio::select! {
            biased;
            done = work => done?,
            () = beat(&out) => Ok(()),
        }
    }

    fn take(&self, step: Step, frames: &mut FrameWriter) -> Result<(), VolumeError> {
        let value = match step {
            Step::Begin => unreachable!("a session exists only after its beginning"),
            Step::Prepare(wanted) => wire::encode(&self.prepare(&wanted)?),
            Step::Pause(pods) => wire::encode(&self.pause(pods)?),
            Step::Finish => wire::encode(&self.finish()?),
            Step::Resume => wire::encode(&self.resume()?),
            Step::List(volume) => {
                let page = self.list(&volume)?;
                frames.write_all(&wire::encode(&page))?;
                frames.add(&Frame::Done)?;
                let attributes = page.entries.iter().map(|entry| &entry.attributes);
                wire::encode(&attributes.collect::<Vec<_>>())
            }
            Step::Archive(volume) => return Ok(self.archive(&volume, frames)?),
            Step::Read(volume, files) => return self.read(&volume, &files, frames),
        };
        frames.write_all(&value)?;
        Ok(frames.add(&Frame::Done)?)
    }

    fn prepare(&self, wanted: &[Wanted]) -> Result<Failures, VolumeError> {
        // This member's view may not have the volumes' latest state yet.
        self.wait_for(async { Ok(self.volumes.link.catch_up().await?) })?;
        let mut failures = Failures::default();
        let mut captured = self.captured.write();
        let mut earlier = std::mem::take(&mut captured.local);
        captured.replicated.clear();
        let mut new = Vec::new();
        for Wanted { name, saved_at } in wanted {
            if self.volumes.is_replicated(name) {
                captured.replicated.insert(name.clone(), None);
            } else if let Some(snapshot) = earlier.remove(name) {
                captured.local.insert(name.clone(), snapshot);
            } else {
                match self.begin_snapshot(name) {
                    Ok(mut snapshot) => {
                        let saved_at = saved_at.map(SystemTime::from);
                        snapshot.saved_until =
                            saved_at.and_then(|it| it.checked_sub(SETTLED_AFTER));
                        captured.local.insert(name.clone(), snapshot);
                        new.push(name.as_str());
                    }
                    Err(error) => drop(failures.lasting.insert(name.clone(), error.to_string())),
                }
            }
        }
        drop(earlier);
        if !new.is_empty() {
            let root = self.directories.root()?;
            let space = || coracle_os::disk::space(&root);
            let bytes = self
                .directories
                .retention
                .reserve(&root, Urgency::Once)?
                .bytes;
            let reserve = *captured
                .reserve
                .get_or_insert(Reserve::new(&space()?, bytes));
            let mut copy_new = |files, reserve| {
                captured.for_local(&mut failures, |name, snapshot, _| {
                    if !new.contains(&name) {
                        return Ok(());
                    }
                    snapshot.copy(files, reserve, &self.ended)
                });
            };
            copy_new(Files::Changing, reserve);
            // Leave room for the files that change or appear from now on.
            copy_new(Files::Settled, reserve.with_half_of_the_rest(&space()?));
        }
        // The first copy may have taken long. What has changed since need not wait for the pause.
        captured.for_local(&mut failures, |_, snapshot, reserve| {
            snapshot.list()?;
            snapshot.copy(Files::Changing, reserve, &self.ended)
        });
        Ok(failures)
    }

    fn begin_snapshot(&self, name: &str) -> Result<Snapshot, VolumeError> {
        let finding = self
            .volumes
            .local_directory(&self.directories, &self.node, name);
        let directory = self.wait_for(finding)?;
        let staging = self.directories.root()?.join(STAGING);
        Snapshot::begin(directory, &staging, &self.memory).map_err(VolumeError::Snapshot)
    }

    fn pause(&self, pods: Vec<String>) -> Result<Failures, VolumeError> {
        let pods = pods.into_iter().map(|pod| Uid(pod.into())).collect();
        let pausing = self.volumes.pods.pause(&self.node, pods);
        let pause = self.wait_for(async { Ok(pausing.await?) })?;
        *self.pause.lock() = Some(pause);
        if self.ended.is_cancelled() {
            self.pause.lock().take();
        }
        Ok(Failures::default())
    }

    /// Captures all volumes, and fails for the local ones that have not stayed the same throughout.
    fn finish(&self) -> Result<Failures, VolumeError> {
        let over = self.pause.lock().as_ref().map(|pause| pause.over().clone());
        let over = over.unwrap_or_else(|| self.ended.clone());
        let mut captured = self.captured.write();
        let mut failures = Failures::default();
        for _ in 0..ROUNDS_MAX {
            captured.for_local(&mut failures, |_, snapshot, _| snapshot.list());
            if !captured.local.is_empty() {
                // From the next tick on, a write gives its file another time than the listed one.
                std::thread::sleep(CLOCK_TICK);
            }
            captured.for_local(&mut failures, |_, snapshot, reserve| {
                snapshot.copy(Files::Changing, reserve, &over)
            });
            for (name, pinned) in &mut captured.replicated {
                match self.pin(name) {
                    Ok(files) => *pinned = Some(files),
                    Err(error) => drop(failures.lasting.insert(name.clone(), error.to_string())),
                }
            }
            let mut changing = BTreeMap::new();
            captured.for_local(&mut failures, |name, snapshot, _| {
                if !snapshot.is_current()? {
                    changing.insert(name.to_owned(), STILL_WRITTEN.to_owned());
                }
                Ok(())
            });
            failures.passing = changing;
            if failures.passing.is_empty() {
                break;
            }
        }
        if over.is_cancelled() {
            match self.end_pause() {
                // Another attempt would take as long for these.
                Err(error @ VolumeError::Pause(PauseError::TooLong))
                    if !failures.lasting.is_empty() =>
                {
                    for reason in failures.lasting.values_mut() {
                        *reason = error.to_string();
                    }
                }
                ended => return ended.and(Err(VolumeError::NoCapture)),
            }
        }
        Ok(failures)
    }

    fn pin(&self, name: &str) -> Result<Pinned, VolumeError> {
        let time = SystemTime::now();
        let files = self.volumes.host(&self.node)?.point_in_time(name);
        let files = files.map_err(io::Error::other)?;
        Ok(Pinned { files, time })
    }

    fn end_pause(&self) -> Result<(), VolumeError> {
        let pause = self.pause.lock().take();
        pause.map_or(Ok(()), |it| self.wait_for(async { Ok(it.end().await?) }))
    }

    fn resume(&self) -> Result<Failures, VolumeError> {
        self.end_pause()?;
        let mut failures = Failures::default();
        for name in self.captured.read().replicated.keys() {
            if let Err(error) = self.wait_for(self.volumes.check_is_finished(name)) {
                failures.lasting.insert(name.clone(), error.to_string());
            }
        }
        Ok(failures)
    }

    fn archive(&self, volume: &str, frames: &mut FrameWriter) -> io::Result<()> {
        let captured = self.captured.read();
        let mut out = BufWriter::with_capacity(256 << 10, &mut *frames);
        let summary = match captured.local.get(volume) {
            Some(snapshot) => snapshot.pack(&mut out)?,
            None => archive::export(&*captured.pinned(volume)?.files, &mut out)?,
        };
        out.flush()?;
        drop(out);
        frames.add(&summary.error.map_or(Frame::Done, Frame::Failed))
    }

    /// Returns the next page of a volume's listing.
    fn list(&self, volume: &str) -> Result<Page, VolumeError> {
        let captured = self.captured.read();
        let mut walks = self.walks.lock();
        let walk = walks.entry(volume.to_owned()).or_default();
        let page = if let Some(snapshot) = captured.local.get(volume) {
            walk.next_page(snapshot, &|path, _| snapshot.is_settled(path))
        } else {
            let Pinned { files, time } = captured.pinned(volume)?;
            let files = ReplicatedFiles(&**files);
            walk.next_page(&files, &|_, facts| facts.changed + SETTLED_AFTER <= *time)
        };
        page.map_err(VolumeError::Snapshot)
    }

    fn read(
        &self,
        volume: &str,
        files: &[WirePath],
        frames: &mut FrameWriter,
    ) -> Result<(), VolumeError> {
        let captured = self.captured.read();
        let top: &dyn Source = match captured.local.get(volume) {
            Some(snapshot) => snapshot,
            None => &ReplicatedFiles(&*captured.pinned(volume)?.files),
        };
        let mut chunk = Vec::new();
        for WirePath(path) in files {
            let read = read_file(top, path, &mut chunk, &mut |piece| match piece {
                Piece::Data(bytes) => frames.write_all(bytes),
                Piece::Hole(length) => frames.add(&Frame::Hole(length)),
            });
            read.map_err(|error| {
                let message = format!("{}: {error}", path.display());
                VolumeError::Snapshot(io::Error::new(error.kind(), message))
            })?;
            frames.add(&Frame::Done)?;
        }
        Ok(())
    }

    fn wait_for<T>(
        &self,
        work: impl Future<Output = Result<T, VolumeError>>,
    ) -> Result<T, VolumeError> {
        let done = self.tasks.block_on(self.ended.run_until_cancelled(work));
        done.unwrap_or(Err(PauseError::Stopping.into()))
    }
}

/// Sends heartbeats until nobody reads them anymore.
async fn beat(out: &mpsc::Sender<Bytes>) {
    while tokio::time::timeout(HEARTBEAT, out.closed()).await.is_err() {
        drop(out.try_send(Frame::Working.encode()));
    }
}
