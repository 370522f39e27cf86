//! Prints its configuration and writes a log line.

use coracle_test_guests::wasi::config::store;
use coracle_test_guests::wasi::logging::logging::{Level, log};

fn main() {
    println!("color {:?}", store::get("COLOR"));
    println!("nothing {:?}", store::get("nothing"));
    println!("all {:?}", store::get_all());
    // A container without this file needs no termination message.
    let _ = std::fs::write("/dev/termination-log", format!("{:?}", store::get("COLOR")));
    log(Level::Warn, "tests", "two\nlines");
    log(Level::Info, "", "no context");
}
