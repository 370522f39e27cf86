//! Digests as registries and the store write them: `sha256:` and hexadecimal digits.
//!
//! A first start waits for the digest, and ring is faster than sha2 on processors without SHA instructions.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};

use ring::digest::{Context, SHA256};

/// Bytes that are read at one time.
const BUFFER_BYTES: usize = 256 << 10;

/// The digest of bytes.
pub(crate) fn digest(bytes: &[u8]) -> String {
    text(ring::digest::digest(&SHA256, bytes).as_ref())
}

/// The digest of a whole file. It leaves the file at its end.
pub(crate) fn digest_of(file: &mut File) -> std::io::Result<String> {
    file.seek(SeekFrom::Start(0))?;
    let mut hash = Context::new(&SHA256);
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let count = file.read(&mut buffer)?;
        if count == 0 {
            return Ok(text(hash.finish().as_ref()));
        }
        hash.update(&buffer[..count]);
    }
}

fn text(hash: &[u8]) -> String {
    format!("sha256:{}", hex::encode(hash))
}
