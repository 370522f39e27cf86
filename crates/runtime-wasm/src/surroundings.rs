//! The surroundings of a container's program: arguments, environment, working directory and folders.
//!
//! A component gets them on first use. An instance for one request seldom needs them, and each folder takes two system calls.
//! A module has them from its beginning.

use wasmtime::component::{Linker, Resource, ResourceTable};
use wasmtime_wasi::filesystem::{Descriptor, Dir, OpenMode};
use wasmtime_wasi::{FsPerms, WasiCtxBuilder, WasiView as _};

use crate::exit;
use crate::guest::Guest;
use crate::slices;
use crate::volume::Folder;

/// A folder that a guest sees.
#[derive(Clone, Debug)]
pub(crate) struct Preopen {
    pub(crate) folder: Folder,
    /// Where the guest sees it.
    pub(crate) guest: String,
    /// Whether writes fail.
    pub(crate) read_only: bool,
}

impl Preopen {
    fn perms(&self) -> FsPerms {
        if self.read_only { FsPerms::ReadOnly } else { FsPerms::ReadWrite }
    }
}

/// The surroundings of every instance of a container.
#[derive(Clone, Debug)]
pub(crate) struct Surroundings {
    pub(crate) args: Vec<String>,
    pub(crate) env: Vec<(String, String)>,
    pub(crate) working_dir: String,
    /// The working directory comes first.
    pub(crate) preopens: Vec<Preopen>,
}

impl Surroundings {
    /// Gives a module all of it.
    pub(crate) fn furnish(&self, builder: &mut WasiCtxBuilder) -> wasmtime::Result<()> {
        builder.args(&self.args).envs(&self.env);
        for preopen in &self.preopens {
            builder.preopened_dir(&preopen.folder.host, &preopen.guest, preopen.perms())?;
        }
        Ok(())
    }

    /// Opens the folders for a component.
    fn open(&self, table: &mut ResourceTable) -> wasmtime::Result<Vec<(Resource<Descriptor>, String)>> {
        let open = |preopen: &Preopen| {
            let dir = preopen.folder.open().map_err(|error| {
                wasmtime::Error::new(error).context(format!("cannot open the volume at {}", preopen.guest))
            })?;
            let mode = if preopen.read_only { OpenMode::READ } else { OpenMode::READ | OpenMode::WRITE };
            let dir = Dir::new(dir.into_std_file(), preopen.perms(), mode, true);
            Ok((table.push(Descriptor::Dir(dir))?, preopen.guest.clone()))
        };
        self.preopens.iter().map(open).collect()
    }
}

/// Has components of WASI 0.2 ask here.
pub(crate) fn add_wasi2_to_linker(linker: &mut Linker<Guest>) -> wasmtime::Result<()> {
    add_to_linker(linker, "0.2.12", "initial-cwd")
}

/// The same for 0.3.
pub(crate) fn add_wasi3_to_linker(linker: &mut Linker<Guest>) -> wasmtime::Result<()> {
    add_to_linker(linker, "0.3.0", "get-initial-cwd")
}

/// Links our functions. They replace wasmtime's functions of the same version, where the linker has those.
fn add_to_linker(linker: &mut Linker<Guest>, version: &str, working_dir: &str) -> wasmtime::Result<()> {
    linker.allow_shadowing(true);
    let mut environment = linker.instance(&format!("wasi:cli/environment@{version}"))?;
    environment.func_wrap("get-environment", |guest, (): ()| Ok((guest.data().surroundings.env.clone(),)))?;
    environment.func_wrap("get-arguments", |guest, (): ()| Ok((guest.data().surroundings.args.clone(),)))?;
    environment.func_wrap(working_dir, |guest, (): ()| Ok((Some(guest.data().surroundings.working_dir.clone()),)))?;
    linker
        .instance(&format!("wasi:cli/exit@{version}"))?
        .func_wrap("exit", |_, (status,)| exit::without_code(status))?;
    let mut preopens = linker.instance(&format!("wasi:filesystem/preopens@{version}"))?;
    preopens.func_wrap_async("get-directories", |mut guest, (): ()| {
        Box::new(async move {
            slices::has_files().await;
            let guest = guest.data_mut();
            Ok((guest.surroundings.open(guest.wasi.ctx().table)?,))
        })
    })?;
    linker.allow_shadowing(false);
    Ok(())
}
