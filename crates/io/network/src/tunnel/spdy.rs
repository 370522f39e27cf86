//! An I/O-free codec for the subset of SPDY/3.1 that port forwarding uses.
//!
//! The header blocks of each direction form one zlib stream, which uses the specification's
//! dictionary and is flushed after each block.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use flate2::{Decompress, FlushDecompress, Status};

/// The size limit of a control frame. Those used for port forwarding are under a hundred bytes.
const CONTROL_MAX: usize = 64 << 10;
/// The size limit of a decompressed header block.
const HEADERS_MAX: usize = 16 << 10;
/// The maximum number of headers in a block.
const HEADERS_COUNT_MAX: usize = 64;
const FLAG_FIN: u8 = 1;
const CONTROL: u16 = 0x8000;
const VERSION: u16 = 3;

/// The first part of the dictionary. Each word is stored with a four-byte length prefix.
const DICTIONARY_WORDS: &str = "options|head|post|put|delete|trace|accept|accept-charset|accept-encoding|accept-language|\
    accept-ranges|age|allow|authorization|cache-control|connection|content-base|content-encoding|content-language|\
    content-length|content-location|content-md5|content-range|content-type|date|etag|expect|expires|from|host|if-match|\
    if-modified-since|if-none-match|if-range|if-unmodified-since|last-modified|location|max-forwards|pragma|\
    proxy-authenticate|proxy-authorization|range|referer|retry-after|server|te|trailer|transfer-encoding|upgrade|\
    user-agent|vary|via|warning|www-authenticate|method|get|status|200 OK|version|HTTP/1.1|url|public|set-cookie|\
    keep-alive|origin";
/// The second part of the dictionary, which is stored verbatim.
const DICTIONARY_TEXT: &str = "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505\
    203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 Forbidden\
    404 Not Found500 Internal Server Error501 Not Implemented503 Service UnavailableJan Feb Mar Apr May Jun Jul Aug Sept \
    Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMTchunked,text/html,image/png,image/jpg,image/gif,\
    application/xml,application/xhtml+xml,text/plain,text/javascript,publicprivatemax-age=gzip,deflate,sdchcharset=utf-8\
    charset=iso-8859-1,utf-,*,enq=0.";

fn dictionary() -> Vec<u8> {
    let mut dictionary = Vec::new();
    for word in DICTIONARY_WORDS.split('|') {
        dictionary.put_u32(word.len() as u32);
        dictionary.extend_from_slice(word.as_bytes());
    }
    dictionary.extend_from_slice(DICTIONARY_TEXT.as_bytes());
    dictionary
}

/// The peer's bytes are not SPDY/3.1, or exceed a limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SpdyError {
    /// A control frame of another version.
    #[error("control frame of version {0}")]
    Version(u16),
    /// A frame that is too short for its type, or longer than the limit.
    #[error("control frame {0} of {1} bytes")]
    Length(u16, usize),
    /// A header block that does not inflate, or is not name and value pairs.
    #[error("invalid header block")]
    Headers,
}

/// A frame from the client. The decoder skips frames that need no answer: settings, window updates
/// and replies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Frame {
    /// Opens a stream.
    SynStream {
        stream: u32,
        fin: bool,
        headers: Vec<(String, String)>,
    },
    /// Aborts a stream.
    Reset(u32),
    /// A ping, which must be echoed.
    Ping(u32),
    /// Closes the session.
    GoAway,
    /// Stream data. A long frame is delivered in chunks as it arrives.
    Data {
        stream: u32,
        fin: bool,
        bytes: Bytes,
    },
}

/// Why a stream is reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResetStatus {
    /// The request is malformed.
    ProtocolError = 1,
    /// The client has too many streams.
    RefusedStream = 3,
}

/// Reads frames.
#[derive(Debug)]
pub(super) struct Decoder {
    buffer: BytesMut,
    /// The stream ID, FIN flag and remaining length of the current data frame.
    data: Option<(u32, bool, usize)>,
    inflate: Decompress,
}

impl Default for Decoder {
    fn default() -> Self {
        Self {
            buffer: BytesMut::new(),
            data: None,
            inflate: Decompress::new(true),
        }
    }
}

impl Decoder {
    /// Buffers received bytes, which need not align with frames.
    pub(super) fn feed(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The next frame; `None` when more bytes are needed.
    ///
    /// # Errors
    ///
    /// Every error is fatal, because later header blocks can no longer be decompressed.
    pub(super) fn next(&mut self) -> Result<Option<Frame>, SpdyError> {
        loop {
            if let Some((stream, fin, left)) = self.data {
                if self.buffer.is_empty() && left > 0 {
                    return Ok(None);
                }
                let bytes = self.buffer.split_to(left.min(self.buffer.len())).freeze();
                let left = left - bytes.len();
                self.data = (left > 0).then_some((stream, fin, left));
                return Ok(Some(Frame::Data {
                    stream,
                    fin: fin && left == 0,
                    bytes,
                }));
            }
            if self.buffer.len() < 8 {
                return Ok(None);
            }
            let first = (&self.buffer[..4]).get_u32();
            let second = (&self.buffer[4..8]).get_u32();
            let flags = (second >> 24) as u8;
            let length = (second & 0x00ff_ffff) as usize;
            let start = (first >> 16) as u16;
            if start & CONTROL == 0 {
                // Deliver data as it arrives instead of buffering a frame of up to 16 MiB.
                self.buffer.advance(8);
                self.data = Some((first, flags & FLAG_FIN != 0, length));
                continue;
            }
            let kind = first as u16;
            if start != CONTROL | VERSION {
                return Err(SpdyError::Version(start & !CONTROL));
            }
            if length > CONTROL_MAX {
                return Err(SpdyError::Length(kind, length));
            }
            if self.buffer.len() < 8 + length {
                return Ok(None);
            }
            self.buffer.advance(8);
            let body = self.buffer.split_to(length).freeze();
            if let Some(frame) = self.control(kind, flags, body)? {
                return Ok(Some(frame));
            }
        }
    }

    fn control(
        &mut self,
        kind: u16,
        flags: u8,
        mut body: Bytes,
    ) -> Result<Option<Frame>, SpdyError> {
        // The fixed part of each type, before a header block.
        let fixed = match kind {
            1 => 10,
            2 | 6 | 8 => 4,
            3 => 8,
            _ => 0,
        };
        if body.len() < fixed {
            return Err(SpdyError::Length(kind, body.len()));
        }
        let id = if fixed > 0 {
            (&body[..4]).get_u32() & 0x7fff_ffff
        } else {
            0
        };
        Ok(match kind {
            1 => {
                body.advance(fixed);
                let headers = self.headers(&body)?;
                Some(Frame::SynStream {
                    stream: id,
                    fin: flags & FLAG_FIN != 0,
                    headers,
                })
            }
            2 | 8 => {
                // The headers are not used, but the next block is inflated with the state that
                // these leave behind.
                body.advance(fixed);
                self.headers(&body)?;
                None
            }
            3 => Some(Frame::Reset(id)),
            6 => Some(Frame::Ping(body.get_u32())),
            7 => Some(Frame::GoAway),
            _ => None,
        })
    }

    fn headers(&mut self, block: &[u8]) -> Result<Vec<(String, String)>, SpdyError> {
        let block = self.inflate(block)?;
        let mut rest = block.as_slice();
        let count = number(&mut rest)?;
        if count > HEADERS_COUNT_MAX {
            return Err(SpdyError::Headers);
        }
        let mut headers = Vec::with_capacity(count);
        for _ in 0..count {
            headers.push((text(&mut rest)?, text(&mut rest)?));
        }
        if rest.is_empty() {
            Ok(headers)
        } else {
            Err(SpdyError::Headers)
        }
    }

    fn inflate(&mut self, mut block: &[u8]) -> Result<Vec<u8>, SpdyError> {
        let mut out = Vec::with_capacity(1024);
        loop {
            let before = self.inflate.total_in();
            let had = out.len();
            let result = self
                .inflate
                .decompress_vec(block, &mut out, FlushDecompress::Sync);
            block = &block[(self.inflate.total_in() - before) as usize..];
            match result {
                Err(error) if error.needs_dictionary().is_some() => {
                    self.inflate
                        .set_dictionary(&dictionary())
                        .map_err(|_| SpdyError::Headers)?;
                    continue;
                }
                Err(_) | Ok(Status::StreamEnd) => return Err(SpdyError::Headers),
                Ok(Status::Ok | Status::BufError) => {}
            }
            if out.len() == out.capacity() {
                // The limit protects against decompression bombs.
                if out.len() >= HEADERS_MAX {
                    return Err(SpdyError::Headers);
                }
                out.reserve(1024);
            } else if block.is_empty() {
                return Ok(out);
            } else if out.len() == had && self.inflate.total_in() == before {
                return Err(SpdyError::Headers); // it is stuck
            }
        }
    }
}

fn number(rest: &mut &[u8]) -> Result<usize, SpdyError> {
    rest.try_get_u32()
        .map(|number| number as usize)
        .map_err(|_| SpdyError::Headers)
}

fn text(rest: &mut &[u8]) -> Result<String, SpdyError> {
    let length = number(rest)?;
    let (text, behind) = rest.split_at_checked(length).ok_or(SpdyError::Headers)?;
    *rest = behind;
    String::from_utf8(text.to_vec()).map_err(|_| SpdyError::Headers)
}

/// Writes frames.
#[derive(Debug, Default)]
pub(super) struct Encoder {
    /// Whether the zlib header has been written.
    begun: bool,
}

impl Encoder {
    /// Accepts a stream. The empty header list is a stored zlib block, which needs no compressor.
    /// An empty block follows, which makes readers flush.
    pub(super) fn syn_reply(&mut self, stream: u32) -> Bytes {
        let mut body = BytesMut::new();
        body.put_u32(stream);
        if !self.begun {
            body.put_slice(&[0x78, 0x01]);
            self.begun = true;
        }
        body.put_slice(&[0, 4, 0, 0xfb, 0xff, 0, 0, 0, 0]);
        body.put_slice(&[0, 0, 0, 0xff, 0xff]);
        control(2, &body)
    }
}

/// Encodes a frame that aborts a stream.
pub(super) fn reset(stream: u32, status: ResetStatus) -> Bytes {
    let mut body = BytesMut::new();
    body.put_u32(stream);
    body.put_u32(status as u32);
    control(3, &body)
}

/// Encodes the reply to a ping.
pub(super) fn ping(id: u32) -> Bytes {
    control(6, &id.to_be_bytes())
}

/// Encodes a data frame of at most 16 MiB.
pub(super) fn data(stream: u32, fin: bool, bytes: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(8 + bytes.len());
    frame.put_u32(stream);
    frame.put_u32(u32::from(u8::from(fin) * FLAG_FIN) << 24 | bytes.len() as u32);
    frame.put_slice(bytes);
    frame.freeze()
}

fn control(kind: u16, body: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(8 + body.len());
    frame.put_u16(CONTROL | VERSION);
    frame.put_u16(kind);
    frame.put_u32(body.len() as u32);
    frame.put_slice(body);
    frame.freeze()
}

#[cfg(test)]
mod tests;
