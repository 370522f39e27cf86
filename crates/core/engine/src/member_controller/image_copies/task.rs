//! A node's work on one image: comparing its store with the cluster's list, and fetching a copy
//! from another node.
//!
//! Each [`ImageTask`] asks the driver for one I/O operation, and holds the continuation for its
//! result. The driver holds a lock on the image's name until the task is done.

use std::collections::VecDeque;
use std::fmt;

use coracle_api::cluster::images::{ClusterImage, ImageVersion};
use coracle_api::phrases::{NO_NODE_SENT_IMAGE, OTHER_ARCHITECTURE};
use coracle_store::View;

use super::{ImageCall, LocalImage, ReconcileImage, Trigger, listed_image};
use crate::member_controller::{DriverError, ready_nodes};

/// Why a task failed.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The driver's IO failed, or the entry cannot be written.
    #[error(transparent)]
    Driver(DriverError),
    /// The node's Docker Engine cannot run a container image of this architecture.
    #[error("the imported image is for {}: {}", OTHER_ARCHITECTURE, .0)]
    OtherArchitecture(String),
    /// A user built or tagged an image of this name during the fetch.
    #[error("the node's own image of this name has changed meanwhile")]
    ChangedLocally,
    /// No source sent a valid copy. Each item is the failure of one source.
    #[error("the image was imported or built in the cluster, but {} ({})", NO_NODE_SENT_IMAGE, reasons(.0))]
    NoSource(Vec<(ImageSource, DriverError)>),
}

fn reasons(failures: &[(ImageSource, DriverError)]) -> String {
    if failures.is_empty() {
        "no node has it any more".to_owned()
    } else {
        let reasons: Vec<String> = failures
            .iter()
            .map(|(source, error)| format!("{source}: {error}"))
            .collect();
        reasons.join("; ")
    }
}

/// A source of an image's contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageSource {
    /// The archive that an import or `snapshot restore` left in the node's data directory.
    Backup,
    /// The store of the node with this name.
    Node(String),
}

impl fmt::Display for ImageSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Backup => f.write_str("the archive in the data directory"),
            Self::Node(node) => write!(f, "node {node:?}"),
        }
    }
}

/// The next IO of a task.
#[derive(Debug)]
pub enum ImageTask {
    /// The task has finished.
    Done(Result<(), ImageError>),
    /// Look for the image that the node would run under the name.
    Find(Resume<Option<LocalImage>>),
    /// Check the node's copy. Return a failure if it is damaged.
    Verify(Resume<()>),
    /// Run this update, and answer with its output.
    Reconcile(Box<ReconcileImage>, Resume<Option<LocalImage>>),
    /// Wait until the node may fetch this version, and answer whether [`ImageSource::Backup`] has
    /// it.
    BeginFetch(Box<ImageVersion>, Resume<bool>),
    /// Read that version from a source, and verify its checksum. The name does not point at it yet.
    Receive(ImageSource, Resume<()>),
    /// Durably record that the version with this checksum was fetched for the name. Until the copy
    /// is in the cluster's list, only this note distinguishes it from a user's import or build.
    NoteFetch(Resume<()>),
    /// Point the name at the received contents, durably.
    Install(Resume<()>),
}

/// The continuation that takes the result of an I/O operation.
pub struct Resume<A>(Box<Then<A>>);

type Then<A> = dyn FnOnce(&View, Result<A, DriverError>) -> ImageTask + Send;

impl<A> Resume<A> {
    /// Continues the task with the member's newest view, and with the answer or the reason why the
    /// IO failed.
    pub fn with(self, view: &View, result: Result<A, DriverError>) -> ImageTask {
        (self.0)(view, result)
    }

    fn new(then: impl FnOnce(&View, Result<A, DriverError>) -> ImageTask + Send + 'static) -> Self {
        Self(Box::new(then))
    }

    /// Creates a continuation that fails the task if the I/O fails.
    fn on_success(then: impl FnOnce(&View, A) -> ImageTask + Send + 'static) -> Self {
        Self::new(|view, result| match result {
            Ok(result) => then(view, result),
            Err(error) => ImageTask::Done(Err(ImageError::Driver(error))),
        })
    }
}

impl<A> fmt::Debug for Resume<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Resume")
    }
}

/// An image on a node. Its methods start the tasks.
#[derive(Clone, Debug)]
pub struct NodeImage {
    /// The image's canonical name.
    pub name: String,
    pub node: String,
}

impl NodeImage {
    fn reconcile(&self, trigger: Trigger, then: Resume<Option<LocalImage>>) -> ImageTask {
        let update = ReconcileImage::new(&self.name, &self.node, trigger);
        ImageTask::Reconcile(Box::new(update), then)
    }

    /// Runs a job from [`super::ImageCopies`]. Reconciles the image, and then fetches it if the
    /// node should keep a copy or its copy is damaged.
    pub fn maintain(self, call: &ImageCall) -> ImageTask {
        let should_keep = call.fetch;
        let image = self.clone();
        let reconciled = Resume::on_success(move |view, local: Option<LocalImage>| {
            let Some(entry) = listed_image(view, &self.name) else {
                return ImageTask::Done(Ok(()));
            };
            ImageTask::Verify(Resume::new(move |view, verified| {
                let is_missing = should_keep && self.lacks(&entry, local.as_ref());
                if verified.is_err() || is_missing {
                    self.fetch(view, entry, local)
                } else {
                    ImageTask::Done(Ok(()))
                }
            }))
        });
        image.reconcile(Trigger::Watch, reconciled)
    }

    fn lacks(&self, entry: &ClusterImage, local: Option<&LocalImage>) -> bool {
        local.is_none_or(|local| {
            // A local container image that the cluster has never used is replaced only when a pod
            // needs the name.
            let is_foreign =
                local.version.architecture.is_some() && !entry.copies.contains_key(&self.node);
            local.version.checksum != entry.version.checksum && !is_foreign
        })
    }

    /// Replaces the node's image `local` with the listed one, from the first source that has it.
    pub fn fetch(self, view: &View, entry: ClusterImage, local: Option<LocalImage>) -> ImageTask {
        let version = entry.version.clone();
        let is_unfit = ready_nodes(view, &self.node)
            .iter()
            .any(|(node, runtimes)| {
                *node == self.node && runtimes.runs_containers() && !runtimes.runs(&version)
            });
        if let Some(architecture) = version.architecture.clone().filter(|_| is_unfit) {
            return ImageTask::Done(Err(ImageError::OtherArchitecture(architecture)));
        }
        let begin = Resume::on_success(move |_, is_in_backup: bool| {
            let backup = is_in_backup.then_some(ImageSource::Backup);
            let holders = entry
                .holders()
                .filter(|holder| *holder != self.node)
                .map(|holder| ImageSource::Node(holder.to_owned()));
            let sources = backup.into_iter().chain(holders).collect();
            let fetch = Fetch {
                image: self,
                local,
                sources,
                failures: Vec::new(),
            };
            fetch.try_next_source()
        });
        ImageTask::BeginFetch(Box::new(version), begin)
    }
}

/// Tries each source in turn.
struct Fetch {
    image: NodeImage,
    /// The node's image before the fetch.
    local: Option<LocalImage>,
    sources: VecDeque<ImageSource>,
    failures: Vec<(ImageSource, DriverError)>,
}

impl Fetch {
    fn try_next_source(mut self) -> ImageTask {
        let Some(source) = self.sources.pop_front() else {
            return ImageTask::Done(Err(ImageError::NoSource(self.failures)));
        };
        let tried = source.clone();
        let received = Resume::new(move |_, received| match received {
            Ok(()) => self.install(),
            Err(error) => {
                self.failures.push((tried, error));
                self.try_next_source()
            }
        });
        ImageTask::Receive(source, received)
    }

    fn install(self) -> ImageTask {
        // Check again, because the lock does not stop a Docker Engine user from building an image
        // in the meantime.
        ImageTask::Find(Resume::on_success(move |_, found| {
            if found != self.local {
                return ImageTask::Done(Err(ImageError::ChangedLocally));
            }
            let installed = Resume::on_success(|_, ()| self.list_copy());
            ImageTask::NoteFetch(Resume::on_success(|_, ()| ImageTask::Install(installed)))
        }))
    }

    fn list_copy(self) -> ImageTask {
        let name = self.image.name.clone();
        let listed = Resume::new(move |_, listed| {
            // A failure to list the copy does not fail the task. The node has the image, which is
            // all that a waiting pod needs.
            if let Err(error) = listed {
                tracing::info!(image = name, %error, "the node's copy of an image is not listed yet");
            }
            ImageTask::Done(Ok(()))
        });
        self.image.reconcile(Trigger::Watch, listed)
    }
}
