//! Chooses a program's claims: one for `--volume`, and one for each other `VOLUME` of its image.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use coracle::cli::{mount_path, unmounted_volumes};
use coracle_api::Quantity;
use coracle_api::typed::{PersistentVolumeClaim, PodSpec};
use coracle_compose::image_volumes::claim_name;
use coracle_compose::{main_container, pod_of};

use super::workload::{Existing, Manager, Workload};
use crate::docker::LocalImage;
use crate::image_volumes::{check_none_is_left_out, find_directories};
use crate::terminal::note;

/// The `VOLUME`s of an image that the options do not mount.
#[derive(Clone, Debug, Default)]
pub(crate) struct ImageVolumes {
    directories: Vec<String>,
    /// Those whose files can be copied from the image.
    copied: BTreeSet<String>,
}

#[derive(Debug)]
pub(crate) struct ClaimMount {
    pub(crate) claim: String,
    pub(crate) directory: String,
    /// Whether an empty claim first gets the image's files.
    pub(crate) is_filled: bool,
}

impl Workload<'_> {
    pub(crate) async fn take_volumes_of(&mut self, image: &LocalImage) -> Result<()> {
        let secrets = self.options.secret.iter();
        let secrets = secrets.filter_map(|secret| Some(secret.split_once(':')?.1));
        let mounted = secrets.chain(self.options.volume.as_deref());
        let directories = unmounted_volumes(&image.volumes(), mounted);
        // A Job often runs a database's client, and must not open the files of its server.
        if self.is_job {
            for directory in directories {
                note(&format!(
                    "The files in {directory} go with the Job, unless --volume names it."
                ));
            }
            return Ok(());
        }
        let copied = find_directories(image.id()?, &directories).await;
        if copied.is_none() {
            note(
                "A new claim starts empty, because copying the image's files needs a shell in it.",
            );
        }
        self.image_volumes = Some(ImageVolumes {
            directories,
            copied: copied.unwrap_or_default(),
        });
        Ok(())
    }

    /// A directory keeps its claim when `--volume` begins or ceases to name it.
    pub(crate) fn claim_mounts(&self, existing: &Existing) -> Vec<ClaimMount> {
        let mut current = current_mounts(existing);
        let is_own = |claim: &str| Manager::of(existing.claim(claim)) == Some(self.manager);
        current.retain(|mount| self.keeps_mounts && is_own(&mount.claim));
        let mut mounts = Vec::new();
        if let Some(directory) = &self.options.volume {
            let path = mount_path(directory);
            let implicit = claim_name(&self.name, &path);
            let is_name_taken = current.iter().any(|mount| mount.claim == self.name);
            let other =
                (is_name_taken || existing.claims.contains_key(&implicit)).then_some(implicit);
            let claim = mounted_claim(existing, &path).or(other);
            mounts.push(ClaimMount {
                claim: claim.unwrap_or_else(|| self.name.clone()),
                directory: directory.clone(),
                is_filled: false,
            });
        }
        let unknown = ImageVolumes::default();
        let volumes = self.image_volumes.as_ref().unwrap_or(&unknown);
        for directory in &volumes.directories {
            let is_free = |claim: &String| mounts.iter().all(|mount| mount.claim != *claim);
            let earlier = mounted_claim(existing, directory).filter(is_free);
            mounts.push(ClaimMount {
                claim: earlier.unwrap_or_else(|| claim_name(&self.name, directory)),
                directory: directory.clone(),
                is_filled: volumes.copied.contains(directory),
            });
        }
        // The current mounts stay, and in their order, which the names of the volumes follow.
        let take = |old: ClaimMount| {
            let position = mounts.iter().position(|new| new.claim == old.claim);
            position.map_or(old, |position| mounts.remove(position))
        };
        let mut all: Vec<ClaimMount> = current.into_iter().map(take).collect();
        all.append(&mut mounts);
        all
    }

    /// Fails if the claims would not work as the user expects, and names those for the image.
    pub(crate) fn check_claims(&self, existing: &Existing) -> Result<()> {
        let options = self.options;
        let mounts = self.claim_mounts(existing);
        if self.image_volumes.is_none() && !self.is_job {
            check_none_is_left_out(&self.name, existing.claims_outside(&mounts))?;
        }
        ensure!(
            !mounts.is_empty() || (options.volume_size.is_none() && options.volume_class.is_none()),
            "--volume-size and --volume-class need --volume, or an image with a VOLUME"
        );
        for mount in &mounts {
            self.check_options_fit(&mount.claim, existing)?;
        }
        let is_shared_already = |mount: &ClaimMount| {
            existing.replicas() > Some(1) && mounted_claim(existing, &mount.directory).is_some()
        };
        let of_image = self.image_volumes.iter().flat_map(|it| &it.directories);
        let is_implicit = |mount: &&ClaimMount| {
            of_image.clone().any(|it| *it == mount.directory) && !is_shared_already(mount)
        };
        for ClaimMount {
            claim, directory, ..
        } in mounts.iter().filter(is_implicit)
        {
            if self.replicas(existing) > 1 {
                bail!(
                    "the image keeps its data in {directory}, and all pods would write to the same files; \
                     pass --replicas 1, or --volume {directory} if they may share them"
                );
            }
            note(&format!(
                "The claim {claim} keeps the image's volume {directory}."
            ));
        }
        Ok(())
    }

    /// Fails if an option asks for a change that an existing claim would not get.
    fn check_options_fit(&self, claim: &str, existing: &Existing) -> Result<()> {
        let spec = PersistentVolumeClaim(existing.claim(claim)).spec();
        if !spec.exists() {
            return Ok(());
        }
        let class = spec.storage_class_name().unwrap_or_default();
        if let Some(wanted) = &self.options.volume_class {
            ensure!(
                wanted == class,
                "the claim {claim} already has the class {class:?}, which cannot change; \
                 leave out --volume-class, and use `coracle volume convert` if a local claim needs copies"
            );
        }
        if let Some(wanted) = &self.options.volume_size
            && self.is_job
        {
            let size = PersistentVolumeClaim(existing.claim(claim))
                .requested_size()
                .unwrap_or_default();
            ensure!(
                wanted.parse::<Quantity>().ok() == size.parse().ok(),
                "the claim {claim} already requests {size}, and a Job does not resize it; \
                 leave out --volume-size, and change the claim itself"
            );
        }
        Ok(())
    }
}

/// Returns where the current Deployment mounts the program's claims.
pub(super) fn current_mounts(existing: &Existing) -> Vec<ClaimMount> {
    let deployment = existing.get("Deployment");
    let mounts = main_container(deployment)
        .volume_mounts()
        .filter_map(|mount| {
            let mut volumes = PodSpec(pod_of(deployment)).volumes();
            let volume = volumes.find(|volume| volume.name() == mount.name())?;
            let claim = volume.persistent_volume_claim().claim_name();
            existing.claims.contains_key(claim).then(|| ClaimMount {
                claim: claim.to_owned(),
                directory: mount.mount_path().to_owned(),
                is_filled: false,
            })
        });
    mounts.collect()
}

/// Returns the program's claim that the current Deployment mounts at a path.
fn mounted_claim(existing: &Existing, path: &str) -> Option<String> {
    let mut mounts = current_mounts(existing).into_iter();
    let mount = mounts.find(|mount| mount_path(&mount.directory) == path)?;
    Some(mount.claim)
}
