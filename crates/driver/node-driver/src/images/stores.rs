//! Implements the image replication interface for the stores of both runtimes.

use std::fs::File;
use std::io::{self, Read as _};
use std::sync::Arc;

use coracle_api::cluster::images::ImageVersion;
use coracle_base::Timestamp;
use coracle_engine::member_controller::LocalImage;
use coracle_os::task::spawn_blocking;
use coracle_peers::transfer::{Chunks, TransferError};
use coracle_runtime_wasm::WasmRuntime;
use futures_util::{FutureExt as _, StreamExt as _, stream};

use crate::image_copies::ReplicationError;
use crate::image_copies::store::{Store, Work};

/// How much of an image is read at once for another member or a backup.
const PART_BYTES: u64 = 256 << 10;

/// Streams a file, without holding a thread while the reader pauses.
fn parts_of(file: File) -> Chunks {
    let next = |file: File| {
        let mut part = Vec::with_capacity(PART_BYTES as usize);
        (&file).take(PART_BYTES).read_to_end(&mut part)?;
        io::Result::Ok((!part.is_empty()).then(|| (part.into(), file)))
    };
    stream::try_unfold(file, move |file| async move {
        spawn_blocking(move || next(file)).await?
    })
    .boxed()
}

/// The store of WebAssembly images.
#[derive(Debug)]
pub(super) struct Wasm(pub(super) Arc<WasmRuntime>);

impl Wasm {
    /// Runs work that may block on the disk on a blocking thread.
    async fn with<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce(&WasmRuntime, &str) -> Result<T, coracle_images::Error> + Send + 'static,
    ) -> Result<T, ReplicationError> {
        let runtime = Arc::clone(&self.0);
        let name = name.to_owned();
        let done = spawn_blocking(move || work(&runtime, &name)).await?;
        done.map_err(ReplicationError::Store)
    }
}

impl Store for Wasm {
    fn stores_containers(&self) -> bool {
        false
    }

    fn imported(&self) -> Vec<String> {
        self.0.images().import_times().into_keys().collect()
    }

    fn find<'a>(&'a self, name: &'a str) -> Work<'a, Option<LocalImage>> {
        let local = |image: coracle_images::Image| {
            // A built-in or pulled image never counts as a copy of an imported one, even if the
            // program is the same.
            let is_pulled = image.manifest.is_some() || image.created == Timestamp::EPOCH;
            let checksum = if is_pulled {
                String::new()
            } else {
                image.checksum().to_owned()
            };
            let digest = image.shown_digest().to_owned();
            let size = image.stored_size();
            let coracle_images::Image { name, created, .. } = image;
            LocalImage {
                version: ImageVersion {
                    name,
                    digest,
                    checksum,
                    size,
                    created,
                    architecture: None,
                },
                is_pulled,
            }
        };
        self.with(name, move |runtime, name| {
            Ok(runtime.images().find(name).map(local))
        })
        .boxed()
    }

    fn verify<'a>(&'a self, name: &'a str) -> Work<'a, ()> {
        self.with(name, |runtime, name| {
            runtime
                .images()
                .find(name)
                .map_or(Ok(()), |image| runtime.images().verify(&image))
        })
        .boxed()
    }

    fn export<'a>(&'a self, name: &'a str, _: &'a ImageVersion) -> Work<'a, Chunks> {
        Box::pin(async move {
            let open = |runtime: &WasmRuntime, name: &str| {
                let images = runtime.images();
                let Some(image) = images.find(name) else {
                    return Ok(None);
                };
                Ok(Some(match images.export_file(&image)? {
                    Some(file) => parts_of(file),
                    None => stream::iter([Ok(images.export(&image)?)]).boxed(),
                }))
            };
            self.with(name, open)
                .await?
                .ok_or(ReplicationError::Removed)
        })
    }

    fn receive<'a>(
        &'a self,
        version: &'a ImageVersion,
        mut contents: Chunks,
    ) -> Work<'a, Work<'a, ()>> {
        Box::pin(async move {
            let mut incoming = self.0.receive(&version.name, Some(version.size));
            while let Some(chunk) = contents.next().await {
                let chunk = chunk.map_err(TransferError::Io)?;
                incoming
                    .push(&chunk)
                    .await
                    .map_err(ReplicationError::Store)?;
            }
            let file = incoming.finish().await.map_err(ReplicationError::Store)?;
            // Hash on a blocking thread, because an image may be large. The name is unused.
            let (found, file) = self
                .with("", |_, _| Ok((file.source().digest()?, file)))
                .await?;
            if version.checksum != found {
                return Err(ReplicationError::DigestMismatch {
                    expected: version.checksum.clone(),
                });
            }
            Ok(self
                .with(&version.name, move |runtime, name| {
                    runtime.import_from(name, file.source()).map(drop)
                })
                .boxed())
        })
    }

    fn prepare<'a>(&'a self, name: &'a str) -> Work<'a, ()> {
        let compile = |runtime: &WasmRuntime, name: &str| {
            runtime.compile_ahead(name);
            Ok(())
        };
        self.with(name, compile).boxed()
    }

    fn remove<'a>(&'a self, name: &'a str) -> Work<'a, ()> {
        self.with(name, |runtime, name| runtime.remove(name).map(drop))
            .boxed()
    }
}

#[cfg(feature = "docker")]
impl Store for coracle_runtime_docker::DockerRuntime {
    fn stores_containers(&self) -> bool {
        true
    }

    fn imported(&self) -> Vec<String> {
        Vec::new()
    }

    fn find<'a>(&'a self, name: &'a str) -> Work<'a, Option<LocalImage>> {
        Box::pin(async move {
            let found = self.engine_images()?.find(name).await?;
            Ok(found.map(|(version, is_local)| LocalImage {
                version,
                is_pulled: !is_local,
            }))
        })
    }

    fn pin(&self, digests: std::collections::BTreeSet<String>) -> Work<'_, ()> {
        Box::pin(async move { Ok(self.pin_images(digests).await?) })
    }

    fn directory(&self) -> Option<std::path::PathBuf> {
        self.root()
    }

    /// Docker Engine does not expose its unpacked layers, and has no API to verify them.
    fn verify<'a>(&'a self, _: &'a str) -> Work<'a, ()> {
        std::future::ready(Ok(())).boxed()
    }

    fn export<'a>(&'a self, _: &'a str, found: &'a ImageVersion) -> Work<'a, Chunks> {
        Box::pin(async move { Ok(self.engine_images()?.save(&found.digest)) })
    }

    fn receive<'a>(
        &'a self,
        version: &'a ImageVersion,
        contents: Chunks,
    ) -> Work<'a, Work<'a, ()>> {
        Box::pin(async move {
            let engine = self.engine_images()?;
            let mut left = super::ARCHIVE_BYTES_MAX;
            let bounded = contents.map(move |chunk| {
                let chunk = chunk?;
                left = left
                    .checked_sub(chunk.len() as u64)
                    .ok_or(io::ErrorKind::FileTooLarge)?;
                Ok(chunk)
            });
            let id = engine.load(&version.checksum, bounded.boxed()).await?;
            Ok(async move {
                engine
                    .name(&id, &version.name)
                    .await
                    .map_err(ReplicationError::Docker)
            }
            .boxed())
        })
    }

    fn remove<'a>(&'a self, name: &'a str) -> Work<'a, ()> {
        Box::pin(async move {
            self.engine_images()?
                .remove(name)
                .await
                .map_err(ReplicationError::Docker)
        })
    }
}
