//! The bytes of a stream between two guests. The receiver answers with their number.

#![allow(dead_code, reason = "each guest either sends or receives")]

pub const PORT_ARGUMENT: &str = "the last argument is a port";
/// The size of each write, and the most that one read takes.
pub const BLOCK_BYTES: usize = 64 << 10;

fn byte_at(offset: u64) -> u8 {
    (offset % BLOCK_BYTES as u64 % 251) as u8
}

/// The sender repeats this block.
pub fn block() -> Vec<u8> {
    (0..BLOCK_BYTES as u64).map(byte_at).collect()
}

/// Checks where a read begins and ends. Comparing every byte would cost as much as moving it.
pub fn count(received: &mut u64, bytes: &[u8]) {
    assert_eq!(bytes.first(), Some(&byte_at(*received)));
    *received += bytes.len() as u64;
    assert_eq!(bytes.last(), Some(&byte_at(*received - 1)));
}

pub fn receipt(blocks: u32) -> Vec<u8> {
    let bytes = u64::from(blocks) * BLOCK_BYTES as u64;
    bytes.to_be_bytes().into()
}
