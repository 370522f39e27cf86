//! Runs steps on files, such as `read:/a` or `rename:/a:/b`, and prints a line for each: its text, `ok`, or `fails`.

use std::ffi::{CString, c_char, c_int};
use std::fs;
use std::io::{self, Write as _};

unsafe extern "C" {
    /// The standard library makes no links on WASI; the C library does.
    fn symlink(target: *const c_char, path: *const c_char) -> c_int;
}

pub fn run(steps: &[String]) {
    for step in steps {
        println!("{}", one(&step.split(':').collect::<Vec<_>>()).unwrap_or_else(|_| "fails".into()));
    }
}

fn one(words: &[&str]) -> io::Result<String> {
    match *words {
        ["read", path] => return fs::read_to_string(path),
        ["size", path] => return Ok(fs::metadata(path)?.len().to_string()),
        ["readlink", path] => return Ok(fs::read_link(path)?.display().to_string()),
        ["list", path] => {
            let mut names: Vec<_> = fs::read_dir(path)?.map(|entry| entry.unwrap().file_name()).collect();
            names.sort();
            return Ok(names.join(" ".as_ref()).into_string().unwrap());
        }
        ["append", path] => {
            let mut file = fs::OpenOptions::new().append(true).create(true).open(path)?;
            file.write_all(b"+")?;
            file.sync_all()?;
        }
        ["mkdir", path] => fs::create_dir(path)?,
        ["rmdir", path] => fs::remove_dir(path)?,
        ["remove", path] => fs::remove_file(path)?,
        ["rename", from, to] => fs::rename(from, to)?,
        ["link", from, to] => fs::hard_link(from, to)?,
        ["symlink", target, path] => {
            // SAFETY: both are texts with an end.
            if unsafe { symlink(CString::new(target)?.as_ptr(), CString::new(path)?.as_ptr()) } != 0 {
                return Err(io::Error::last_os_error());
            }
        }
        ["hoard", path] => {
            let kept: Vec<_> = std::iter::from_fn(|| fs::File::open(path).ok()).collect();
            println!("{:?} after {}", fs::File::open(path).unwrap_err().raw_os_error(), kept.len());
            std::thread::sleep(std::time::Duration::from_secs(3_600));
        }
        _ => panic!("no such step: {words:?}"),
    }
    Ok("ok".into())
}
