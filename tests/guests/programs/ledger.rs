//! A server that stores rows. `GET /add/ROW,ROW` adds some, and every response lists all of them,
//! one per line. The argument says where they are:
//!
//! - `file`: in `/data/rows`, which is synced before the response.
//! - `database`: in SQLite.
//! - `memory`: in memory, until `GET /save` turns this into `file`. Like Redis, it relies on being
//!   allowed to save when it stops. A row that is only in memory is listed as `ROW unsaved`.
//!
//! It also builds for a container, where it has no database.

use std::fs::{self, OpenOptions};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

#[cfg(target_family = "wasm")]
use self::fermyon::spin::sqlite::{Connection, Error, Value};

#[cfg(target_family = "wasm")]
wit_bindgen::generate!({ path: "../../examples/todo/wit" });

const FILE: &str = "/data/rows";

enum Store {
    File,
    #[cfg(target_family = "wasm")]
    Database,
    Memory {
        unsaved: String,
    },
}

fn main() -> io::Result<()> {
    let mut store = match std::env::args().next_back().as_deref() {
        Some("file") => Store::File,
        #[cfg(target_family = "wasm")]
        Some("database") => Store::Database,
        Some("memory") => Store::Memory {
            unsaved: String::new(),
        },
        _ => panic!("the argument is file, database or memory"),
    };
    for client in TcpListener::bind((Ipv4Addr::UNSPECIFIED, 8080))?.incoming() {
        if let Err(error) = answer(&client?, &mut store) {
            eprintln!("{error}");
        }
    }
    Ok(())
}

fn answer(mut client: &TcpStream, store: &mut Store) -> io::Result<()> {
    let lines = BufReader::new(client).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let path = head.first().and_then(|line| line.split(' ').nth(1));
    let (status, body) = match store.handle(path.unwrap_or_default()) {
        Ok(rows) => ("200 OK", rows),
        Err(error) => ("500 Internal Server Error", error.to_string()),
    };
    let length = body.len();
    let response =
        format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
    client.write_all(response.as_bytes())
}

impl Store {
    fn handle(&mut self, path: &str) -> io::Result<String> {
        let added = match path.strip_prefix("/add/") {
            Some(rows) => rows.replace(',', "\n") + "\n",
            None => String::new(),
        };
        match self {
            Self::File => append(&added),
            #[cfg(target_family = "wasm")]
            Self::Database => insert(&added).map_err(io::Error::other),
            Self::Memory { unsaved } if path == "/save" => {
                let rows = append(unsaved)?;
                *self = Self::File;
                Ok(rows)
            }
            Self::Memory { unsaved } => {
                unsaved.push_str(&added);
                Ok(read()? + &unsaved.replace('\n', " unsaved\n"))
            }
        }
    }
}

fn read() -> io::Result<String> {
    match fs::read_to_string(FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        result => result,
    }
}

fn append(lines: &str) -> io::Result<String> {
    if !lines.is_empty() {
        let mut file = OpenOptions::new().create(true).append(true).open(FILE)?;
        file.write_all(lines.as_bytes())?;
        file.sync_all()?;
    }
    read()
}

#[cfg(target_family = "wasm")]
fn insert(lines: &str) -> Result<String, Error> {
    let database = Connection::open("default")?;
    database.execute("CREATE TABLE IF NOT EXISTS ledger (lines)", &[])?;
    if !lines.is_empty() {
        let lines = Value::Text(lines.to_owned());
        database.execute("INSERT INTO ledger VALUES (?)", &[lines])?;
    }
    let result = database.execute("SELECT group_concat(lines, '') FROM ledger", &[])?;
    Ok(match &result.rows[0].values[0] {
        Value::Text(rows) => rows.clone(),
        _ => String::new(),
    })
}
