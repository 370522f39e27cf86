//! Reports which of its streams are terminals, and replies to each line that it reads.

use std::io::{IsTerminal as _, stderr, stdin, stdout};

fn main() {
    let terminals = [
        stdin().is_terminal(),
        stdout().is_terminal(),
        stderr().is_terminal(),
    ];
    println!(
        "terminals {terminals:?} {}",
        std::env::var("TERM").unwrap_or_default()
    );
    eprintln!("it listens");
    for line in stdin().lines() {
        println!("you said {:?}", line.unwrap());
    }
    println!("good bye");
}
