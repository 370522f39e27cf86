//! The IO of [`ImageCopies`], [`PluginImages`] and each [`ImageTask`], for stores of WebAssembly
//! images.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use coracle_api::Status;
use coracle_api::cluster::images::ClusterImage;
use coracle_engine::member_controller::{
    DriverError, ImageCall, ImageCopies, ImageError, ImageSource, ImageTask, ImportTimes, Imports,
    Input, LocalImage, NodeImage, PluginImages, ReconcileImage, RemoveImage, RemoveUnusedImages,
    Resume, StoreCall, StoreResult, Trigger,
};

use super::IoError;
use super::transfer::Upload;
use crate::data_directory::{StoredImage, checksum};
use crate::world::World;
use crate::world::controller::Simulated;
use crate::world::task::{Callback, Process};
use crate::{Class, Mutation};

/// How many records an image has.
const RECORDS: usize = 10;

/// The names that tasks have locked.
#[derive(Debug, Default)]
pub(super) struct Locks {
    /// The tasks that wait for each lock, by member and image name. An entry exists while the lock
    /// is held.
    waiting: BTreeMap<(usize, String), VecDeque<Callback<()>>>,
}

impl Locks {
    pub(super) fn release_all(&mut self, member: usize) {
        self.waiting.retain(|(owner, _), _| *owner != member);
    }
}

/// The driver's state for one [`ImageTask`].
struct Driver {
    process: Process,
    name: String,
    /// The checksum of the version that the task fetches, and the contents that it has received.
    checksum: String,
    received: Vec<u64>,
    then: Callback<Result<(), ImageError>>,
}

impl Simulated for ImageCopies {
    fn call(
        world: &mut World,
        process: Process,
        call: ImageCall,
        reply: Callback<Self::CallResult>,
    ) {
        let name = call.name.clone();
        world.lock_image(process, name, move |world, image| {
            let name = image.name.clone();
            let task = image.maintain(&call);
            world.run_image_task(process, name.clone(), task, move |world, result| {
                world.unlock_image(process, name);
                reply.run(world, result.map_err(DriverError::new));
            });
        });
    }
}

impl Simulated for PluginImages {
    fn call(
        world: &mut World,
        process: Process,
        mut expired: Imports,
        reply: Callback<ImportTimes>,
    ) {
        let stored = world.import_times(process.member);
        if expired.is_empty() {
            return reply.run(world, stored);
        }
        let removal = RemoveUnusedImages::next_batch(&mut expired, &stored);
        // Every image gets listed here, so `ImageCopies` removes all copies. The production driver
        // only removes those of its own process sooner.
        world.update(process, removal, move |world, _| {
            Self::call(world, process, expired, reply);
        });
    }
}

// User commands.
impl World {
    /// Imports new contents under a canonical name, as `coracle image import` does.
    pub(crate) fn import_image(&mut self, m: usize, name: String) {
        let process = self.process(m);
        self.lock_image(process, name, move |world, image| {
            let name = image.name.clone();
            let label = format!("imports {name}");
            let store = move |world: &mut Self| {
                let contents = (0..RECORDS).map(|_| world.storage.next_number()).collect();
                let node = world.members[m].name();
                world.storage.image_holders.released(&node, &name);
                world.store_image(m, &name, contents);
                Ok(())
            };
            world.disk_io(process, label, store, move |world, stored| match stored {
                Ok(()) => world.list_import(process, image),
                Err(_) => world.unlock_image(process, image.name),
            });
        });
    }

    fn list_import(&mut self, process: Process, image: NodeImage) {
        let name = image.name.clone();
        let update = ReconcileImage::new(&name, &image.node, Trigger::Import);
        self.reconcile_image(process, name.clone(), update, move |world, listed| {
            world.totals.add(Class::Imports, u64::from(listed.is_ok()));
            let key = ClusterImage::key(&name);
            world.unlock_image(process, name);
            world.step_controller::<ImageCopies>(process, Input::Wanted(key));
        });
    }

    /// Removes an image from the cluster, as `coracle image remove` does.
    pub(crate) fn remove_image(&mut self, m: usize, name: String) {
        let process = self.process(m);
        self.storage.image_versions.removal_requested(&name);
        self.lock_image(process, name, move |world, image| {
            let name = image.name.clone();
            let removal = RemoveImage {
                name: image.name,
                precondition: None,
            };
            world.update(process, removal, move |world, was_listed| {
                if let Ok(was_listed) = was_listed {
                    world
                        .totals
                        .add(Class::ImageRemovals, u64::from(was_listed));
                    let node = world.members[m].name();
                    world.storage.image_holders.released(&node, &name);
                    world.directory_of(m).images.remove(&name);
                }
                world.unlock_image(process, name);
            });
        });
    }
}

impl World {
    pub(super) fn start_image_controller(&mut self, process: Process) {
        let node = self.members[process.member].name();
        self.start_controller(process, ImageCopies::new(node));
        self.start_controller(process, PluginImages::default());
        self.step_controller::<PluginImages>(process, Input::Wanted(PluginImages::key()));
        // The list may lack an import that a crash interrupted.
        let stored = self.directory_of(process.member).images.keys();
        let keys: Vec<_> = stored.map(|name| ClusterImage::key(name)).collect();
        for key in keys {
            self.step_controller::<ImageCopies>(process, Input::Wanted(key));
        }
    }

    fn lock_image(
        &mut self,
        process: Process,
        name: String,
        then: impl FnOnce(&mut Self, NodeImage) + Send + 'static,
    ) {
        let image = NodeImage {
            name: name.clone(),
            node: self.members[process.member].name(),
        };
        let label = format!("locks {name}");
        let locked = Callback::new(move |world, ()| {
            world.after(process, Duration::ZERO, label, |world| then(world, image));
        });
        let locks = &mut self.storage.image_locks.waiting;
        match locks.entry((process.member, name)) {
            Entry::Occupied(mut waiting) => waiting.get_mut().push_back(locked),
            Entry::Vacant(free) => {
                free.insert(VecDeque::new());
                locked.run(self, ());
            }
        }
    }

    fn unlock_image(&mut self, process: Process, name: String) {
        let locks = &mut self.storage.image_locks.waiting;
        let key = (process.member, name);
        match locks.get_mut(&key).and_then(VecDeque::pop_front) {
            Some(next) => next.run(self, ()),
            None => drop(locks.remove(&key)),
        }
    }

    fn run_image_task(
        &mut self,
        process: Process,
        name: String,
        task: ImageTask,
        then: impl FnOnce(&mut Self, Result<(), ImageError>) + Send + 'static,
    ) {
        let driver = Driver {
            process,
            name,
            checksum: String::new(),
            received: Vec::new(),
            then: Callback::new(then),
        };
        driver.run(self, task);
    }

    fn reconcile_image(
        &mut self,
        process: Process,
        name: String,
        update: ReconcileImage,
        then: impl FnOnce(&mut Self, Result<Option<LocalImage>, Status>) + Send + 'static,
    ) {
        let m = process.member;
        let io = move |world: &mut Self, call: StoreCall, reply: Callback<_>| {
            let label = format!("does {call:?} for {name}");
            let name = name.clone();
            let operation = move |world: &mut Self| match call {
                StoreCall::Find => Ok(StoreResult::Found {
                    local: world.find_image(m, &name),
                    fetched: world.directory_of(m).fetch_notes.get(&name).cloned(),
                }),
                StoreCall::ForgetFetch => {
                    world.directory_of(m).fetch_notes.remove(&name);
                    Ok(StoreResult::Forgotten)
                }
                StoreCall::Remove(_) => {
                    world.directory_of(m).images.remove(&name);
                    world.check_storage();
                    Ok(StoreResult::Removed)
                }
                StoreCall::Report(_) => panic!("only full members have image stores here"),
            };
            world.disk_io(process, label, operation, |world, result| {
                reply.run(world, result.map_err(Status::internal));
            });
        };
        self.update_with_io(process, update, io, then);
    }

    fn find_image(&mut self, m: usize, name: &str) -> Option<LocalImage> {
        let stored = self.directory_of(m).images.get(name)?;
        Some(LocalImage {
            version: stored.version.clone(),
            is_pulled: false,
        })
    }

    fn import_times(&mut self, m: usize) -> ImportTimes {
        let images = self.directory_of(m).images.iter();
        images
            .map(|(name, image)| (name.clone(), image.version.created))
            .collect()
    }

    fn store_image(&mut self, m: usize, name: &str, contents: Vec<u64>) {
        let image = StoredImage {
            is_synced: !self.has_mutation(Mutation::ImageNotSynced),
            ..StoredImage::new(name, contents, self.time_of(m).wall)
        };
        let node = self.members[m].name();
        self.storage.image_holders.stored(&node, &image.version);
        self.directory_of(m).images.insert(name.to_owned(), image);
        self.check_storage();
    }

    fn serve_image(&mut self, upload: Upload, name: &str, checksum: &str) {
        let stored = self.directory_of(upload.sender.member).images.get(name);
        match stored.filter(|image| image.version.checksum == checksum) {
            Some(image) => {
                let contents = image.contents.clone();
                self.send_records(upload, contents, move |world| {
                    world.end_upload(upload, Ok(()));
                });
            }
            None => self.end_upload(upload, Err(IoError::NotFound)),
        }
    }
}

impl Driver {
    fn run(mut self, world: &mut World, task: ImageTask) {
        let process = self.process;
        let m = process.member;
        match task {
            ImageTask::Done(result) => self.then.run(world, result),
            ImageTask::Find(resume) => self.disk_io(world, "finds", resume, move |world, name| {
                Ok(world.find_image(m, name))
            }),
            ImageTask::Verify(resume) => {
                self.disk_io(world, "verifies", resume, move |world, name| {
                    match world.directory_of(m).images.get(name) {
                        Some(image) if image.is_damaged() => Err(IoError::Digest),
                        _ => Ok(()),
                    }
                });
            }
            ImageTask::Reconcile(update, resume) => {
                world.reconcile_image(process, self.name.clone(), *update, |world, local| {
                    self.resume(
                        world,
                        resume,
                        local.map_err(|status| DriverError::new(status.message)),
                    );
                });
            }
            ImageTask::BeginFetch(version, resume) => {
                self.checksum = version.checksum;
                // A simulated backup has no files.
                self.resume(world, resume, Ok(false));
            }
            ImageTask::Receive(ImageSource::Backup, _) => panic!("no backup has the image"),
            ImageTask::Receive(ImageSource::Node(node), resume) => {
                self.receive(world, &node, resume);
            }
            ImageTask::NoteFetch(resume) => {
                let fetched = self.checksum.clone();
                self.disk_io(world, "notes the fetch of", resume, move |world, name| {
                    let notes = &mut world.directory_of(m).fetch_notes;
                    notes.insert(name.to_owned(), fetched);
                    Ok(())
                });
            }
            ImageTask::Install(resume) if world.has_mutation(Mutation::FetchedImageDropped) => {
                self.resume(world, resume, Ok(()));
            }
            ImageTask::Install(resume) => {
                let contents = std::mem::take(&mut self.received);
                self.disk_io(world, "installs", resume, move |world, name| {
                    world.totals.add(Class::ImageCopies, 1);
                    world.store_image(m, name, contents);
                    Ok(())
                });
            }
        }
    }

    fn receive(mut self, world: &mut World, node: &str, resume: Resume<()>) {
        let name = self.name.clone();
        let expected = self.checksum.clone();
        let serve = move |world: &mut World, upload| world.serve_image(upload, &name, &expected);
        world.download(self.process, node, serve, |world, download| {
            let is_valid = checksum(&download.records) == self.checksum;
            let verified = download
                .result
                .and(is_valid.then_some(()).ok_or(IoError::Digest));
            self.received = download.records;
            self.resume(world, resume, verified.map_err(DriverError::new));
        });
    }

    fn disk_io<A: Send + 'static>(
        self,
        world: &mut World,
        verb: &str,
        resume: Resume<A>,
        operation: impl FnOnce(&mut World, &str) -> Result<A, IoError> + Send + 'static,
    ) {
        let name = self.name.clone();
        let label = format!("{verb} {name}");
        let operation = move |world: &mut World| operation(world, &name);
        world.disk_io(self.process, label, operation, |world, result| {
            self.resume(world, resume, result.map_err(DriverError::new));
        });
    }

    fn resume<A>(self, world: &mut World, resume: Resume<A>, result: Result<A, DriverError>) {
        let view = world.members[self.process.member].serving_view();
        let task = resume.with(view.expect("the member has caught up"), result);
        self.run(world, task);
    }
}
