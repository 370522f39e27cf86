//! Prints everything that could differ between two runs: files, their times, numbers and order,
//! credentials, random numbers, the speed of its own code, and what other pods send.
//!
//! The first argument is its name. With a second, it also talks to the Service of that name.

use std::ffi::{CString, c_char};
use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant, SystemTime};

const ROUNDS: u32 = 6;
const PORT: u16 = 7000;
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

unsafe extern "C" {
    fn stat(path: *const c_char, out: *mut u64) -> i32;
}

fn main() {
    let mut arguments = std::env::args().skip(1);
    let name = arguments.next().expect("the first argument is a name");
    let peers = arguments.next().map(Peers::new);
    for file in ["token", "ca.crt"] {
        let path = format!("{ACCOUNT}/{file}");
        let text = fs::read_to_string(&path).unwrap();
        println!("{file} {text:?} {}", describe(&path));
    }
    // Give the Service time to get its endpoints.
    std::thread::sleep(Duration::from_secs(1));
    for round in 0..ROUNDS {
        change_files(&name, round);
        if let Some(peers) = &peers {
            peers.talk(&format!("{name} in round {round}"));
        }
        std::thread::sleep(Duration::from_millis(100 + random() % 100));
    }
    // The clock moves at the end of a slice, so this count shows how much fuel has been used.
    let began = Instant::now();
    let spins = (0..).take_while(|_| began.elapsed().is_zero()).count();
    println!("done after {spins} spins");
    std::thread::sleep(Duration::from_secs(3_600));
}

fn random() -> u64 {
    RandomState::new().hash_one(0)
}

/// The standard library has no stable way to get an inode number in WASI.
fn inode(path: &str) -> Option<u64> {
    let path = CString::new(path).unwrap();
    let mut found = [0; 32];
    // SAFETY: the path ends in a zero, and the buffer is larger than a `struct stat`.
    let result = unsafe { stat(path.as_ptr(), found.as_mut_ptr()) };
    (result == 0).then_some(found[1])
}

/// Another container may have removed the file in the meantime.
fn describe(path: &str) -> String {
    let Ok(found) = fs::metadata(path) else {
        return "is gone".to_owned();
    };
    let times = [found.created(), found.accessed(), found.modified()];
    let times = times.map(|time| time.ok()?.duration_since(SystemTime::UNIX_EPOCH).ok());
    format!("{:?} {} {times:?}", inode(path), found.len())
}

fn shared_names() -> std::io::Result<Vec<String>> {
    fs::read_dir("/shared")?
        .map(|entry| Ok(entry?.file_name().into_string().unwrap()))
        .collect()
}

fn change_files(name: &str, round: u32) {
    let mut options = OpenOptions::new();
    let mut log = options
        .create(true)
        .append(true)
        .open("/shared/log")
        .unwrap();
    let before = SystemTime::now();
    log.write_all(format!("{name}-{round} ").as_bytes())
        .unwrap();
    let modified = log.metadata().unwrap().modified().unwrap();
    assert!(
        (before..=SystemTime::now()).contains(&modified),
        "{modified:?}"
    );

    let unfinished = format!("/shared/{:x}", random());
    let finished = format!("/shared/{name}-{round}");
    fs::write(&unfinished, name).unwrap();
    let number = inode(&unfinished);
    fs::rename(&unfinished, &finished).unwrap();
    assert_eq!(inode(&finished), number);

    let chosen = SystemTime::UNIX_EPOCH + Duration::from_secs(round.into());
    let file = File::options().write(true).open(&finished).unwrap();
    file.set_modified(chosen).unwrap();
    assert_eq!(fs::metadata(&finished).unwrap().modified().unwrap(), chosen);
    if round >= 2 {
        fs::remove_file(format!("/shared/{name}-{}", round - 2)).unwrap();
    }

    // For WASI 0.2, wasi-libc looks up each entry, and fails if the other container has just
    // removed it. That container then sleeps, so a second attempt succeeds.
    let names = shared_names().or_else(|_| shared_names()).unwrap();
    assert!(names.is_sorted(), "{names:?}");
    println!("{names:?} {}", fs::read_to_string("/shared/log").unwrap());
    for path in ["/shared", "/shared/log", &finished] {
        println!("{path} {}", describe(path));
    }
}

struct Peers {
    service: String,
    datagrams: UdpSocket,
    listener: TcpListener,
}

impl Peers {
    fn new(service: String) -> Self {
        let datagrams = UdpSocket::bind(("0.0.0.0", PORT)).unwrap();
        let listener = TcpListener::bind(("0.0.0.0", PORT)).unwrap();
        datagrams.set_nonblocking(true).unwrap();
        listener.set_nonblocking(true).unwrap();
        Self {
            service,
            datagrams,
            listener,
        }
    }

    /// Sending fails until the Service has endpoints.
    fn talk(&self, message: &str) {
        let service = (self.service.as_str(), PORT);
        let sent = self.datagrams.send_to(message.as_bytes(), service);
        let connected = TcpStream::connect(service);
        let written = connected.and_then(|mut stream| stream.write_all(message.as_bytes()));
        println!("sent {sent:?} {written:?}");
        let mut buffer = [0; 64];
        while let Ok((count, from)) = self.datagrams.recv_from(&mut buffer) {
            println!(
                "heard {:?} from {from}",
                String::from_utf8_lossy(&buffer[..count])
            );
        }
        while let Ok((mut stream, from)) = self.listener.accept() {
            let mut text = String::new();
            let read = stream.read_to_string(&mut text);
            println!("accepted {text:?} {read:?} from {from}");
        }
    }
}
