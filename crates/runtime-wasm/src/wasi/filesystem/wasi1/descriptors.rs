//! The open files and directories of a core module, and the WASI 0.1 calls that write to them.
//!
//! wasmtime does not expose which file a descriptor number refers to, so this table mirrors every
//! call that opens, closes or renumbers one. The functions named after WASI calls have the same
//! signatures as wasmtime's.

use std::collections::BTreeMap;
use std::io;

use coracle_sandbox::usage::{Position, SyncScope};
use wasmtime_wasi::filesystem::Descriptor;
use wasmtime_wasi::p1::types::{Ciovec, Errno, Error, Fdflags, Whence};
use wasmtime_wasi::p1::wasi_snapshot_preview1::{
    WasiSnapshotPreview1 as _, {self as abi},
};
use wiggle::{GuestMemory, GuestPtr};

use super::{error_of, run_blocking, virtual_time};
use crate::container::guest::PodGuest;
use crate::wasi::filesystem::changes::{GuestPath, Metered, Writer};
use crate::wasi::filesystem::sync::SyncCall;
use crate::wasi::sockets::wasi1::errno;

/// The maximum number of bytes copied out of guest memory at once.
const CHUNK_BYTES_MAX: u32 = 1 << 20;
/// The maximum number of buffers that a write examines. This is Linux's `IOV_MAX`.
const BUFFERS_MAX: usize = 1_024;
/// The descriptor of the first preopen, after the standard streams.
const FIRST_PREOPEN: i32 = 3;
const SUCCESS: i32 = Errno::Success as i32;

/// A module's file and directory descriptors, by number.
#[derive(Default)]
pub(crate) struct ModuleFiles(BTreeMap<i32, Open>);

pub(super) struct Open {
    pub(super) descriptor: Descriptor,
    pub(super) metered: Metered,
    pub(super) appends: bool,
}

impl ModuleFiles {
    /// Creates the table for a new instance, with its preopens in order.
    pub(crate) fn new(preopens: Vec<(Descriptor, Metered)>) -> Self {
        let open = |(descriptor, metered)| Open {
            descriptor,
            metered,
            appends: false,
        };
        Self(
            (FIRST_PREOPEN..)
                .zip(preopens.into_iter().map(open))
                .collect(),
        )
    }

    pub(super) fn insert(&mut self, fd: i32, open: Open) {
        self.0.insert(fd, open);
    }

    /// Returns `None` for a standard stream or a socket too.
    pub(crate) fn descriptor(&self, fd: i32) -> Option<&Descriptor> {
        self.0.get(&fd).map(|open| &open.descriptor)
    }

    /// Returns a path relative to a descriptor.
    pub(super) fn path(&self, fd: i32, path: String) -> Result<GuestPath, Error> {
        let open = self.0.get(&fd).ok_or(Errno::Badf)?;
        Ok(open
            .metered
            .path(&open.descriptor, path)
            .map_err(|_| Errno::Notdir)?)
    }
}

pub(crate) async fn fd_close(
    guest: &mut PodGuest,
    memory: &mut GuestMemory<'_>,
    fd: i32,
) -> wasmtime::Result<i32> {
    guest.module_files.0.remove(&fd);
    abi::fd_close(&mut guest.wasi, memory, fd).await
}

pub(super) async fn fd_renumber(
    guest: &mut PodGuest,
    memory: &mut GuestMemory<'_>,
    from: i32,
    to: i32,
) -> wasmtime::Result<i32> {
    let result = abi::fd_renumber(&mut guest.wasi, memory, from, to).await?;
    if result == SUCCESS {
        let files = &mut guest.module_files.0;
        match files.remove(&from) {
            Some(open) => files.insert(to, open),
            None => files.remove(&to),
        };
    }
    Ok(result)
}

pub(crate) fn fd_fdstat_set_flags(
    guest: &mut PodGuest,
    memory: &mut GuestMemory<'_>,
    fd: i32,
    flags: i32,
) -> wasmtime::Result<i32> {
    let result = abi::fd_fdstat_set_flags(&mut guest.wasi, memory, fd, flags)?;
    if result == SUCCESS
        && let Some(open) = guest.module_files.0.get_mut(&fd)
    {
        open.appends = Fdflags::try_from(flags).is_ok_and(|flags| flags.contains(Fdflags::APPEND));
    }
    Ok(result)
}

pub(crate) async fn fd_filestat_get(
    guest: &mut PodGuest,
    memory: &mut GuestMemory<'_>,
    fd: i32,
    out: i32,
) -> wasmtime::Result<i32> {
    if guest.wasi_env.mounts.attributes.is_some() && guest.module_files.0.contains_key(&fd) {
        return errno(virtual_time::fd_filestat_get(guest, memory, fd, out));
    }
    abi::fd_filestat_get(&mut guest.wasi, memory, fd, out).await
}

pub(super) async fn fd_filestat_set_size(
    guest: &mut PodGuest,
    _memory: &mut GuestMemory<'_>,
    fd: i32,
    size: i64,
) -> wasmtime::Result<i32> {
    let Some(open) = guest.module_files.0.get(&fd) else {
        return Ok(Errno::Badf as i32);
    };
    let writer = open.metered.writer(&open.descriptor);
    let resized = run_blocking(move || writer?.set_len(size as u64)).await;
    errno(resized.map_err(|error| error_of(guest, &error)))
}

/// Implements both `fd_sync` and `fd_datasync`, for files and for directories.
pub(super) async fn fd_sync(
    guest: &mut PodGuest,
    fd: i32,
    scope: SyncScope,
) -> wasmtime::Result<i32> {
    let Some(open) = guest.module_files.0.get(&fd) else {
        return Ok(Errno::Badf as i32);
    };
    let call = SyncCall::new(&open.metered, &open.descriptor, scope);
    call.wait().await;
    let synced = run_blocking(move || call.execute()).await;
    let delay = guest.after_sync();
    delay.await;
    errno(synced.map_err(|error| error_of(guest, &error)))
}

pub(crate) async fn fd_write(
    guest: &mut PodGuest,
    memory: &mut GuestMemory<'_>,
    fd: i32,
    buffers: i32,
    count: i32,
    out: i32,
) -> wasmtime::Result<i32> {
    // Anything that is not in the table, such as a standard stream, is left to wasmtime.
    if !guest.module_files.0.contains_key(&fd) {
        return abi::fd_write(&mut guest.wasi, memory, fd, buffers, count, out).await;
    }
    let call = async {
        // wasmtime tracks the file position, so read it from there and store it back afterwards.
        let offset = guest.wasi.fd_tell(memory, fd.into())?;
        let written = write(
            guest,
            memory,
            fd,
            GuestPtr::new((buffers as u32, count as u32)),
            offset,
        )
        .await?;
        guest
            .wasi
            .fd_seek(memory, fd.into(), written.end as i64, Whence::Set)
            .await?;
        Ok(memory.write(GuestPtr::new(out as u32), written.count)?)
    };
    errno(call.await)
}

pub(super) async fn fd_pwrite(
    guest: &mut PodGuest,
    memory: &mut GuestMemory<'_>,
    fd: i32,
    buffers: i32,
    count: i32,
    offset: i64,
    out: i32,
) -> wasmtime::Result<i32> {
    if !guest.module_files.0.contains_key(&fd) {
        return abi::fd_pwrite(&mut guest.wasi, memory, fd, buffers, count, offset, out).await;
    }
    let written = write(
        guest,
        memory,
        fd,
        GuestPtr::new((buffers as u32, count as u32)),
        offset as u64,
    )
    .await;
    errno(written.and_then(|written| Ok(memory.write(GuestPtr::new(out as u32), written.count)?)))
}

/// The progress of a write.
struct Written {
    count: u32,
    /// The offset after the last byte.
    end: u64,
}

/// Writes only the first non-empty buffer, as wasmtime does. As on Linux, a descriptor in append
/// mode ignores the offset.
async fn write(
    guest: &mut PodGuest,
    memory: &mut GuestMemory<'_>,
    fd: i32,
    buffers: GuestPtr<[Ciovec]>,
    offset: u64,
) -> Result<Written, Error> {
    let open = guest.module_files.0.get(&fd).ok_or(Errno::Badf)?;
    let appends = open.appends;
    let writer = open
        .metered
        .writer(&open.descriptor)
        .map_err(|error| error_of(guest, &error))?;
    let mut written = Written {
        count: 0,
        end: offset,
    };
    let Some(Ciovec { buf, buf_len }) = first_buffer(memory, buffers)? else {
        return Ok(written);
    };
    while written.count < buf_len {
        let length = (buf_len - written.count).min(CHUNK_BYTES_MAX);
        let bytes = memory.to_vec(buf.add(written.count)?.as_array(length))?;
        let position = if appends {
            Position::End
        } else {
            Position::At(written.end)
        };
        match write_chunk(writer.clone(), position, bytes).await {
            Ok(end) => {
                written = Written {
                    count: written.count + length,
                    end,
                }
            }
            Err(error) if written.count == 0 => return Err(error_of(guest, &error)),
            // Report a short write. The guest gets the error when it writes the rest.
            Err(_) => break,
        }
    }
    Ok(written)
}

async fn write_chunk(writer: Writer, position: Position, bytes: Vec<u8>) -> io::Result<u64> {
    run_blocking(move || writer.write_at(position, &bytes)).await
}

fn first_buffer(
    memory: &GuestMemory<'_>,
    buffers: GuestPtr<[Ciovec]>,
) -> Result<Option<Ciovec>, Error> {
    for buffer in buffers.iter().take(BUFFERS_MAX) {
        let buffer = memory.read(buffer?)?;
        if buffer.buf_len > 0 {
            return Ok(Some(buffer));
        }
    }
    Ok(None)
}
