//! An access control list that admits only the current user and the system, and inherits nothing
//! from the parent directory.

#![expect(
    unsafe_code,
    reason = "the standard library creates no file with a security descriptor"
)]

use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::os::windows::io::{AsRawHandle as _, FromRawHandle as _, OwnedHandle};
use std::path::Path;
use std::ptr::null_mut;

use windows_sys::Win32::Foundation::{GENERIC_WRITE, INVALID_HANDLE_VALUE, LocalFree};
use windows_sys::Win32::Security::Authorization::{
    ConvertSidToStringSidW, ConvertStringSecurityDescriptorToSecurityDescriptorW, SDDL_REVISION_1,
};
use windows_sys::Win32::Security::{
    DACL_SECURITY_INFORMATION, GetTokenInformation, SECURITY_ATTRIBUTES, SetFileSecurityW,
    TOKEN_QUERY, TOKEN_USER, TokenUser,
};
use windows_sys::Win32::Storage::FileSystem::{
    CREATE_NEW, CreateDirectoryW, CreateFileW, FILE_FLAG_OPEN_REPARSE_POINT, FILE_SHARE_DELETE,
    FILE_SHARE_READ, FILE_SHARE_WRITE,
};
use windows_sys::Win32::System::Threading::{GetCurrentProcess, OpenProcessToken};

use crate::win32::{checked, wide};

/// The flags that make a directory's files and subdirectories inherit its access control entries.
const INHERITED: &str = "OICI";

pub(super) fn create_new(path: &Path) -> io::Result<File> {
    let name = long_name(path)?;
    let shared = FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE;
    with_attributes("", |attributes| {
        // SAFETY: `name` is NUL-terminated, `attributes` outlives the call, and a valid handle has
        // no other owner.
        unsafe {
            match CreateFileW(
                name.as_ptr(),
                GENERIC_WRITE,
                shared,
                attributes,
                CREATE_NEW,
                FILE_FLAG_OPEN_REPARSE_POINT,
                null_mut(),
            ) {
                INVALID_HANDLE_VALUE => Err(io::Error::last_os_error()),
                handle => Ok(File::from_raw_handle(handle)),
            }
        }
    })
}

pub(super) fn create_dir(path: &Path) -> io::Result<()> {
    let name = long_name(path)?;
    with_attributes(INHERITED, |attributes| {
        // SAFETY: `name` is NUL-terminated, and `attributes` outlives the call.
        checked(unsafe { CreateDirectoryW(name.as_ptr(), attributes) })
    })
}

pub(super) fn restrict_dir(path: &Path) -> io::Result<()> {
    let name = wide(path.canonicalize()?);
    with_attributes(INHERITED, |attributes| {
        // SAFETY: `name` is NUL-terminated, and the descriptor outlives the call.
        checked(unsafe {
            SetFileSecurityW(
                name.as_ptr(),
                DACL_SECURITY_INFORMATION,
                attributes.lpSecurityDescriptor,
            )
        })
    })
}

/// Converts the path of a new file to the extended form, which may exceed 260 characters.
fn long_name(path: &Path) -> io::Result<Vec<u16>> {
    let path = std::path::absolute(path)?;
    let (directory, name) = path
        .parent()
        .zip(path.file_name())
        .ok_or(io::ErrorKind::NotFound)?;
    crate::names::check(name)?;
    // The file does not exist yet, so only its parent can be canonicalized.
    Ok(wide(directory.canonicalize()?.join(name)))
}

fn with_attributes<T>(
    flags: &str,
    call: impl FnOnce(&SECURITY_ATTRIBUTES) -> io::Result<T>,
) -> io::Result<T> {
    // In SDDL, `D:P` blocks inherited entries, and each `A` entry grants full access (`FA`), first
    // to the user and then to the system (`SY`).
    let text = wide(format!(
        "D:P(A;{flags};FA;;;{})(A;{flags};FA;;;SY)",
        user()?
    ));
    let mut descriptor = Allocated(null_mut());
    // SAFETY: `text` is NUL-terminated, one output pointer is valid, and the other may be null.
    checked(unsafe {
        ConvertStringSecurityDescriptorToSecurityDescriptorW(
            text.as_ptr(),
            SDDL_REVISION_1,
            &raw mut descriptor.0,
            null_mut(),
        )
    })?;
    call(&SECURITY_ATTRIBUTES {
        nLength: size_of::<SECURITY_ATTRIBUTES>() as u32,
        lpSecurityDescriptor: descriptor.0,
        bInheritHandle: 0,
    })
}

/// Returns the security identifier (SID) of this process's user as a string.
fn user() -> io::Result<String> {
    let mut token = null_mut();
    // SAFETY: `token` receives a new handle, which has no other owner.
    let token = unsafe {
        checked(OpenProcessToken(
            GetCurrentProcess(),
            TOKEN_QUERY,
            &raw mut token,
        ))?;
        OwnedHandle::from_raw_handle(token)
    };
    // The SID is stored after the `TOKEN_USER` structure, and takes at most 68 bytes.
    let mut buffer = [0_u64; 16];
    let mut length = 0;
    let mut text = Allocated(null_mut());
    let size = size_of_val(&buffer) as u32;
    let information = buffer.as_mut_ptr();
    // SAFETY: the buffer is aligned for `TOKEN_USER`, and the first call fills it. The second call
    // returns a NUL-terminated string.
    let letters: Vec<u16> = unsafe {
        checked(GetTokenInformation(
            token.as_raw_handle(),
            TokenUser,
            information.cast(),
            size,
            &raw mut length,
        ))?;
        checked(ConvertSidToStringSidW(
            (*information.cast::<TOKEN_USER>()).User.Sid,
            (&raw mut text.0).cast(),
        ))?;
        (0..usize::MAX)
            .map(|index| *text.0.cast::<u16>().add(index))
            .take_while(|letter| *letter != 0)
            .collect()
    };
    Ok(String::from_utf16_lossy(&letters))
}

/// Memory that Windows allocated for a result, or null.
struct Allocated(*mut c_void);

impl Drop for Allocated {
    fn drop(&mut self) {
        // SAFETY: this value owns the memory, and the function ignores null.
        unsafe { LocalFree(self.0) };
    }
}
