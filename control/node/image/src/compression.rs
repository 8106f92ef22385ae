//! Finds out how a stream is compressed, and undoes it.

use std::io::{BufRead, BufReader, Read};

use flate2::bufread::MultiGzDecoder;

use crate::error::ImageError;

/// Compressions by the bytes that they begin with.
const XZ: &[u8] = &[0xfd, b'7', b'z', b'X', b'Z'];
const BZIP2: &[u8] = b"BZh";
const GZIP: &[u8] = &[0x1f, 0x8b];
const ZSTD: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

/// The content of a stream that is plain, or compressed by gzip or zstd.
pub fn decoded<'a>(reader: impl Read + 'a) -> Result<Box<dyn Read + 'a>, ImageError> {
    let mut reader = BufReader::with_capacity(128 << 10, reader);
    let transfer = |source| match ImageError::carried(source) {
        Ok(error) => error,
        Err(source) => ImageError::Transfer { doing: "read", source },
    };
    let begin = reader.fill_buf().map_err(transfer)?;
    if begin.starts_with(GZIP) {
        Ok(Box::new(MultiGzDecoder::new(reader)))
    } else if begin.starts_with(ZSTD) {
        Ok(Box::new(zstd::Decoder::with_buffer(reader).map_err(transfer)?))
    } else if begin.starts_with(XZ) || begin.starts_with(BZIP2) {
        Err(ImageError::archive("it is compressed by xz or bzip2: use gzip, zstd or none"))
    } else {
        Ok(Box::new(reader))
    }
}
