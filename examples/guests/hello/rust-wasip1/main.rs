//! A core module for WASI 0.1 that prints a line every minute.

use std::time::Duration;

fn main() {
    println!("starting");
    loop {
        std::thread::sleep(Duration::from_mins(1));
        println!("Hello from Rust");
    }
}
