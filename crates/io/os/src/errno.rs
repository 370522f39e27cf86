//! Error codes for [`std::io::Error::from_raw_os_error`]. On Windows, wasmtime maps each code to
//! the closest WASI error.

#[cfg(unix)]
pub use libc::EBADF;
#[cfg(unix)]
pub use libc::EBUSY;
#[cfg(unix)]
pub use libc::EILSEQ;
#[cfg(unix)]
pub use libc::EISDIR;
#[cfg(unix)]
pub use libc::ELOOP;
#[cfg(unix)]
pub use libc::ENAMETOOLONG;
#[cfg(unix)]
pub use libc::ENOENT;
#[cfg(unix)]
pub use libc::ENOTDIR;
#[cfg(unix)]
pub use libc::EPERM;
#[cfg(windows)]
pub use windows::*;

#[cfg(windows)]
mod windows {
    use windows_sys::Win32::Foundation;

    /// The file descriptor is not valid for this call.
    pub const EBADF: i32 = Foundation::ERROR_INVALID_HANDLE.cast_signed();
    /// The name is in use.
    pub const EBUSY: i32 = Foundation::ERROR_BUSY.cast_signed();
    /// The name is not valid Unicode.
    pub const EILSEQ: i32 = Foundation::ERROR_INVALID_NAME.cast_signed();
    /// The file is a directory.
    pub const EISDIR: i32 = Foundation::ERROR_DIRECTORY_NOT_SUPPORTED.cast_signed();
    /// The path has too many symbolic links.
    pub const ELOOP: i32 = Foundation::ERROR_STOPPED_ON_SYMLINK.cast_signed();
    /// The path is too long.
    pub const ENAMETOOLONG: i32 = Foundation::ERROR_BUFFER_OVERFLOW.cast_signed();
    /// The file is missing.
    pub const ENOENT: i32 = Foundation::ERROR_FILE_NOT_FOUND.cast_signed();
    /// The file is not a directory.
    pub const ENOTDIR: i32 = Foundation::ERROR_DIRECTORY.cast_signed();
    /// The call is not permitted.
    pub const EPERM: i32 = Foundation::ERROR_PRIVILEGE_NOT_HELD.cast_signed();
}
