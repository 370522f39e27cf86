//! A WASI 0.2 service that can prepare its greeting in advance.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use wasip2::http::types::{
    Fields, IncomingRequest, OutgoingBody, OutgoingResponse, ResponseOutparam,
};

wit_bindgen::generate!({
    inline: "package test:greeter; world greeter {
        export prepare: func() -> result<_, string>;
        export double: func(number: u32) -> u32;
    }",
});

static GREETING: OnceLock<String> = OnceLock::new();
static REQUESTS: AtomicU32 = AtomicU32::new(0);

struct Greeter;
export!(Greeter);
wasip2::http::proxy::export!(Greeter);

impl Guest for Greeter {
    /// Some names make it misbehave.
    fn prepare() -> Result<(), String> {
        let name = std::env::var("NAME").unwrap_or_default();
        match name.as_str() {
            "refuse" => return Err("no greeting".into()),
            "trap" => std::arch::wasm32::unreachable(),
            "exit" => std::process::exit(0),
            "panic" => panic!("no greeting today"),
            "open" => std::mem::forget(std::fs::File::create("/tmp/open").unwrap()),
            "files" => {
                println!("preparing");
                std::thread::sleep(Duration::from_millis(1));
                std::fs::write("/tmp/note", "prepared").unwrap();
                eprintln!("{}", std::fs::read_to_string("/tmp/note").unwrap());
            }
            "grow" => drop(std::hint::black_box(vec![0_u8; 128 << 20])),
            "sleep" => std::thread::sleep(Duration::from_secs(3_600)),
            _ => {}
        }
        let number = wasip2::random::random::get_random_u64();
        GREETING.set(format!("hello {name} {number}"))
    }

    fn double(number: u32) -> u32 {
        2 * number
    }
}

impl wasip2::exports::http::incoming_handler::Guest for Greeter {
    fn handle(_request: IncomingRequest, out: ResponseOutparam) {
        let greeting = GREETING.get().map_or("unprepared", String::as_str);
        if greeting.starts_with("hello files") {
            assert_eq!(std::fs::read_to_string("/tmp/note").unwrap(), "prepared");
            println!("greeting");
        }
        let earlier = REQUESTS.fetch_add(1, Ordering::Relaxed);
        let text = format!("{greeting} after {earlier} requests");
        let response = OutgoingResponse::new(Fields::new());
        let body = response.body().unwrap();
        ResponseOutparam::set(out, Ok(response));
        let stream = body.write().unwrap();
        stream.blocking_write_and_flush(text.as_bytes()).unwrap();
        drop(stream);
        OutgoingBody::finish(body, None).unwrap();
    }
}
