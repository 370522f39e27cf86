//! The calls of `wasi:filesystem` that take a path, for components of WASI 0.2 and 0.3.
//!
//! Each call resolves its paths in the container's [`Mounts`] and then runs wasmtime's own function on the result. An open file
//! counts towards the pod's budget of descriptors. A guest beyond that budget traps, because these interfaces have no error for it.

pub(crate) mod wasi1;

use std::io;
use std::path::Path;
use std::sync::Arc;

use wasmtime::component::{FutureReader, Linker, Resource, ResourceTable, StreamReader};
use wasmtime_wasi::filesystem::{Descriptor, Dir, OpenMode, WasiFilesystem, WasiFilesystemView as _};
use wasmtime_wasi::{FsPerms, WasiView as _, p2, p3};

use crate::guest::Guest;
use crate::open_files::Permit;
use crate::volume::{Access, Mounts};

type Handle = Resource<Descriptor>;

/// Lists the calls for a macro that links one: the name, wasmtime's function, its paths, its flags, and whether it opens a file.
macro_rules! path_calls {
    ($link:ident) => {
        $link!("create-directory-at" create_directory_at(dir: Handle, path: String) [dir, path, Access::NoFollow]);
        $link!("readlink-at" readlink_at(dir: Handle, path: String) [dir, path, Access::NoFollow]);
        $link!("symlink-at" symlink_at(dir: Handle, target: String, path: String) [dir, path, Access::NoFollow]);
        $link!("remove-directory-at" remove_directory_at(dir: Handle, path: String) [dir, path, Access::Move]);
        $link!("unlink-file-at" unlink_file_at(dir: Handle, path: String) [dir, path, Access::Move]);
        $link!("rename-at" rename_at(dir: Handle, path: String, new_dir: Handle, new_path: String)
            [dir, path, Access::Move] [new_dir, new_path, Access::Move]);
        $link!("link-at" link_at(dir: Handle, flags: PathFlags, path: String, new_dir: Handle, new_path: String)
            [dir, path, Access::Move] [new_dir, new_path, Access::NoFollow]);
        $link!("stat-at" stat_at(dir: Handle, flags: PathFlags, path: String)
            [dir, path, Access::following(flags.contains(PathFlags::SYMLINK_FOLLOW))] clears flags);
        $link!("metadata-hash-at" metadata_hash_at(dir: Handle, flags: PathFlags, path: String)
            [dir, path, Access::following(flags.contains(PathFlags::SYMLINK_FOLLOW))] clears flags);
        $link!("set-times-at" set_times_at(dir: Handle, flags: PathFlags, path: String, read: NewTimestamp, written: NewTimestamp)
            [dir, path, Access::following(flags.contains(PathFlags::SYMLINK_FOLLOW))] clears flags);
        $link!("open-at" open_at(dir: Handle, flags: PathFlags, path: String, how: OpenFlags, mode: DescriptorFlags)
            [dir, path, Access::following(flags.contains(PathFlags::SYMLINK_FOLLOW) && !how.contains(OpenFlags::EXCLUSIVE))]
            clears flags, opens);
    };
}

/// The arguments of wasmtime's function, with resolved paths. An `io::Error` is for the guest, and any other error is a trap.
macro_rules! arguments {
    ($call:ident, $guest:ident, ($($argument:ident),*) $([$dir:ident, $path:ident, $access:expr])* $(clears $flags:ident $(, $opens:ident)?)?) => {
        (|| -> wasmtime::Result<_> {
            $(let ($dir, $path) = $call.resolve($guest, $dir, $path, $access)?;)*
            $(
                let $flags = if $call.resolved.is_empty() { $flags } else { PathFlags::empty() };
                $($call.$opens($guest)?;)?
            )?
            Ok(($($argument,)*))
        })()
    };
}

/// Replaces wasmtime's functions of WASI 0.2.
pub(crate) fn add_wasi2_to_linker(linker: &mut Linker<Guest>) -> wasmtime::Result<()> {
    use p2::bindings::filesystem::types::{
        DescriptorFlags, ErrorCode, HostDescriptor as _, NewTimestamp, OpenFlags, PathFlags,
    };

    let mut types = linker.allow_shadowing(true).instance("wasi:filesystem/types@0.2.12")?;
    macro_rules! link {
        ($name:literal $function:ident($($argument:ident: $type:ty),*) $($rest:tt)*) => {
            types.func_wrap_async(concat!("[method]descriptor.", $name), |mut store, ($($argument,)*): ($($type,)*)| {
                Box::new(async move {
                    let (mut call, guest) = (Call::default(), store.data_mut());
                    let result = match arguments!(call, guest, ($($argument),*) $($rest)*) {
                        Ok(($($argument,)*)) => guest.filesystem().$function($($argument),*).await.map_err(|error| error.downcast()),
                        Err(error) => Err(error.downcast::<io::Error>().map(ErrorCode::from)),
                    };
                    call.finish(guest, result)
                })
            })?
        };
    }
    path_calls!(link);
    linker.allow_shadowing(false);
    Ok(())
}

/// Replaces wasmtime's functions of WASI 0.3. They block their thread, so no other call of the guest runs between their steps.
pub(crate) fn add_wasi3_to_linker(linker: &mut Linker<Guest>) -> wasmtime::Result<()> {
    use p3::bindings::filesystem::types::{
        DescriptorFlags, ErrorCode, HostDescriptorWithStore as _, NewTimestamp, OpenFlags, PathFlags,
    };

    let mut types = linker.allow_shadowing(true).instance("wasi:filesystem/types@0.3.0")?;
    macro_rules! link {
        ($name:literal $function:ident($($argument:ident: $type:ty),*) $($rest:tt)*) => {
            types.func_wrap_concurrent(concat!("[method]descriptor.", $name), |store, ($($argument,)*): ($($type,)*)| {
                Box::pin(async move {
                    let (mut call, files) = (Call::default(), store.with_getter::<WasiFilesystem>(Guest::filesystem));
                    let arguments = store.with(|mut store| {
                        let guest = store.data_mut();
                        arguments!(call, guest, ($($argument),*) $($rest)*)
                    });
                    let result = match arguments {
                        Ok(($($argument,)*)) => WasiFilesystem::$function(&files, $($argument),*).await.map_err(|error| error.downcast()),
                        Err(error) => Err(error.downcast::<io::Error>().map(ErrorCode::from)),
                    };
                    store.with(|mut store| call.finish(store.data_mut(), result))
                })
            })?
        };
    }
    path_calls!(link);
    // wasmtime's own stream holds two descriptors until its end, outside of the budget. This one reads all names first, as WASI 0.2 does.
    types.func_wrap("[method]descriptor.read-directory", |mut store, (dir,): (Handle,)| {
        let (entries, result) = match store.data_mut().ctx().table.get(&dir)? {
            Descriptor::Dir(dir) => {
                entries(&dir.dir).map_or_else(|error| (Vec::new(), Err(error)), |all| (all, Ok(())))
            }
            Descriptor::File(_) => (Vec::new(), Err(ErrorCode::NotDirectory)),
        };
        let result = FutureReader::new(&mut store, async { wasmtime::error::Ok(result) })?;
        Ok(((StreamReader::new(&mut store, entries)?, result),))
    })?;
    linker.allow_shadowing(false);
    Ok(())
}

fn entries(
    dir: &std::fs::File,
) -> Result<Vec<p3::bindings::filesystem::types::DirectoryEntry>, p3::bindings::filesystem::types::ErrorCode> {
    use p3::bindings::filesystem::types::{DescriptorType, DirectoryEntry, ErrorCode};

    let entry = |entry: io::Result<cap_std::fs::DirEntry>| {
        let entry = entry?;
        let type_ = match entry.metadata()?.file_type() {
            kind if kind.is_dir() => DescriptorType::Directory,
            kind if kind.is_file() => DescriptorType::RegularFile,
            kind if kind.is_symlink() => DescriptorType::SymbolicLink,
            _ => DescriptorType::Other(None),
        };
        Ok(DirectoryEntry { type_, name: entry.file_name().into_string().map_err(|_| ErrorCode::IllegalByteSequence)? })
    };
    cap_std::fs::Dir::from_std_file(dir.try_clone()?).entries()?.map(entry).collect()
}

/// What one call of a component holds.
#[derive(Default)]
struct Call {
    /// The folders that its paths led to.
    resolved: Vec<Handle>,
    /// The permit for the file that it opens.
    permit: Option<Permit>,
}

impl Call {
    fn resolve(
        &mut self,
        guest: &mut Guest,
        dir: Handle,
        path: String,
        access: Access,
    ) -> wasmtime::Result<(Handle, String)> {
        let guest = &mut **guest;
        let (mounts, table) = (&guest.surroundings.mounts, guest.wasi.ctx().table);
        let start = match table.get(&dir)? {
            Descriptor::Dir(start) if !mounts.is_plain() => start,
            _ => return Ok((dir, path)),
        };
        let (dir, name) = resolve(mounts, start, &path, access, true)?;
        let dir = table.push(dir)?;
        let borrowed = Resource::new_borrow(dir.rep());
        self.resolved.push(dir);
        Ok((borrowed, name))
    }

    fn opens(&mut self, guest: &Guest) -> wasmtime::Result<()> {
        self.permit = Some(guest.network.pod.files.acquire()?);
        Ok(())
    }

    /// Ends the call with its value, its error code or a trap.
    fn finish<T, E>(
        self,
        guest: &mut Guest,
        result: Result<T, wasmtime::Result<E>>,
    ) -> wasmtime::Result<(Result<T, E>,)> {
        let table = guest.ctx().table;
        for dir in self.resolved {
            table.delete(dir)?;
        }
        count_opened(table, self.permit);
        Ok((result.map(Ok).or_else(|error| error.map(Err))?,))
    }
}

/// The folder and the name that a path leads to, as wasmtime takes them. `blocks`: calls on the folder may block their thread.
fn resolve(mounts: &Mounts, start: &Dir, path: &str, access: Access, blocks: bool) -> io::Result<(Descriptor, String)> {
    let dir = cap_std::fs::Dir::from_std_file(start.dir.try_clone()?);
    let found = mounts.resolve(dir, start.perms.write_not_permitted(), Path::new(path), access)?;
    let name = found.name.into_string().map_err(|_| io::Error::from_raw_os_error(coracle_os::errno::EILSEQ))?;
    Ok((Descriptor::Dir(folder(found.dir, found.read_only, blocks)), name))
}

/// An open folder as wasmtime holds it for a guest.
pub(crate) fn folder(dir: cap_std::fs::Dir, read_only: bool, blocks: bool) -> Dir {
    let (perms, mode) = if read_only {
        (FsPerms::ReadOnly, OpenMode::READ)
    } else {
        (FsPerms::ReadWrite, OpenMode::READ | OpenMode::WRITE)
    };
    Dir::new(dir.into_std_file(), perms, mode, blocks)
}

/// The descriptor that wasmtime has just opened. The budget has a weak reference to every other one.
fn just_opened(table: &mut ResourceTable) -> Option<&mut Descriptor> {
    let mut descriptors = table.iter_mut().filter_map(|entry| entry.downcast_mut::<Descriptor>());
    descriptors.find(|descriptor| Arc::weak_count(file_of(descriptor)) == 0)
}

/// Gives a call's permit to the file that it opened, if any.
fn count_opened(table: &mut ResourceTable, permit: Option<Permit>) {
    if let Some(permit) = permit
        && let Some(opened) = just_opened(table)
    {
        permit.keep_for(file_of(opened));
    }
}

/// The open file or folder behind a guest's handle.
pub(crate) fn file_of(descriptor: &Descriptor) -> &Arc<std::fs::File> {
    match descriptor {
        Descriptor::File(file) => &file.file,
        Descriptor::Dir(dir) => &dir.dir,
    }
}
