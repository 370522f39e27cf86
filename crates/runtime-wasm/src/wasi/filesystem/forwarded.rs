//! The functions of `wasi:filesystem/types` that go to wasmtime unchanged. None of them takes a
//! path or changes the disk usage.
//!
//! wasmtime's `add_to_linker` would also link the functions that the parent module implements. They
//! could never be called, but would still be compiled.

use wasmtime::component::{Access, LinkerInstance, Resource, ResourceType};
use wasmtime_wasi::filesystem::{Descriptor, WasiFilesystem, WasiFilesystemView as _};
use wasmtime_wasi::{TrappableError, WasiView as _, p2, p3};

use super::Handle;
use crate::container::guest::Guest;
use crate::wasi::host_function::Define as _;

/// Adds the resources and the forwarded functions of WASI 0.2.
pub(super) fn add_wasi2(types: &mut LinkerInstance<'_, Guest>) -> wasmtime::Result<()> {
    use p2::bindings::filesystem::types::{
        Advice, DirectoryEntryStream, HostDescriptor as _, HostDirectoryEntryStream as _,
        NewTimestamp,
    };

    add_resource::<Descriptor>(types, "descriptor")?;
    add_resource::<DirectoryEntryStream>(types, "directory-entry-stream")?;
    macro_rules! forward {
        ($($name:literal => $function:ident($($argument:ident: $type:ty),*);)*) => {$(
            types.define_async(concat!("[method]", $name), |mut store, ($($argument,)*): ($($type,)*)| {
                Box::new(async move {
                    for_guest(store.data_mut().filesystem().$function($($argument),*).await)
                })
            })?;
        )*};
    }
    forward! {
        "descriptor.advise" => advise(file: Handle, offset: u64, length: u64, advice: Advice);
        "descriptor.get-flags" => get_flags(file: Handle);
        "descriptor.get-type" => get_type(file: Handle);
        "descriptor.metadata-hash" => metadata_hash(file: Handle);
        "descriptor.read" => read(file: Handle, length: u64, offset: u64);
        "descriptor.read-directory" => read_directory(dir: Handle);
        "descriptor.set-times" => set_times(file: Handle, read: NewTimestamp, written: NewTimestamp);
        "descriptor.stat" => stat(file: Handle);
        "descriptor.sync" => sync(file: Handle);
        "descriptor.sync-data" => sync_data(file: Handle);
        "directory-entry-stream.read-directory-entry" => read_directory_entry(entries: Resource<DirectoryEntryStream>);
    }
    types.define_async(
        "[method]descriptor.is-same-object",
        |mut store, (file, other): (Handle, Handle)| {
            Box::new(async move {
                let mut files = store.data_mut().filesystem();
                Ok((files.is_same_object(file, other).await?,))
            })
        },
    )?;
    types.define(
        "[method]descriptor.read-via-stream",
        |mut store, (file, offset): (Handle, u64)| {
            for_guest(store.data_mut().filesystem().read_via_stream(file, offset))
        },
    )
}

/// Adds the resource and the forwarded functions of WASI 0.3.
pub(super) fn add_wasi3(types: &mut LinkerInstance<'_, Guest>) -> wasmtime::Result<()> {
    use p3::bindings::filesystem::types::{Advice, HostDescriptorWithStore as _, NewTimestamp};

    add_resource::<Descriptor>(types, "descriptor")?;
    macro_rules! forward {
        ($($name:literal => $function:ident($($argument:ident: $type:ty),*);)*) => {$(
            types.define_concurrent(concat!("[method]", $name), |store, ($($argument,)*): ($($type,)*)| {
                Box::pin(async move {
                    let files = store.with_getter::<WasiFilesystem>(Guest::filesystem);
                    for_guest(WasiFilesystem::$function(&files, $($argument),*).await)
                })
            })?;
        )*};
    }
    forward! {
        "descriptor.advise" => advise(file: Handle, offset: u64, length: u64, advice: Advice);
        "descriptor.get-flags" => get_flags(file: Handle);
        "descriptor.get-type" => get_type(file: Handle);
        "descriptor.metadata-hash" => metadata_hash(file: Handle);
        "descriptor.set-times" => set_times(file: Handle, read: NewTimestamp, written: NewTimestamp);
        "descriptor.stat" => stat(file: Handle);
        "descriptor.sync" => sync(file: Handle);
        "descriptor.sync-data" => sync_data(file: Handle);
    }
    types.define_concurrent(
        "[method]descriptor.is-same-object",
        |store, (file, other): (Handle, Handle)| {
            Box::pin(async move {
                let files = store.with_getter::<WasiFilesystem>(Guest::filesystem);
                Ok((WasiFilesystem::is_same_object(&files, file, other).await?,))
            })
        },
    )?;
    types.define(
        "[method]descriptor.read-via-stream",
        |store, (file, offset): (Handle, u64)| {
            let files = Access::<_, WasiFilesystem>::new(store, Guest::filesystem);
            Ok((WasiFilesystem::read_via_stream(files, file, offset)?,))
        },
    )
}

/// Adds a resource type whose destructor removes it from the guest's table, which closes it.
fn add_resource<T: 'static>(
    types: &mut LinkerInstance<'_, Guest>,
    name: &str,
) -> wasmtime::Result<()> {
    types.resource(name, ResourceType::host::<T>(), |mut store, index| {
        let handle = Resource::<T>::new_own(index);
        store.data_mut().ctx().table.delete(handle)?;
        Ok(())
    })
}

/// Separates the error codes that the guest receives from the errors that trap it.
fn for_guest<T, E>(result: Result<T, TrappableError<E>>) -> wasmtime::Result<(Result<T, E>,)>
where
    E: std::error::Error + Send + Sync + 'static,
{
    match result {
        Ok(value) => Ok((Ok(value),)),
        Err(error) => Ok((Err(error.downcast()?),)),
    }
}
