//! Captures a node's volumes for a backup, as a power cut would leave them.
//!
//! A database survives a power cut, but not a copy that reads its first page now and its last page
//! a second later. So the member that saves a backup takes each node through these steps, as
//! `coracle_engine::recovery::instant` plans them:
//!
//! 1. The node copies the local volumes while their pods run.
//! 2. It pauses the pods.
//! 3. It copies what has changed, pins the replicated volumes, and checks that nothing has written
//!    meanwhile.
//! 4. It resumes the pods.
//! 5. It sends an archive of each volume, or a listing and the files that are asked for.
//!
//! The pause never waits for the files to be sent. A capture ends with the response to its first
//! step, so a member that dies leaves no pause and no copies behind.

mod frames;
mod memory;
mod session;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use coracle_base::{Timestamp, wire};
use coracle_credentials::tls::random_token;
use coracle_peers::transfer::{self, CHUNKS_MAX, Chunks, TransferError};
use coracle_routes::table::CaptureVolumes;
use coracle_routes::types::CaptureParameters;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

pub use self::frames::Answer;
pub use self::memory::{BackupMemory, Borrowed};
use self::session::Session;
use super::archive::attributes::ExtendedAttributes;
use super::archive::listing::{Page, WirePath};
use super::{VolumeError, Volumes};

/// The order of the fields and variants is part of the protocol between members.
#[derive(Debug, Serialize, Deserialize)]
enum Step {
    Begin,
    Prepare(Vec<Wanted>),
    /// Has the UIDs of the pods.
    Pause(Vec<String>),
    Finish,
    Resume,
    Archive(String),
    List(String),
    Read(String, Vec<WirePath>),
}

/// A volume to capture.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Wanted {
    pub name: String,
    /// When the last backup began, if only the files that have changed since will be asked for. It
    /// merely spares the node their copies, so a wrong clock loses nothing.
    pub saved_at: Option<Timestamp>,
}

/// The volumes that a step has failed for, each with the reason.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Failures {
    /// The node cannot give these.
    pub lasting: BTreeMap<String, String>,
    /// Another attempt may succeed for these.
    pub passing: BTreeMap<String, String>,
}

/// The captures that are under way on a node, by ID.
#[derive(Debug, Default)]
pub(super) struct Sessions(Mutex<BTreeMap<String, Weak<Session>>>);

/// A capture on any node of the cluster. Dropping it ends the capture.
#[expect(missing_debug_implementations, reason = "a stream has none")]
pub struct Capture {
    volumes: Volumes,
    place: CaptureParameters,
    /// The mutex only makes it `Sync`.
    _first_answer: Mutex<Answer>,
}

type Answered<'a, T> = BoxFuture<'a, Result<T, VolumeError>>;

impl Capture {
    pub fn begin(volumes: Volumes, node: String) -> Answered<'static, Self> {
        Box::pin(async move {
            let capture = random_token().map_err(io::Error::other)?;
            let place = CaptureParameters { node, capture };
            let step = wire::encode(&Step::Begin).into();
            let mut answer = match volumes.capture_step(place.clone(), step).await {
                // The route gives its own refusals another code.
                Err(VolumeError::Transfer(TransferError::NotFound(_))) => {
                    return Err(VolumeError::Outdated);
                }
                frames => Answer::new(frames?),
            };
            answer.next_bytes().await?;
            Ok(Self {
                volumes,
                place,
                _first_answer: Mutex::new(answer),
            })
        })
    }

    pub fn node(&self) -> &str {
        &self.place.node
    }

    /// Makes these the volumes of the capture, and copies what it can while their pods run.
    pub fn prepare(&self, volumes: Vec<Wanted>) -> Answered<'_, Failures> {
        self.ask_for_value(Step::Prepare(volumes))
    }

    pub fn pause(&self, pods: Vec<String>) -> Answered<'_, Failures> {
        self.ask_for_value(Step::Pause(pods))
    }

    /// Captures the volumes as they are now.
    pub fn finish(&self) -> Answered<'_, Failures> {
        self.ask_for_value(Step::Finish)
    }

    /// Resumes the pods, and fails unless they were paused until now.
    pub fn resume(&self) -> Answered<'_, Failures> {
        self.ask_for_value(Step::Resume)
    }

    pub fn archive(&self, volume: &str) -> Answered<'_, Chunks> {
        let asking = self.ask(&Step::Archive(volume.to_owned()));
        Box::pin(async move { Ok(asking.await?.into_item()) })
    }

    /// Returns the next page of a volume's listing.
    pub fn list(&self, volume: &str) -> Answered<'_, Page> {
        let asking = self.ask(&Step::List(volume.to_owned()));
        Box::pin(async move {
            let mut answer = asking.await?;
            let mut page: Page = answer.next_value().await?;
            // A node before the feature level 6 sends no extended attributes.
            if answer.has_more().await? {
                let all: Vec<ExtendedAttributes> = answer.next_value().await?;
                for (entry, attributes) in page.entries.iter_mut().zip(all) {
                    entry.attributes = attributes;
                }
            }
            Ok(page)
        })
    }

    /// Returns an answer with one item for each of these files.
    pub fn read(&self, volume: &str, files: Vec<WirePath>) -> Answered<'_, Answer> {
        self.ask(&Step::Read(volume.to_owned(), files))
    }

    fn ask(&self, step: &Step) -> Answered<'_, Answer> {
        let step = wire::encode(step).into();
        let asking = self.volumes.capture_step(self.place.clone(), step);
        Box::pin(async move { Ok(Answer::new(asking.await?)) })
    }

    fn ask_for_value<T: DeserializeOwned>(&self, step: Step) -> Answered<'_, T> {
        Box::pin(async move { Ok(self.ask(&step).await?.next_value().await?) })
    }
}

impl Volumes {
    /// Takes a step of a capture on any node, and streams the answer.
    pub fn capture_step(&self, place: CaptureParameters, step: Bytes) -> Answered<'_, Chunks> {
        Box::pin(async move {
            let node = &place.node;
            if self.link.remote.has(node) {
                return Ok(self
                    .link
                    .request(node, CaptureVolumes, &place, step)
                    .await?);
            }
            let directories = self.directories(node)?;
            directories.cleaned_up.cancelled().await;
            let step = wire::decode(&step).map_err(io::Error::other)?;
            let (out, frames) = mpsc::channel(CHUNKS_MAX);
            let mut sessions = directories.captures.0.lock();
            let task = if matches!(step, Step::Begin) {
                let session = Session::new(self.clone(), Arc::clone(&directories), place.node);
                sessions.retain(|_, session| session.strong_count() > 0);
                sessions.insert(place.capture, Arc::downgrade(&session));
                coracle_os::task::spawn(session.hold(out))
            } else {
                let session = sessions.get(&place.capture).and_then(Weak::upgrade);
                let session = session.ok_or(VolumeError::NoCapture)?;
                coracle_os::task::spawn(session.answer(step, out))
            };
            Ok(transfer::sent_by(task, frames))
        })
    }

    /// Begins the loan of a backup's work on this member.
    pub fn backup_memory(&self) -> BackupMemory {
        BackupMemory::new(&self.pods.budgets.spare_memory())
    }

    /// Whether a node is known not to run, so that its pods write nothing.
    pub fn is_down(&self, node: &str) -> bool {
        if self.link.remote.has(node) {
            self.link.remote.is_unresponsive(node)
        } else {
            self.directories(node).is_err()
        }
    }
}
