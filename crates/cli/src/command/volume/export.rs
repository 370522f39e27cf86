//! `coracle volume export`: saves the files in a copy's directory, and says what they lack.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use coracle::cli::{LocalVolume, local_volumes, save_archive};
use coracle_disk::volume::Salvage;
use coracle_volume::{DamagedFile, Mount};

use crate::args::VolumeExport;
use crate::claims;
use crate::connection::{self, DEFAULT_NAMESPACE};
use crate::kubeconfig::{self, Owner};
use crate::output::Destination;
use crate::terminal::note;

pub(super) fn run(export: &VolumeExport) -> Result<()> {
    let output = Destination::new_file(&export.output)?;
    let copy = export.copy.clone().map_or_else(|| find_copy(export), Ok)?;
    note(&format!("Reading the copy in {}.", copy.display()));
    let files = Mount::new(Salvage::open(&copy)?);
    let mut archive = output.begin_binary()?;
    let early_end = save_archive(&files, &mut archive).with_context(|| output.failure())?;
    archive.finish()?;
    let losses = files.backend().losses();
    output.report(&match losses.last_change {
        Some(time) => format!("Saved the files to {output}. Their last change was at {time}."),
        None => format!("Saved {output}, which has no files."),
    });

    let mut missing = Vec::new();
    if losses.lacks_end_of_log {
        missing.push("all later changes, because the rest of the log is unreadable".to_owned());
    }
    missing.extend(losses.damaged_files.iter().map(describe));
    missing.extend(
        early_end.map(|reason| format!("all files from this one on: {}", reason.escape_debug())),
    );
    if claims::warn("This is missing:", &missing) {
        bail!("the archive is saved, but it is incomplete");
    }
    output.report("Everything in this copy was read and verified.");
    Ok(())
}

fn describe(file: &DamagedFile) -> String {
    let ranges = file.ranges.iter();
    let ranges: Vec<String> = ranges
        .map(|range| format!("{} to {}", range.start, range.end - 1))
        .collect();
    // A pod chose the name, which may have control characters.
    format!(
        "the right contents of {:?} in bytes {}",
        file.path,
        ranges.join(", ")
    )
}

/// Returns the directory of the claim's only copy in the data directory.
fn find_copy(export: &VolumeExport) -> Result<PathBuf> {
    let name = export
        .name
        .as_ref()
        .context("name a claim, or pass --copy")?;
    let data_dir = export
        .data_dir
        .clone()
        .map_or_else(connection::default_data_dir, Ok)?;
    let of_context = || kubeconfig::namespace_for(None, &Owner::new(Some(&data_dir)));
    let namespace = export.namespace.clone().or_else(of_context);
    let namespace = namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE);
    let claim = format!("{namespace}/{name}");
    let (copies, local): (Vec<_>, Vec<_>) = local_volumes(&data_dir)
        .context("pass the member's data directory to --data-dir")?
        .into_iter()
        .partition(|volume| volume.is_replicated);
    let is_wanted = |volume: &&LocalVolume| volume.claim.as_ref() == Some(&claim);
    let mut wanted: Vec<&LocalVolume> = copies.iter().filter(is_wanted).collect();
    if !wanted.iter().all(|copy| copy.is_replaced) {
        wanted.retain(|copy| !copy.is_replaced);
    }
    match (&wanted[..], local.iter().find(is_wanted)) {
        ([only], _) => Ok(only.directory.clone()),
        ([], Some(volume)) => bail!(
            "the claim {claim} is local, so its files are in {}",
            volume.directory.display()
        ),
        ([], None) => {
            // The damage may be in the file that names the claim.
            claims::warn(
                "To export one of these copies, pass its directory to --copy:",
                &copies,
            );
            bail!("{} has no copy of the claim {claim}", data_dir.display())
        }
        _ => {
            claims::warn("The claim has these copies here:", &wanted);
            bail!("choose a copy with --copy DIR")
        }
    }
}
