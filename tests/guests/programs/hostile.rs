//! Tries to access more than it was given. Its argument selects the attack, and a volume is mounted
//! at `/data`.

use std::ffi::{CString, c_char, c_int};
use std::fs;

#[path = "../../../crates/runtimes/runtime-wasm/tests/programs/steps.rs"]
mod steps;

unsafe extern "C" {
    /// Rust's standard library cannot create symlinks on WASI, but the C library can.
    fn symlink(target: *const c_char, path: *const c_char) -> c_int;
}

/// A path to the machine's directories above the volume.
const UP: &str = "../../../..";

fn link(target: &str, path: &str) {
    let target = CString::new(target).unwrap();
    let path = CString::new(path).unwrap();
    // SAFETY: both pointers are to NUL-terminated strings.
    let _ = unsafe { symlink(target.as_ptr(), path.as_ptr()) };
}

fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    match words[0].as_str() {
        "escape" => escape(),
        "swap" => swap(
            words[1].parse().unwrap(),
            words.get(2).map_or(UP, String::as_str),
        ),
        "steps" => steps::run(&words[1..]),
        "fill" => fill(),
        "look" => look(words[1].parse().unwrap()),
        "wait" => drop(fs::read("/data/pipe")),
        "open" => open(words.get(1).map_or(100, |often| often.parse().unwrap())),
        other => panic!("no such task: {other}"),
    }
}

/// Writes to one stream until it fails and prints the cause, then makes room and writes again.
fn fill() {
    use wasip2::filesystem::types::{DescriptorFlags, OpenFlags, PathFlags, filesystem_error_code};
    use wasip2::io::streams::StreamError;

    let (root, _) = wasip2::filesystem::preopens::get_directories().remove(0);
    let file = root
        .open_at(
            PathFlags::empty(),
            "log",
            OpenFlags::CREATE,
            DescriptorFlags::WRITE,
        )
        .unwrap();
    let stream = file.append_via_stream().unwrap();
    let failure = (0..1_000).find_map(|_| stream.blocking_write_and_flush(&[1; 4_096]).err());
    let Some(StreamError::LastOperationFailed(error)) = failure else {
        panic!("{failure:?}")
    };
    println!("{}", filesystem_error_code(&error).unwrap().name());
    file.set_size(0).unwrap();
    stream.blocking_write_and_flush(&[1; 4_096]).unwrap();
}

/// Tries every way of naming a file outside the volume.
fn escape() {
    link("/etc", "/data/absolute");
    link(UP, "/data/up");
    fs::create_dir("/data/directory").unwrap();
    link(&format!("../{UP}"), "/data/directory/up");
    for path in [
        "/etc/passwd",
        "/data/../../../../../secret",
        "/data/directory/../../../../../../secret",
        "/data/absolute/passwd",
        "/data/up/secret",
        "/data/directory/up/secret",
        "../../../../secret",
        "/tmp/../../secret",
    ] {
        println!(
            "{path} {}",
            if fs::read(path).is_ok() {
                "is read"
            } else {
                "is not there"
            }
        );
        assert!(fs::write(path, "mine").is_err(), "{path} is written");
    }
    fs::write("/data/file", "mine").unwrap();
    assert!(fs::rename("/data/file", "/data/up/file").is_err());
    assert!(fs::hard_link("/data/up/secret", "/data/secret").is_err());
}

/// Repeatedly swaps a directory with a symlink that leads outside the volume.
fn swap(rounds: u32, outside: &str) {
    fs::create_dir_all("/data/inside").unwrap();
    fs::write("/data/inside/secret", "inside").unwrap();
    link(outside, "/data/outside");
    println!("it begins");
    for _ in 0..rounds {
        let _ = fs::rename("/data/inside", "/data/spot");
        let _ = fs::rename("/data/spot", "/data/inside");
        let _ = fs::rename("/data/outside", "/data/spot");
        let _ = fs::rename("/data/spot", "/data/outside");
    }
}

/// Reads through that path while it is being swapped.
fn look(rounds: u32) {
    let mut inside = 0;
    let mut outside = 0;
    for _ in 0..rounds {
        match fs::read_to_string("/data/spot/secret").as_deref() {
            Ok("inside") => inside += 1,
            Ok(_) => outside += 1,
            Err(_) => {}
        }
    }
    println!(
        "{} inside, {outside} outside",
        if inside > 0 { "some" } else { "none" }
    );
}

/// Opens files without closing them, and prints the count after every `often` files.
fn open(often: usize) {
    fs::write("/data/file", "x").unwrap();
    let mut kept = Vec::new();
    while let Ok(file) = fs::File::open("/data/file") {
        kept.push(file);
        if kept.len() % often == 0 {
            println!("{} are open", kept.len());
        }
    }
    println!("no more than {}", kept.len());
}
