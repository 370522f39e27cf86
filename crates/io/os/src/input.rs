//! Reads the files that people supply, as the editors and shells of each system save them. Text is
//! UTF-8, or UTF-16 with a byte order mark. No error repeats a file's contents.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// The limit for a text file. It is far above what any of them may hold, and only keeps a wrong
/// file, such as a dump, from filling the memory.
pub const TEXT_BYTES_MAX: u64 = 64 << 20;

/// Reads and decodes a text file.
pub fn read_text(path: &Path) -> io::Result<String> {
    decode(&read(path, TEXT_BYTES_MAX)?)
}

/// Reads a file. One that is known to be too large is not read at all.
pub fn read(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    check_size(file.metadata()?.len(), bytes_max)?;
    read_stream(file, bytes_max)
}

/// Reads a stream, such as standard input, to its end.
pub fn read_stream(stream: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream
        .take(bytes_max.saturating_add(1))
        .read_to_end(&mut bytes)?;
    check_size(bytes.len() as u64, bytes_max)?;
    Ok(bytes)
}

/// Returns the text without its byte order mark. Line ends stay as they are.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed {
        let valid = text.split(char::REPLACEMENT_CHARACTER).next();
        let line = 1 + valid.unwrap_or_default().matches('\n').count();
        let message = format!(
            "line {line} is not valid {}; save the file as UTF-8",
            encoding.name()
        );
        return Err(io::Error::new(ErrorKind::InvalidData, message));
    }
    Ok(text.into_owned())
}

fn check_size(bytes: u64, bytes_max: u64) -> io::Result<()> {
    if bytes > bytes_max {
        let message = format!("it is larger than the limit of {bytes_max} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_chooses_the_encoding_and_is_no_part_of_the_text() {
        for bytes in [
            &b"\xc3\xa9\r\n"[..],
            b"\xef\xbb\xbf\xc3\xa9\r\n",
            b"\xff\xfe\xe9\0\r\0\n\0",
        ] {
            assert_eq!(decode(bytes).unwrap(), "é\r\n");
        }
        let error = decode(b"a\nsecr\xe9t").unwrap_err().to_string();
        assert_eq!(error, "line 2 is not valid UTF-8; save the file as UTF-8");
    }

    #[test]
    fn a_large_file_and_an_endless_stream_are_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(TEXT_BYTES_MAX + 1).unwrap();
        let error = read_text(file.path()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge);
        let error = read_stream(io::repeat(0), 10).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge);
        assert_eq!(read_stream(&b"ab"[..], 2).unwrap(), b"ab");
    }
}
