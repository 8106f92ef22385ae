//! Detects the compression of a stream and decompresses it.

use std::io::{BufRead, BufReader, Read};

use flate2::bufread::MultiGzDecoder;

use crate::error::ImageError;

/// Magic bytes of the xz format.
const XZ: &[u8] = &[0xfd, b'7', b'z', b'X', b'Z'];
const BZIP2: &[u8] = b"BZh";
const GZIP: &[u8] = &[0x1f, 0x8b];
const ZSTD: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

/// Returns a reader that decompresses gzip or zstd and passes uncompressed data through. Fails for xz and bzip2, or if
/// the stream cannot be read.
pub fn decoded<'a>(reader: impl Read + 'a) -> Result<Box<dyn Read + 'a>, ImageError> {
    let mut reader = BufReader::with_capacity(128 << 10, reader);
    let transfer = |source| match ImageError::from_wrapped(source) {
        Ok(error) => error,
        Err(source) => ImageError::Transfer {
            doing: "read",
            source,
        },
    };
    let begin = reader.fill_buf().map_err(transfer)?;
    if begin.starts_with(GZIP) {
        Ok(Box::new(MultiGzDecoder::new(reader)))
    } else if begin.starts_with(ZSTD) {
        Ok(Box::new(zstd::Decoder::with_buffer(reader).map_err(transfer)?))
    } else if begin.starts_with(XZ) || begin.starts_with(BZIP2) {
        Err(ImageError::archive(
            "xz and bzip2 compression are not supported; use gzip, zstd or no compression",
        ))
    } else {
        Ok(Box::new(reader))
    }
}
