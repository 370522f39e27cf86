//! `coracle profile` and `coracle core-dump`: save what a node has recorded of a WebAssembly guest.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::Args;
use coracle_disk::NewFile;
use coracle_routes::table::{ReadCoreDump, RecordProfile};
use coracle_routes::types::{ContainerParameters, ProfileParameters};
use coracle_routes::{NoBody, Operation};

use super::logs::pod_of;
use crate::args::{ClusterSelector, NamespaceOption};
use crate::connection::{self, Connection};
use crate::terminal::{note, print_line};

/// A container, and the file to save to.
#[derive(Debug, Args)]
pub(crate) struct Diagnosed {
    /// NAME or KIND/NAME of a pod, or of a workload or Service to use one of its pods
    pub(crate) object: String,
    /// The file to write or replace. Defaults to a name that begins with the pod's
    file: Option<PathBuf>,
    /// The container, if the pod has several
    #[arg(short, long)]
    container: Option<String>,
    #[command(flatten)]
    pub(crate) namespace: NamespaceOption,
    #[command(flatten)]
    pub(crate) selector: ClusterSelector,
}

#[derive(Debug, Args)]
pub(crate) struct Profile {
    #[command(flatten)]
    pub(crate) target: Diagnosed,
    /// How long to record, up to 60 seconds
    #[arg(short, long, value_name = "N", default_value_t = 10)]
    seconds: u64,
}

pub(crate) async fn profile(profile: Profile) -> Result<()> {
    let target = profile.target;
    let connection = connection::connect(&target.selector).await?;
    let namespace = target.namespace.on(&connection);
    let pod = pod_of(&connection, namespace, &target.object).await?;
    let file = target
        .file
        .unwrap_or_else(|| format!("{pod}.profile.json").into());
    note(&format!("Profiling pod {pod} for {} s.", profile.seconds));
    let parameters = ProfileParameters {
        namespace: namespace.into(),
        name: pod,
        container: target.container,
        seconds: Some(profile.seconds),
    };
    save(&connection, RecordProfile, &parameters, &file).await?;
    print_line(&format!(
        "Wrote {}. Load it at https://profiler.firefox.com.",
        file.display()
    ));
    Ok(())
}

pub(crate) async fn core_dump(target: Diagnosed) -> Result<()> {
    let connection = connection::connect(&target.selector).await?;
    let namespace = target.namespace.on(&connection);
    let pod = pod_of(&connection, namespace, &target.object).await?;
    let file = target
        .file
        .unwrap_or_else(|| format!("{pod}.coredump").into());
    let parameters = ContainerParameters {
        namespace: namespace.into(),
        name: pod,
        container: target.container,
    };
    let saved = save(&connection, ReadCoreDump, &parameters, &file).await;
    saved.with_context(|| format!("cannot save a core dump of pod {}", parameters.name))?;
    print_line(&format!(
        "Wrote {}. It holds the guest's memory, including any Secrets that the guest has read.",
        file.display()
    ));
    Ok(())
}

/// Downloads into a file that only this user may read. A failure leaves an earlier file as it is.
async fn save<O: Operation<Request = NoBody>>(
    connection: &Connection,
    operation: O,
    parameters: &O::Parameters,
    file: &Path,
) -> Result<()> {
    let what = || format!("cannot write {}", file.display());
    let mut new = NewFile::begin(file).with_context(what)?;
    connection
        .download(operation, parameters, &(), |chunk| {
            new.file().write_all(chunk).with_context(what)
        })
        .await?;
    new.finish().with_context(what)
}
