//! The work of a node on one image: it compares its store with the cluster's list, fetches a copy
//! from another node, or marks the image as removed.
//!
//! Each [`ImageTask`] asks the driver for one piece of IO, and holds the step that takes the
//! result. The driver holds a lock for the image's name until the task is done.

use std::collections::VecDeque;
use std::fmt;

use coracle_api::cluster::images::{ClusterImage, ImageCopy, ImageVersion};
use coracle_store::{Transaction, View};

use super::{ImageCall, ImageStep, LocalImage, Occasion, compare_image, listed_image, write_image};
use crate::member_controller::{Context, ready_nodes};

/// How often a node compares one image while other nodes write its entry.
const ROUNDS_MAX: u32 = 32;

/// Why a task failed.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The driver's IO failed, or the list is full.
    #[error("{0}")]
    Failed(String),
    /// Every attempt to write the entry met a newer one.
    #[error("other nodes keep changing the image's entry")]
    Contended,
    /// The node's Docker Engine cannot run a container image of this architecture.
    #[error("the imported image is for another architecture: {0}")]
    OtherArchitecture(String),
    /// A user built or tagged an image of this name during the fetch.
    #[error("the node's own image of this name has changed meanwhile")]
    ChangedLocally,
    /// No source sent a valid copy. Each item is the failure of one source.
    #[error("the image was imported or built in the cluster, but no node sent it ({})", reasons(.0))]
    NoSource(Vec<String>),
}

fn reasons(failures: &[String]) -> String {
    if failures.is_empty() {
        "no node has it any more".to_owned()
    } else {
        failures.join("; ")
    }
}

/// Where a node gets the contents of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageSource {
    /// The archive that `snapshot restore` left in the node's data directory.
    Backup,
    /// The store of the node with this name.
    Node(String),
}

impl fmt::Display for ImageSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Backup => f.write_str("the backup"),
            Self::Node(node) => write!(f, "node {node:?}"),
        }
    }
}

/// A change of an image's entry in the list.
#[derive(Debug)]
pub struct EntryWrite {
    /// What a full member proposes.
    pub transaction: Transaction,
    /// The node's own copy in the new entry. A worker may change nothing else, so it sends this.
    pub own_copy: Option<ImageCopy>,
}

/// The next IO of a task that ends with a `T`.
#[derive(Debug)]
pub enum ImageTask<T> {
    /// The task is over.
    Done(Result<T, ImageError>),
    /// Look for the image that the node would run under the name.
    Find(Resume<Option<LocalImage>, T>),
    /// Check the node's copy. Answer with a failure if it is damaged.
    Verify(Resume<(), T>),
    /// Remove the image that the last `Find` returned.
    Remove(Resume<(), T>),
    /// Wait until the member's view has every acknowledged write.
    CatchUp(Resume<(), T>),
    /// Write the entry. Answer `false` if it has changed since the view.
    Write(Box<EntryWrite>, Resume<bool, T>),
    /// Wait until the node may fetch this version, and answer whether [`ImageSource::Backup`] has
    /// it.
    BeginFetch(Box<ImageVersion>, Resume<bool, T>),
    /// Read that version from a source, and verify its checksum. The name does not point at it yet.
    Receive(ImageSource, Resume<(), T>),
    /// Point the name at the received contents, durably.
    Install(Resume<(), T>),
}

/// The step that takes the answer `A` to a piece of IO.
pub struct Resume<A, T>(Then<Result<A, String>, T>);

type Then<A, T> = Box<dyn FnOnce(Context<'_>, A) -> ImageTask<T> + Send>;

impl<A, T> Resume<A, T> {
    /// Continues the task with the answer, or with the reason why the IO failed.
    pub fn with(self, context: Context<'_>, answer: Result<A, String>) -> ImageTask<T> {
        (self.0)(context, answer)
    }

    fn new(
        then: impl FnOnce(Context<'_>, Result<A, String>) -> ImageTask<T> + Send + 'static,
    ) -> Self {
        Self(Box::new(then))
    }

    /// A step that a failure of the IO skips, by ending the task.
    fn on_success(then: impl FnOnce(Context<'_>, A) -> ImageTask<T> + Send + 'static) -> Self {
        Self::new(|context, answer| match answer {
            Ok(answer) => then(context, answer),
            Err(why) => ImageTask::Done(Err(ImageError::Failed(why))),
        })
    }
}

impl<A, T> fmt::Debug for Resume<A, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Resume")
    }
}

/// An image on a node. Its methods start the tasks.
#[derive(Clone, Debug)]
pub struct NodeImage {
    /// The image's canonical name.
    pub name: String,
    /// The node's name.
    pub node: String,
}

impl NodeImage {
    /// Brings the list and the node's store in line, and ends with the node's image.
    pub fn compare(self, occasion: Occasion) -> ImageTask<Option<LocalImage>> {
        Comparison::start(self, occasion, |_, local| ImageTask::Done(local))
    }

    /// Does what [`super::ImageCopies`] has asked for: compares, and then fetches the image if the
    /// node should keep a copy or its copy is damaged.
    pub fn maintain(self, call: &ImageCall) -> ImageTask<()> {
        let should_keep = call.fetch;
        Comparison::start(self.clone(), Occasion::Watch, move |context, local| {
            let (local, entry) = match (local, listed_image(context.view, &self.name)) {
                (Ok(local), Some(entry)) => (local, entry),
                (local, _) => return ImageTask::Done(local.map(drop)),
            };
            ImageTask::Verify(Resume::new(move |context, verified| {
                let is_missing = should_keep && self.lacks(&entry, local.as_ref());
                if verified.is_err() || is_missing {
                    self.fetch(context.view, entry, local)
                } else {
                    ImageTask::Done(Ok(()))
                }
            }))
        })
    }

    fn lacks(&self, entry: &ClusterImage, local: Option<&LocalImage>) -> bool {
        local.is_none_or(|local| {
            // Only a pod's need takes a name away from an image that the cluster has never used.
            let is_foreign =
                local.version.architecture.is_some() && !entry.copies.contains_key(&self.node);
            local.version.checksum != entry.version.checksum && !is_foreign
        })
    }

    /// Replaces the node's image `local` with the listed one, from the first source that has it.
    pub fn fetch(
        self,
        view: &View,
        entry: ClusterImage,
        local: Option<LocalImage>,
    ) -> ImageTask<()> {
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

    /// Marks the image as removed, so that each node removes its copy. Ends with whether the image
    /// was listed.
    pub fn mark_removed(self) -> ImageTask<bool> {
        self.mark_removed_within(ROUNDS_MAX)
    }

    fn mark_removed_within(self, rounds: u32) -> ImageTask<bool> {
        if rounds == 0 {
            return ImageTask::Done(Err(ImageError::Contended));
        }
        ImageTask::CatchUp(Resume::on_success(move |context, ()| {
            let Some(entry) = listed_image(context.view, &self.name) else {
                return ImageTask::Done(Ok(false));
            };
            let removed = ClusterImage {
                is_removed: true,
                since: context.now.wall,
                ..entry
            };
            let write = match self.write(context.view, Some(&removed)) {
                Ok(write) => write,
                Err(error) => return ImageTask::Done(Err(error)),
            };
            let written = Resume::on_success(move |_, is_written| {
                if is_written {
                    ImageTask::Done(Ok(true))
                } else {
                    self.mark_removed_within(rounds - 1)
                }
            });
            ImageTask::Write(write, written)
        }))
    }

    fn write(
        &self,
        view: &View,
        entry: Option<&ClusterImage>,
    ) -> Result<Box<EntryWrite>, ImageError> {
        Ok(Box::new(EntryWrite {
            transaction: write_image(view, &self.name, entry).map_err(ImageError::Failed)?,
            own_copy: entry.and_then(|entry| entry.copies.get(&self.node).cloned()),
        }))
    }
}

/// Carries out [`compare_image`] until it finds no difference.
struct Comparison<T> {
    image: NodeImage,
    occasion: Occasion,
    /// The finished rounds. Each of them ended with a read barrier.
    rounds: u32,
    then: Then<Compared, T>,
}

type Compared = Result<Option<LocalImage>, ImageError>;

impl<T: 'static> Comparison<T> {
    fn start(
        image: NodeImage,
        occasion: Occasion,
        then: impl FnOnce(Context<'_>, Compared) -> ImageTask<T> + Send + 'static,
    ) -> ImageTask<T> {
        let comparison = Self {
            image,
            occasion,
            rounds: 0,
            then: Box::new(then),
        };
        ImageTask::Find(comparison.resume(Self::decide))
    }

    fn decide(self, context: Context<'_>, local: Option<LocalImage>) -> ImageTask<T> {
        let NodeImage { name, node } = &self.image;
        match compare_image(context, (name, node), local.as_ref(), self.occasion) {
            ImageStep::Nothing => (self.then)(context, Ok(local)),
            // A member that has just started sees an old list.
            _ if self.rounds == 0 => self.end_round(),
            ImageStep::Remove => ImageTask::Remove(self.resume(|this, _, ()| this.end_round())),
            ImageStep::Write(entry) => match self.image.write(context.view, entry.as_deref()) {
                Ok(write) => ImageTask::Write(write, self.resume(Self::written)),
                Err(error) => (self.then)(context, Err(error)),
            },
        }
    }

    fn written(mut self, _: Context<'_>, is_written: bool) -> ImageTask<T> {
        // The list has the import or the fetch now. Repeating it would undo a later change.
        if is_written {
            self.occasion = Occasion::Watch;
        }
        self.end_round()
    }

    fn end_round(self) -> ImageTask<T> {
        ImageTask::CatchUp(self.resume(|mut this, context, ()| {
            this.rounds += 1;
            if this.rounds == ROUNDS_MAX {
                return (this.then)(context, Err(ImageError::Contended));
            }
            ImageTask::Find(this.resume(Self::decide))
        }))
    }

    /// A step that a failure of the IO skips, by ending the comparison.
    fn resume<A: 'static>(self, step: fn(Self, Context<'_>, A) -> ImageTask<T>) -> Resume<A, T> {
        Resume::new(move |context, answer| match answer {
            Ok(answer) => step(self, context, answer),
            Err(why) => (self.then)(context, Err(ImageError::Failed(why))),
        })
    }
}

/// Tries one source after the other.
struct Fetch {
    image: NodeImage,
    /// The node's image before the fetch.
    local: Option<LocalImage>,
    sources: VecDeque<ImageSource>,
    failures: Vec<String>,
}

impl Fetch {
    fn try_next_source(mut self) -> ImageTask<()> {
        let Some(source) = self.sources.pop_front() else {
            return ImageTask::Done(Err(ImageError::NoSource(self.failures)));
        };
        let asked = source.clone();
        let received = Resume::new(move |_, received| match received {
            Ok(()) => self.install(),
            Err(why) => {
                self.failures.push(format!("{asked}: {why}"));
                self.try_next_source()
            }
        });
        ImageTask::Receive(source, received)
    }

    fn install(self) -> ImageTask<()> {
        // The lock for the name does not keep a user of Docker Engine from building an image.
        ImageTask::Find(Resume::on_success(move |_, found| {
            if found != self.local {
                return ImageTask::Done(Err(ImageError::ChangedLocally));
            }
            ImageTask::Install(Resume::on_success(|_, ()| self.list_copy()))
        }))
    }

    fn list_copy(self) -> ImageTask<()> {
        let name = self.image.name.clone();
        Comparison::start(self.image, Occasion::Fetch, move |_, listed| {
            // The node has the image, which is all that a waiting pod needs.
            if let Err(why) = listed {
                tracing::info!(image = name, %why, "the node's copy of an image is not listed yet");
            }
            ImageTask::Done(Ok(()))
        })
    }
}
