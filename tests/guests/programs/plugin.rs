//! A library that does what its caller asks, and uses the interface of the tests' host.

use std::hint::black_box;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use exports::test::plugin::{notes, values};
use test::plugin::host;

wit_bindgen::generate!({ path: "programs/plugin.wit", world: "both" });

struct Plugin;
export!(Plugin);

static CALLS: AtomicU32 = AtomicU32::new(0);

impl Guest for Plugin {
    fn act(what: String, amount: u32) -> String {
        let calls = CALLS.fetch_add(1, Ordering::Relaxed) + 1;
        match what.as_str() {
            "whoami" => return host::whoami(),
            "count" => return host::count().to_string(),
            "tally" => return host::Tally::new(amount).add(1).to_string(),
            "version" => return std::env::var("VERSION").unwrap_or_default(),
            "text" => return "x".repeat(amount as usize),
            "read" => {
                return std::fs::read_to_string(format!("/data/{amount}")).unwrap_or_default();
            }
            "sleep" => std::thread::sleep(Duration::from_millis(amount.into())),
            "leak" => _ = black_box(Vec::<u8>::with_capacity(amount as usize)).leak(),
            "trap" => panic!("as asked"),
            "spin" => while black_box(true) {},
            "calls" => {}
            how => host::misbehave(how),
        }
        calls.to_string()
    }
}

impl values::Guest for Plugin {
    fn echo(value: values::Everything) -> values::Everything {
        value
    }

    fn echo_mixed(value: values::Mixed) -> values::Mixed {
        value
    }

    fn halve(value: f64) -> f64 {
        value / 2.0
    }

    fn nothing() {}
}

struct Note(String);

impl notes::Guest for Plugin {
    type Note = Note;
}

impl notes::GuestNote for Note {
    fn new(text: String) -> Self {
        Self(text)
    }

    fn text(&self) -> String {
        self.0.clone()
    }
}
