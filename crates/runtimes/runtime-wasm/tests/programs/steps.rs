//! Runs steps on files, such as `read:/a` or `rename:/a:/b`, and prints a line for each: its text,
//! `ok`, `full`, `cross-device`, or `fails` for any other error. Sizes and offsets are in KiB.

use std::ffi::{CString, c_char, c_int};
use std::fs;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::time::{Duration, UNIX_EPOCH};

const EIO: i32 = 29;
const ENOSPC: i32 = 51;
const EXDEV: i32 = 75;
const AT_FDCWD: c_int = -2;

unsafe extern "C" {
    /// The standard library cannot create symbolic links on WASI, but the C library can.
    fn symlink(target: *const c_char, path: *const c_char) -> c_int;
    fn pwrite(fd: c_int, bytes: *const u8, count: usize, offset: u64) -> isize;
    fn pread(fd: c_int, bytes: *mut u8, count: usize, offset: u64) -> isize;
    /// Each of the two times has its seconds, and then its nanoseconds with their padding.
    fn utimensat(
        fd: c_int,
        path: *const c_char,
        times: *const [[i64; 2]; 2],
        flags: c_int,
    ) -> c_int;
}

pub fn run(steps: &[String]) {
    let mut held = Vec::new();
    for step in steps {
        match one(&step.split(':').collect::<Vec<_>>(), &mut held) {
            Ok(text) => println!("{text}"),
            Err(error) if error.raw_os_error() == Some(ENOSPC) => println!("full"),
            // On WASI 0.2, wasi-libc drops the cause of a failed write. `hostile fill` asks for it.
            Err(error) if cfg!(target_env = "p2") && error.raw_os_error() == Some(EIO) => {
                println!("full")
            }
            Err(error) if error.raw_os_error() == Some(EXDEV) => println!("cross-device"),
            Err(_) => println!("fails"),
        }
    }
}

fn bytes(kibibytes: &str) -> u64 {
    kibibytes.parse::<u64>().unwrap() << 10
}

/// Returns the length and a hash of some bytes.
fn digest(bytes: &[u8]) -> String {
    let mix = |hash: u32, byte: &u8| hash.wrapping_mul(31).wrapping_add((*byte).into());
    format!("{} {}", bytes.len(), bytes.iter().fold(0, mix))
}

fn one(words: &[&str], held: &mut Vec<fs::File>) -> io::Result<String> {
    let for_writing = |path| fs::OpenOptions::new().write(true).open(path);
    match *words {
        ["read", path] => return fs::read_to_string(path),
        ["size", path] => return Ok(fs::metadata(path)?.len().to_string()),
        ["digest", path] => return Ok(digest(&fs::read(path)?)),
        ["digest-held", _] => {
            let mut bytes = Vec::new();
            if let Some(file) = held.last_mut() {
                file.rewind()?;
                file.read_to_end(&mut bytes)?;
            }
            return Ok(digest(&bytes));
        }
        // Without `take`, the library would seek, which opens a new stream on WASI 0.2.
        ["read-held", _] => return io::read_to_string(held.last().unwrap().take(1024)),
        [step @ ("alternate" | "alternate-with-seek"), path] => {
            fs::write(path, "aabbcc")?;
            let mut file = fs::OpenOptions::new().read(true).write(true).open(path)?;
            file.write_all(b"11")?;
            file.read_exact(&mut [0; 2])?;
            if step == "alternate-with-seek" {
                file.seek(io::SeekFrom::Start(4))?;
            }
            file.write_all(b"22")?;
            return fs::read_to_string(path);
        }
        // Reads, writes and seeks at random, and compares each result with that in memory.
        ["shuffle", path] => {
            fs::write(path, "")?;
            let mut file = fs::OpenOptions::new().read(true).write(true).open(path)?;
            let mut model = io::Cursor::new(Vec::new());
            let mut state = 1_u32;
            for step in 0..2_000_u32 {
                state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                let number = u64::from(state >> 16);
                let length = number as usize / 8 % 5;
                match number % 8 {
                    0 => {
                        let to =
                            io::SeekFrom::Start(number / 8 % (model.get_ref().len() as u64 + 1));
                        file.seek(to)?;
                        model.seek(to)?;
                    }
                    1 => assert_eq!(file.stream_position()?, model.position(), "step {step}"),
                    2..=4 => {
                        file.write_all(&step.to_le_bytes()[..length])?;
                        model.write_all(&step.to_le_bytes()[..length])?;
                    }
                    _ => {
                        let [mut read, mut expected] = [[0; 4]; 2];
                        let count = file.read(&mut read[..length])?;
                        assert_eq!(count, model.read(&mut expected[..length])?, "step {step}");
                        assert_eq!(read, expected, "step {step}");
                    }
                }
            }
            assert!(fs::read(path)? == model.into_inner());
            return Ok("ok".to_owned());
        }
        ["read-journal", path] => {
            let mut file = fs::OpenOptions::new().read(true).append(true).open(path)?;
            let mut text = String::new();
            file.read_to_string(&mut text)?;
            return Ok(text);
        }
        ["peek", offset, path] => {
            let file = fs::File::open(path)?;
            let mut byte = [0];
            // SAFETY: the buffer has one byte.
            let count = unsafe { pread(file.as_raw_fd(), byte.as_mut_ptr(), 1, bytes(offset)) };
            let count = usize::try_from(count).map_err(|_| io::Error::last_os_error())?;
            return Ok(digest(&byte[..count]));
        }
        ["modified", path] => {
            let since = fs::metadata(path)?.modified()?.duration_since(UNIX_EPOCH);
            return Ok(since.unwrap().as_secs().to_string());
        }
        ["date", seconds, path] => {
            let time = UNIX_EPOCH + Duration::from_secs(seconds.parse().unwrap());
            for_writing(path)?.set_modified(time)?;
        }
        ["date-at", seconds, path] => {
            let times = [[seconds.parse::<i64>().unwrap(), 0]; 2];
            // SAFETY: the path is NUL-terminated, and there are two times.
            if unsafe { utimensat(AT_FDCWD, CString::new(path)?.as_ptr(), &times, 0) } != 0 {
                return Err(io::Error::last_os_error());
            }
        }
        ["readlink", path] => return Ok(fs::read_link(path)?.display().to_string()),
        ["list", path] => {
            let mut names: Vec<_> = fs::read_dir(path)?
                .map(|entry| entry.unwrap().file_name())
                .collect();
            names.sort();
            return Ok(names.join(" ".as_ref()).into_string().unwrap());
        }
        ["append", path] => {
            let mut file = fs::OpenOptions::new()
                .append(true)
                .create(true)
                .open(path)?;
            file.write_all(b"+")?;
            file.sync_all()?;
        }
        ["write", size, path] => fs::write(path, vec![1; bytes(size) as usize])?,
        ["extend", size, path] => {
            fs::OpenOptions::new()
                .append(true)
                .open(path)?
                .write_all(&vec![1; bytes(size) as usize])?;
        }
        ["pwrite", offset, path] => {
            let file = for_writing(path)?;
            // SAFETY: the buffer has one byte.
            if unsafe { pwrite(file.as_raw_fd(), b"+".as_ptr(), 1, bytes(offset)) } < 0 {
                return Err(io::Error::last_os_error());
            }
        }
        ["resize", size, path] => for_writing(path)?.set_len(bytes(size))?,
        ["touch", count, prefix] => {
            for number in 0..count.parse::<u32>().unwrap() {
                fs::File::create_new(format!("{prefix}{number}"))?;
            }
        }
        ["sync", path] => fs::File::open(path)?.sync_all()?,
        ["sync-data", path] => fs::File::open(path)?.sync_data()?,
        ["sleep", seconds, _] => {
            std::thread::sleep(std::time::Duration::from_secs(seconds.parse().unwrap()));
        }
        ["hold", path] => held.push(fs::File::open(path)?),
        ["close", _] => held.clear(),
        ["mkdir", path] => fs::create_dir(path)?,
        ["rmdir", path] => fs::remove_dir(path)?,
        ["remove", path] => fs::remove_file(path)?,
        ["rename", from, to] => fs::rename(from, to)?,
        ["link", from, to] => fs::hard_link(from, to)?,
        ["symlink", target, path] => {
            // SAFETY: both arguments are NUL-terminated strings.
            if unsafe { symlink(CString::new(target)?.as_ptr(), CString::new(path)?.as_ptr()) } != 0
            {
                return Err(io::Error::last_os_error());
            }
        }
        ["hoard", path] => {
            let kept: Vec<_> = std::iter::from_fn(|| fs::File::open(path).ok()).collect();
            println!(
                "{:?} after {}",
                fs::File::open(path).unwrap_err().raw_os_error(),
                kept.len()
            );
            std::thread::sleep(std::time::Duration::from_secs(3_600));
        }
        _ => panic!("no such step: {words:?}"),
    }
    Ok("ok".into())
}
