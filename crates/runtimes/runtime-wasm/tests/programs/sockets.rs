//! Exercises the standard library's sockets and prints the results. The arguments choose the task.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::time::{Duration, SystemTime};

/// Prints a message, and also stores it as the container's termination message.
macro_rules! say {
    ($($words:tt)*) => {
        let words = format!($($words)*);
        println!("{words}");
        let _ = std::fs::write("/dev/termination-log", &words);
    };
}

fn main() {
    let args: Vec<String> = std::env::args().collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    let done = match words.as_slice() {
        [_, "serve", address] => serve(address),
        [_, "give-up", address] => give_up(address),
        [_, "hold", address] => hold(address),
        [_, "greet", address] => greet(address),
        [_, "pour", address, count] => pour(address, count.parse().unwrap()),
        [_, "ask", to, question] => ask(to, question),
        [_, "insist", to, question] => insist(to, question),
        [_, "take", to, count] => take(to, count.parse().unwrap()),
        [_, "lookup", name] => lookup(name),
        [_, "udp-serve", address] => udp_serve(address),
        [_, "udp-ask", to, question] => udp_ask(to, question),
        [_, "udp-insist", to, question] => udp_insist(to, question),
        [_, "udp-count", peer, start] => udp_count(peer, start.parse().unwrap()),
        [_, "crowd", to] => crowd(to),
        [_, "many"] => many(),
        other => panic!("no such task: {other:?}"),
    };
    if let Err(error) = done {
        say!("error {:?}", error.kind());
        std::process::exit(1);
    }
}

/// Replies to each line with its sender's address.
fn serve(address: &str) -> std::io::Result<()> {
    let listener = TcpListener::bind(address)?;
    say!("listening at {}", listener.local_addr()?);
    loop {
        let (mut stream, peer) = listener.accept()?;
        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line)?;
        let answer = format!(
            "{} heard {:?} from {}\n",
            std::env::var("HOSTNAME").unwrap(),
            line.trim(),
            peer.ip()
        );
        // A client that only probes the port does not read the reply.
        let _ = stream.write_all(answer.as_bytes());
    }
}

/// Connects until the node has no socket for it, and prints the count.
fn crowd(to: &str) -> std::io::Result<()> {
    // The C library opens the guest's directories on first use, which also takes a descriptor.
    std::fs::metadata("/")?;
    let mut kept = Vec::new();
    loop {
        match TcpStream::connect(to) {
            Ok(stream) => kept.push(stream),
            // The listener's backlog is full.
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => {}
            Err(_) => return Ok(println!("{}", kept.len())),
        }
    }
}

/// Listens for longer than a probe's period, and panics without having accepted a connection.
fn give_up(address: &str) -> std::io::Result<()> {
    let _listener = TcpListener::bind(address)?;
    std::thread::sleep(Duration::from_millis(2500));
    panic!("no database");
}

/// Keeps every connection.
fn hold(address: &str) -> std::io::Result<()> {
    let listener = TcpListener::bind(address)?;
    say!("listening at {}", listener.local_addr()?);
    let mut kept = Vec::new();
    loop {
        kept.push(listener.accept()?);
    }
}

/// Echoes one byte of every connection, and keeps it. At the limit, it waits for the oldest to end.
fn greet(address: &str) -> std::io::Result<()> {
    let listener = TcpListener::bind(address)?;
    say!("listening at {}", listener.local_addr()?);
    let mut kept: Vec<TcpStream> = Vec::new();
    loop {
        let Ok((mut stream, _)) = listener.accept() else {
            kept.remove(0).read_to_end(&mut Vec::new())?;
            continue;
        };
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        stream.write_all(&byte)?;
        kept.push(stream);
    }
}

/// Sends `count` bytes to the first client, and prints how many it received.
fn pour(address: &str, count: usize) -> std::io::Result<()> {
    let listener = TcpListener::bind(address)?;
    say!("listening at {}", listener.local_addr()?);
    let (mut stream, _) = listener.accept()?;
    let bytes: Vec<u8> = (0..count).map(|number| number as u8).collect();
    stream.write_all(&bytes)?;
    stream.shutdown(Shutdown::Write)?;
    let mut back = Vec::new();
    stream.read_to_end(&mut back)?;
    say!(
        "poured {count}, back {}, the same: {}",
        back.len(),
        back == bytes
    );
    Ok(())
}

fn ask(to: &str, question: &str) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(to)?;
    stream.write_all(question.as_bytes())?;
    stream.shutdown(Shutdown::Write)?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    say!(
        "from {} at {}: {}",
        stream.peer_addr()?,
        stream.local_addr()?.ip(),
        answer.trim()
    );
    Ok(())
}

/// Retries until a server listens.
fn insist(to: &str, question: &str) -> std::io::Result<()> {
    while ask(to, question).is_err() {
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

/// Opens `count` connections, and keeps them.
fn take(to: &str, count: usize) -> std::io::Result<()> {
    let mut kept = Vec::new();
    for _ in 0..count {
        kept.push(TcpStream::connect(to)?);
    }
    say!("took {}", kept.len());
    Ok(())
}

fn lookup(name: &str) -> std::io::Result<()> {
    let found: Vec<_> = (name, 80)
        .to_socket_addrs()?
        .map(|address| address.ip())
        .collect();
    say!("{name} is {found:?}");
    Ok(())
}

/// Replies to each datagram.
fn udp_serve(address: &str) -> std::io::Result<()> {
    let socket = UdpSocket::bind(address)?;
    say!("bound to {}", socket.local_addr()?);
    let mut buffer = vec![0; 70_000];
    loop {
        let (length, peer) = socket.recv_from(&mut buffer)?;
        let word = String::from_utf8_lossy(&buffer[..length.min(20)]).into_owned();
        let answer = format!(
            "heard {word:?}, {length} bytes, from {}:{}",
            peer.ip(),
            peer.port()
        );
        socket.send_to(answer.as_bytes(), peer)?;
    }
}

/// Sends a datagram from port 6000 and waits for the reply.
fn udp_ask(to: &str, question: &str) -> std::io::Result<()> {
    let socket = UdpSocket::bind("0.0.0.0:6000")?;
    let question = match question.strip_prefix("long:") {
        Some(length) => vec![b'x'; length.parse().unwrap()],
        None => question.as_bytes().to_vec(),
    };
    socket.connect(to)?;
    socket.send(&question)?;
    let mut buffer = vec![0; 1_000];
    let length = socket.recv(&mut buffer)?;
    say!("{}", String::from_utf8_lossy(&buffer[..length]));
    Ok(())
}

/// Keeps sending until there is a reply.
fn udp_insist(to: &str, question: &str) -> std::io::Result<()> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.set_nonblocking(true)?;
    let mut buffer = vec![0; 1_000];
    loop {
        // The name may not resolve yet.
        let _ = socket.send_to(question.as_bytes(), to);
        std::thread::sleep(Duration::from_millis(50));
        if let Ok((length, _)) = socket.recv_from(&mut buffer) {
            say!("{}", String::from_utf8_lossy(&buffer[..length]));
            return Ok(());
        }
    }
}

/// Sends the numbers below 20 to a peer that does the same, and prints those that arrive. Both
/// begin at `start`, in seconds since 1970, and send one number every 100 ms.
fn udp_count(peer: &str, start: u64) -> std::io::Result<()> {
    let socket = UdpSocket::bind("0.0.0.0:7000")?;
    socket.set_nonblocking(true)?;
    let sleep_until = |millis: u64| {
        let due = SystemTime::UNIX_EPOCH + Duration::from_millis(millis);
        std::thread::sleep(due.duration_since(SystemTime::now()).unwrap_or_default());
    };
    sleep_until((start - 1) * 1_000);
    let peer = peer.to_socket_addrs()?.next().unwrap();
    for number in 0..20_u8 {
        sleep_until(start * 1_000 + u64::from(number) * 100);
        socket.send_to(&[number], peer)?;
    }
    sleep_until((start + 5) * 1_000);
    let mut arrived = Vec::new();
    let mut buffer = [0_u8];
    while socket.recv_from(&mut buffer).is_ok() {
        arrived.push(buffer[0]);
    }
    say!("{arrived:?}");
    Ok(())
}

/// Binds sockets until it hits the limit.
fn many() -> std::io::Result<()> {
    let mut kept = Vec::new();
    loop {
        match UdpSocket::bind("0.0.0.0:0") {
            Ok(socket) => kept.push(socket),
            Err(error) => {
                say!(
                    "{} sockets, then {:?}",
                    kept.len(),
                    error.raw_os_error().is_some()
                );
                return Ok(());
            }
        }
    }
}
