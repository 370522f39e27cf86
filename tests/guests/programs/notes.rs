//! A server with state in a volume. `GET /add/WORD` appends a word to `/data/notes` and syncs it,
//! and the response is the whole file. `GET /fill` responds with how many MiB fit in another file.
//! `GET /store/N` writes N MiB of distinct blocks to that file, and `GET /delete` removes it. Both sync.
//!
//! It needs only the standard library, so `rustc` builds it alone.

use std::fs::{self, OpenOptions};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};

const FILE: &str = "/data/notes";
const FILLER: &str = "/data/filler";
const FILLER_MEBIBYTES_MAX: usize = 64;

fn main() -> io::Result<()> {
    for client in TcpListener::bind("0.0.0.0:8080")?.incoming() {
        if let Err(error) = answer(&client?) {
            eprintln!("{error}");
        }
    }
    Ok(())
}

fn answer(mut client: &TcpStream) -> io::Result<()> {
    let head = BufReader::new(client)
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty());
    let head: Vec<String> = head.collect();
    let path = head
        .first()
        .and_then(|line| line.split(' ').nth(1))
        .unwrap_or_default();
    let mut file = OpenOptions::new().create(true).append(true).open(FILE)?;
    if let Some(word) = path.strip_prefix("/add/") {
        file.write_all(format!("{word}\n").as_bytes())?;
        file.sync_all()?;
    }
    if let Some(mebibytes) = path.strip_prefix("/store/") {
        store(mebibytes.parse().map_err(io::Error::other)?)?;
    }
    if path == "/delete" {
        fs::remove_file(FILLER)?;
        file.sync_all()?;
    }
    let notes = if path == "/fill" {
        fill()?.to_string()
    } else {
        fs::read_to_string(FILE)?
    };
    write!(
        client,
        "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{notes}",
        notes.len()
    )
}

fn store(mebibytes: u64) -> io::Result<()> {
    let mut file = fs::File::create(FILLER)?;
    for number in 0..mebibytes * 16 {
        file.write_all(&number.to_le_bytes().repeat(8 << 10))?;
    }
    file.sync_all()
}

fn fill() -> io::Result<usize> {
    let mut file = fs::File::create(FILLER)?;
    let mebibyte = vec![b'x'; 1 << 20];
    let written = (0..FILLER_MEBIBYTES_MAX).take_while(|_| file.write_all(&mebibyte).is_ok());
    Ok(written.count())
}
