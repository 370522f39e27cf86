//! The C side of the VFS. Each function converts SQLite's pointers, and calls [`files`](super::files)
//! or [`temporary`](super::temporary).
//!
//! SQLite's contract (<https://sqlite.org/c3ref/vfs.html>) makes every function here sound: it
//! passes a file only between a successful `open` and `close`, and only on one thread at a time.
//! Its buffers have the stated lengths, and its strings end with NUL.

#![expect(unsafe_code, reason = "SQLite takes a VFS as C functions")]

use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, UNIX_EPOCH};
use std::{ptr, slice};

use coracle_base::Timestamp;
use coracle_volume::FileError;
use rusqlite::{Connection, OpenFlags, ffi};

use super::VirtualTime;
use super::context::Context;
use super::files::{File, Files, Hold, Role};
use super::temporary::{TemporaryError, TemporaryFile, TemporaryFiles};

const NAME: &CStr = c"coracle-volume";
/// The start of 1970 on SQLite's clock, which counts milliseconds since the first Julian day.
const UNIX_EPOCH_MILLIS: i64 = 210_866_760_000_000;

/// The memory that SQLite provides for an open file.
#[repr(C)]
struct Handle<F> {
    base: ffi::sqlite3_file,
    file: *mut F,
}

/// What SQLite does with every kind of file.
trait Contents {
    /// The functions that SQLite calls on a [`Handle`] of this type.
    const METHODS: &'static ffi::sqlite3_io_methods;

    fn read(&mut self, offset: u64, buffer: &mut [u8]) -> Result<usize, FileError>;
    fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), FileError>;
    fn truncate(&mut self, length: u64) -> Result<(), FileError>;
    fn length(&mut self) -> Result<u64, FileError>;
}

/// Returns the methods of a file that only one connection uses, and that need not be durable.
const fn private_methods<F: Contents>() -> ffi::sqlite3_io_methods {
    ffi::sqlite3_io_methods {
        iVersion: 1,
        xClose: Some(close::<F>),
        xRead: Some(read::<F>),
        xWrite: Some(write::<F>),
        xTruncate: Some(truncate::<F>),
        xSync: Some(succeed),
        xFileSize: Some(file_size::<F>),
        xLock: Some(succeed),
        xUnlock: Some(succeed),
        xCheckReservedLock: Some(check_reserved_lock),
        xFileControl: Some(file_control),
        xSectorSize: Some(sector_size),
        xDeviceCharacteristics: Some(device_characteristics),
        xShmMap: None,
        xShmLock: None,
        xShmBarrier: None,
        xShmUnmap: None,
        xFetch: None,
        xUnfetch: None,
    }
}

impl Contents for File {
    const METHODS: &'static ffi::sqlite3_io_methods = &ffi::sqlite3_io_methods {
        // Version 2 adds the WAL index.
        iVersion: 2,
        xSync: Some(sync),
        xLock: Some(lock),
        xShmMap: Some(map_index),
        xShmLock: Some(lock_index),
        xShmBarrier: Some(barrier),
        xShmUnmap: Some(unmap_index),
        ..private_methods::<Self>()
    };

    fn read(&mut self, offset: u64, buffer: &mut [u8]) -> Result<usize, FileError> {
        File::read(self, offset, buffer)
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        File::write(self, offset, bytes)
    }

    fn truncate(&mut self, length: u64) -> Result<(), FileError> {
        File::truncate(self, length)
    }

    fn length(&mut self) -> Result<u64, FileError> {
        self.flush()?;
        Ok(self.files.volume.attributes(self.inode)?.length)
    }
}

impl Contents for TemporaryFile {
    const METHODS: &'static ffi::sqlite3_io_methods = &private_methods::<Self>();

    fn read(&mut self, offset: u64, buffer: &mut [u8]) -> Result<usize, FileError> {
        reported(self.read_at(offset, buffer), &self.owner)
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        reported(self.write_at(offset, bytes), &self.owner)
    }

    fn truncate(&mut self, length: u64) -> Result<(), FileError> {
        reported(self.set_length(length), &self.owner)
    }

    fn length(&mut self) -> Result<u64, FileError> {
        reported(self.measure(), &self.owner)
    }
}

/// Keeps the error of a temporary file for the session's reply, and tells SQLite that the disk is
/// full. An I/O error would end the session, and leave the statement's outcome unknown.
fn reported<T>(result: Result<T, TemporaryError>, files: &TemporaryFiles) -> Result<T, FileError> {
    result.map_err(|error| {
        *files.error.lock() = Some(error);
        FileError::Full
    })
}

/// Initializes SQLite and registers the VFS. Returns `false` if that fails.
pub(super) fn register() -> bool {
    // SAFETY: a null name asks for the default VFS, which is never freed.
    let Some(system) = (unsafe { ffi::sqlite3_vfs_find(ptr::null()).as_ref() }) else {
        return false;
    };
    let vfs = ffi::sqlite3_vfs {
        iVersion: 2,
        szOsFile: size_of::<Handle<File>>() as c_int,
        mxPathname: system.mxPathname,
        pNext: ptr::null_mut(),
        zName: NAME.as_ptr(),
        pAppData: ptr::null_mut(),
        xOpen: Some(open),
        xDelete: Some(delete),
        xAccess: Some(access),
        xFullPathname: Some(full_path),
        xDlOpen: Some(open_library),
        xDlError: Some(library_error),
        xDlSym: None,
        xDlClose: None,
        // The system's function does not use its VFS.
        xRandomness: system.xRandomness,
        xSleep: Some(sleep),
        xCurrentTime: None,
        xGetLastError: None,
        xCurrentTimeInt64: Some(current_time),
        xSetSystemCall: None,
        xGetSystemCall: None,
        xNextSystemCall: None,
    };
    // SAFETY: the VFS is never freed, so SQLite may keep the pointer.
    let code = unsafe { ffi::sqlite3_vfs_register(Box::into_raw(Box::new(vfs)), 0) };
    code == ffi::SQLITE_OK
}

/// Opens a connection to a file of this VFS.
pub(super) fn connect(path: &str, flags: OpenFlags) -> rusqlite::Result<Connection> {
    Connection::open_with_flags_and_vfs(path, flags, &*NAME.to_string_lossy())
}

/// A file of the calling session's database.
struct Named {
    files: Arc<Files>,
    role: Role,
}

/// Resolves a path. Returns `None` for any other file, such as a journal or a temporary file.
///
/// # Safety
///
/// `path` must be null or a C string.
unsafe fn resolve(path: *const c_char) -> Option<Named> {
    if path.is_null() {
        return None;
    }
    // SAFETY: the caller passes a C string.
    let path = unsafe { CStr::from_ptr(path) }.to_bytes();
    let role = [Role::Database, Role::Wal, Role::Upload]
        .into_iter()
        .find(|role| role.file_name().as_bytes() == path)?;
    let files = Context::with_current(|context| Arc::clone(&context.files))?;
    Some(Named { files, role })
}

/// # Safety
///
/// `handle` must be an open `F`, and the result must not outlive the call that SQLite made.
unsafe fn file_of<'a, F>(handle: *mut ffi::sqlite3_file) -> &'a mut F {
    // SAFETY: `open` stored a boxed file there, which only this call is using.
    unsafe { &mut *(*handle.cast::<Handle<F>>()).file }
}

fn code_of(result: Result<(), FileError>, failure: c_int) -> c_int {
    match result {
        Ok(()) => ffi::SQLITE_OK,
        Err(FileError::Full | FileError::TooLarge) => ffi::SQLITE_FULL,
        Err(_) => failure,
    }
}

unsafe extern "C" fn open(
    _: *mut ffi::sqlite3_vfs,
    path: *const c_char,
    handle: *mut ffi::sqlite3_file,
    flags: c_int,
    granted: *mut c_int,
) -> c_int {
    // SAFETY: the handle is writable. Without methods, SQLite does not close it after a failure.
    unsafe { (*handle).pMethods = ptr::null() };
    if !granted.is_null() {
        // SAFETY: the pointer is writable.
        unsafe { granted.write(flags) };
    }
    // A temporary file has no name.
    if path.is_null()
        && let Some(files) = Context::with_current(|context| Arc::clone(&context.temporary))
    {
        // SAFETY: the handle has `szOsFile` bytes.
        return unsafe { store(handle, reported(files.create(), &files)) };
    }
    // SAFETY: the path is null or a C string.
    let Some(Named { files, role }) = (unsafe { resolve(path) }) else {
        return ffi::SQLITE_CANTOPEN;
    };
    // SAFETY: the handle has `szOsFile` bytes.
    unsafe { store(handle, files.open(role)) }
}

/// Puts a new file in a handle, along with the methods for its type.
///
/// # Safety
///
/// `handle` must have room for a [`Handle`], whose size does not depend on `F`.
unsafe fn store<F: Contents>(handle: *mut ffi::sqlite3_file, file: Result<F, FileError>) -> c_int {
    let opened = file.map(|file| {
        let opened = Handle {
            base: ffi::sqlite3_file {
                pMethods: F::METHODS,
            },
            file: Box::into_raw(Box::new(file)),
        };
        // SAFETY: the caller provides the room.
        unsafe { handle.cast::<Handle<F>>().write(opened) };
    });
    code_of(opened, ffi::SQLITE_IOERR)
}

/// SQLite deletes only a WAL whose database is empty.
unsafe extern "C" fn delete(_: *mut ffi::sqlite3_vfs, path: *const c_char, _: c_int) -> c_int {
    // SAFETY: the path is a C string.
    match unsafe { resolve(path) } {
        Some(Named { files, role }) => code_of(files.delete(role), ffi::SQLITE_IOERR_DELETE),
        None => ffi::SQLITE_OK,
    }
}

unsafe extern "C" fn access(
    _: *mut ffi::sqlite3_vfs,
    path: *const c_char,
    _: c_int,
    exists: *mut c_int,
) -> c_int {
    // SAFETY: the path is a C string.
    let named = unsafe { resolve(path) };
    let length = named.map_or(Ok(None), |named| named.files.length(named.role));
    // SAFETY: the pointer is writable.
    let reported = length.map(|length| unsafe { exists.write(c_int::from(length.is_some())) });
    code_of(reported, ffi::SQLITE_IOERR_ACCESS)
}

unsafe extern "C" fn full_path(
    _: *mut ffi::sqlite3_vfs,
    path: *const c_char,
    capacity: c_int,
    output: *mut c_char,
) -> c_int {
    // SAFETY: the path is a C string.
    let length = unsafe { CStr::from_ptr(path) }.count_bytes() + 1;
    if length > capacity as usize {
        return ffi::SQLITE_CANTOPEN;
    }
    // SAFETY: the output has room for the path with its NUL, as checked above.
    unsafe { ptr::copy(path, output, length) };
    ffi::SQLITE_OK
}

/// No extension can be loaded.
extern "C" fn open_library(_: *mut ffi::sqlite3_vfs, _: *const c_char) -> *mut c_void {
    ptr::null_mut()
}

/// Keeps the message that SQLite has already put in the buffer.
extern "C" fn library_error(_: *mut ffi::sqlite3_vfs, _: c_int, _: *mut c_char) {}

/// SQLite sleeps to wait for another connection, but none could run meanwhile under virtual time.
extern "C" fn sleep(_: *mut ffi::sqlite3_vfs, micros: c_int) -> c_int {
    if VirtualTime::current().is_none() {
        std::thread::sleep(Duration::from_micros(micros as u64));
    }
    micros
}

unsafe extern "C" fn current_time(_: *mut ffi::sqlite3_vfs, millis: *mut i64) -> c_int {
    let now = match VirtualTime::current() {
        Some(time) => time.wall(),
        None => Timestamp::EPOCH + UNIX_EPOCH.elapsed().unwrap_or_default(),
    };
    // SAFETY: the pointer is writable.
    unsafe { millis.write(UNIX_EPOCH_MILLIS + now.as_nanos() / 1_000_000) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn close<F>(handle: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: `open` boxed the file, and SQLite closes it once.
    drop(unsafe { Box::from_raw((*handle.cast::<Handle<F>>()).file) });
    ffi::SQLITE_OK
}

unsafe extern "C" fn read<F: Contents>(
    handle: *mut ffi::sqlite3_file,
    output: *mut c_void,
    length: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: the file is open.
    let file = unsafe { file_of::<F>(handle) };
    // SAFETY: the output has `length` bytes. Zeroing initializes them, and is also what SQLite
    // requires of the bytes after the end of the file.
    let buffer = unsafe {
        output.cast::<u8>().write_bytes(0, length as usize);
        slice::from_raw_parts_mut(output.cast::<u8>(), length as usize)
    };
    match file.read(offset as u64, buffer) {
        Ok(count) if count == buffer.len() => ffi::SQLITE_OK,
        Ok(_) => ffi::SQLITE_IOERR_SHORT_READ,
        Err(_) => ffi::SQLITE_IOERR_READ,
    }
}

unsafe extern "C" fn write<F: Contents>(
    handle: *mut ffi::sqlite3_file,
    input: *const c_void,
    length: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: the file is open.
    let file = unsafe { file_of::<F>(handle) };
    // SAFETY: the input has `length` bytes.
    let bytes = unsafe { slice::from_raw_parts(input.cast::<u8>(), length as usize) };
    code_of(file.write(offset as u64, bytes), ffi::SQLITE_IOERR_WRITE)
}

unsafe extern "C" fn truncate<F: Contents>(handle: *mut ffi::sqlite3_file, length: i64) -> c_int {
    // SAFETY: the file is open.
    let file = unsafe { file_of::<F>(handle) };
    code_of(file.truncate(length as u64), ffi::SQLITE_IOERR_TRUNCATE)
}

/// SQLite syncs to order its writes and to make a commit durable. A volume already makes changes
/// durable in order, and a session waits for durability after it has released the write lock.
/// So this only flushes, which SQLite asks for before it shows a commit to other connections.
unsafe extern "C" fn sync(handle: *mut ffi::sqlite3_file, _: c_int) -> c_int {
    // SAFETY: the file is open.
    let file = unsafe { file_of::<File>(handle) };
    code_of(file.sync(), ffi::SQLITE_IOERR_FSYNC)
}

unsafe extern "C" fn file_size<F: Contents>(
    handle: *mut ffi::sqlite3_file,
    length: *mut i64,
) -> c_int {
    // SAFETY: the file is open.
    let file = unsafe { file_of::<F>(handle) };
    let measured = file.length();
    // SAFETY: the pointer is writable.
    let reported = measured.map(|bytes| unsafe { length.write(bytes as i64) });
    code_of(reported, ffi::SQLITE_IOERR_FSTAT)
}

/// In WAL mode, every connection holds a shared lock, and the WAL index has the locks that matter.
unsafe extern "C" fn lock(handle: *mut ffi::sqlite3_file, level: c_int) -> c_int {
    // SAFETY: the file is open.
    let file = unsafe { file_of::<File>(handle) };
    if level <= ffi::SQLITE_LOCK_SHARED || file.files.allows_file_lock() {
        ffi::SQLITE_OK
    } else {
        ffi::SQLITE_BUSY
    }
}

extern "C" fn succeed(_: *mut ffi::sqlite3_file, _: c_int) -> c_int {
    ffi::SQLITE_OK
}

/// A connection gets a reserved lock only while it is the only one.
unsafe extern "C" fn check_reserved_lock(_: *mut ffi::sqlite3_file, is_held: *mut c_int) -> c_int {
    // SAFETY: the pointer is writable.
    unsafe { is_held.write(0) };
    ffi::SQLITE_OK
}

extern "C" fn file_control(_: *mut ffi::sqlite3_file, _: c_int, _: *mut c_void) -> c_int {
    ffi::SQLITE_NOTFOUND
}

extern "C" fn sector_size(_: *mut ffi::sqlite3_file) -> c_int {
    4096
}

extern "C" fn device_characteristics(_: *mut ffi::sqlite3_file) -> c_int {
    ffi::SQLITE_IOCAP_SEQUENTIAL | ffi::SQLITE_IOCAP_POWERSAFE_OVERWRITE
}

unsafe extern "C" fn map_index(
    handle: *mut ffi::sqlite3_file,
    index: c_int,
    region_bytes: c_int,
    extends: c_int,
    address: *mut *mut c_void,
) -> c_int {
    // SAFETY: the file is open.
    let files = &unsafe { file_of::<File>(handle) }.files;
    if extends != 0 {
        files.extend_index(index as usize, region_bytes as usize);
    }
    let region = files.region(index as usize).unwrap_or(ptr::null());
    // SAFETY: the pointer is writable. The region consists of atomics, so SQLite may write to it,
    // and the open file keeps it alive.
    unsafe { address.write(region.cast_mut().cast()) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn lock_index(
    handle: *mut ffi::sqlite3_file,
    first: c_int,
    count: c_int,
    flags: c_int,
) -> c_int {
    let wanted = if flags & ffi::SQLITE_SHM_UNLOCK != 0 {
        Hold::Nothing
    } else if flags & ffi::SQLITE_SHM_SHARED != 0 {
        Hold::Shared
    } else {
        Hold::Exclusive
    };
    // SAFETY: the file is open.
    let file = unsafe { file_of::<File>(handle) };
    if file.lock(first as usize..(first + count) as usize, wanted) {
        ffi::SQLITE_OK
    } else {
        ffi::SQLITE_BUSY
    }
}

extern "C" fn barrier(_: *mut ffi::sqlite3_file) {
    fence(Ordering::SeqCst);
}

/// The index outlives the connection, so that the next one need not rebuild it.
extern "C" fn unmap_index(_: *mut ffi::sqlite3_file, _: c_int) -> c_int {
    ffi::SQLITE_OK
}
