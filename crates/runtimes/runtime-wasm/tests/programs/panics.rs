//! Panics in a function of its own.

fn main() {
    parse_port("http");
}

#[inline(never)]
fn parse_port(text: &str) -> u16 {
    text.parse().unwrap()
}
