//! A bank account with three replicas, and a client that checks its balance.
//!
//! The program uses only the standard library. The variable `BUG` plants a bug in the replicas.

mod account;
mod disk;
mod message;
mod replica;
mod verify;

use std::env;
use std::error::Error;
use std::process::ExitCode;

/// The replicas' addresses. The protocol relies on there being three: any two are a majority.
const REPLICAS: [&str; 3] = ["db-0.db:7000", "db-1.db:7000", "db-2.db:7000"];

/// A mistake that has no effect until something else fails.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Bug {
    /// A round builds on the copy of the peer that answers first, even if that copy is stale.
    LostUpdate,
    /// A replica answers before its state is on the disk.
    NoFsync,
    /// A deposit that is sent twice is credited twice.
    Retry,
    /// A replica answers reads alone while its wall clock says that it holds a lease.
    Lease,
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), Box<dyn Error>> {
    match env::args().nth(1).as_deref() {
        Some("replica") => Ok(replica::serve(index()?, bug()?)?),
        Some("verify") => verify::run(),
        _ => Err("the argument must be `replica` or `verify`".into()),
    }
}

fn index() -> Result<usize, Box<dyn Error>> {
    match env::var("INDEX").unwrap_or_default().parse() {
        Ok(index) if index < REPLICAS.len() => Ok(index),
        _ => Err("INDEX must be 0, 1 or 2".into()),
    }
}

fn bug() -> Result<Option<Bug>, Box<dyn Error>> {
    match env::var("BUG").unwrap_or_default().as_str() {
        "" => Ok(None),
        "lost-update" => Ok(Some(Bug::LostUpdate)),
        "no-fsync" => Ok(Some(Bug::NoFsync)),
        "retry" => Ok(Some(Bug::Retry)),
        "lease" => Ok(Some(Bug::Lease)),
        _ => Err("BUG must be empty, lost-update, no-fsync, retry or lease".into()),
    }
}
