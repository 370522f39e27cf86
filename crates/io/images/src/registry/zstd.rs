//! A zstd decompressor that reads multiple frames, as chunking tools write them, and ignores
//! skippable frames.

use std::io::{self, BufRead, BufReader, Read};

use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

/// The maximum window size of a frame, which is also the default limit of the `zstd` tool.
const WINDOW_MAX: u64 = 128 << 20;

pub(super) struct Frames<R> {
    source: BufReader<R>,
    decoder: FrameDecoder,
    /// Whether a frame has been started but not finished.
    inside: bool,
}

impl<R: Read> Frames<R> {
    pub(super) fn new(source: R) -> Self {
        let mut decoder = FrameDecoder::new();
        decoder.set_max_window_size(WINDOW_MAX);
        Self {
            source: BufReader::new(source),
            decoder,
            inside: false,
        }
    }

    /// Starts the next data frame. Returns `false` at the end of the input.
    fn begin(&mut self) -> io::Result<bool> {
        while !self.source.fill_buf()?.is_empty() {
            match self.decoder.reset(&mut self.source) {
                Ok(()) => return Ok(true),
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => {
                    io::copy(&mut (&mut self.source).take(length.into()), &mut io::sink())?;
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        }
        Ok(false)
    }
}

impl<R: Read> Read for Frames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !buffer.is_empty() {
            if !self.inside {
                self.inside = self.begin()?;
                if !self.inside {
                    return Ok(0);
                }
            }
            if self.decoder.can_collect() > 0 {
                return self.decoder.read(buffer);
            }
            if self.decoder.is_finished() {
                self.inside = false;
            } else {
                let next = BlockDecodingStrategy::UptoBlocks(1);
                self.decoder
                    .decode_blocks(&mut self.source, next)
                    .map_err(io::Error::other)?;
            }
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    use super::*;

    fn read(bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut all = Vec::new();
        Frames::new(bytes).read_to_end(&mut all).map(|_| all)
    }

    #[test]
    fn frames_are_concatenated_and_skippable_frames_ignored() {
        let text = "all work and no play ".repeat(20_000);
        let (one, other) = text.split_at(100_000);
        let frame = |text: &str| compress_to_vec(text.as_bytes(), CompressionLevel::Fastest);
        let skipped = [
            &0x184d_2a50_u32.to_le_bytes()[..],
            &3_u32.to_le_bytes(),
            b"own",
        ]
        .concat();
        let all = [
            frame(one),
            skipped.clone(),
            frame(""),
            frame(other),
            skipped,
        ]
        .concat();
        assert!(all.len() < text.len() / 2);
        assert!(read(&all).unwrap() == text.as_bytes());
        assert!(
            read(&all[..all.len() / 2]).is_err(),
            "half of it is no text"
        );
        assert!(read(b"something else").is_err());
    }
}
