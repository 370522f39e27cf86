//! The service as a binary, whose `main` only satisfies the compiler.

mod service;

fn main() {
    unreachable!("a server calls only the handler");
}
