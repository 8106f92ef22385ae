//! A message with a snapshot, split into chunks for transfer, so that managers never send one large frame.
//!
//! The chunks of a transfer come in order on one stream. Each has the digest of the whole message, which is verified
//! before the message is handed on.

use protobuf::Message as _;
use raft::eraftpb::Message;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// Most bytes of the message in one chunk.
pub const CHUNK_BYTES: usize = 1 << 20;

/// The largest message that is split or assembled.
pub const MAX_WHOLE_BYTES: usize = 1 << 30;

/// Most bytes of a chunk beside those of the message.
const OVERHEAD: usize = 128;

/// Why a transfer fails. Its chunks are dropped, and the sender has to begin again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    /// The message is larger than [`MAX_WHOLE_BYTES`].
    #[error("snapshot message of {bytes} bytes refused: the limit is {MAX_WHOLE_BYTES}")]
    TooLarge {
        /// Its size.
        bytes: u64,
    },
    /// The chunk cannot be parsed.
    #[error("chunk of {bytes} bytes refused: {reason}")]
    Malformed {
        /// Size of what arrived.
        bytes: usize,
        /// What the parser says.
        reason: String,
    },
    /// The chunk is not the next one.
    #[error("chunk at byte {found} where {wanted} was expected")]
    OutOfOrder {
        /// Where it begins in the message.
        found: u64,
        /// Where the next one begins.
        wanted: u64,
    },
    /// The message is not what was sent.
    #[error("a snapshot of {bytes} bytes was changed on its way: its digest is wrong")]
    Changed {
        /// Its size.
        bytes: u64,
    },
}

#[derive(Serialize, Deserialize)]
struct Chunk<'a> {
    transfer: u64,
    /// Where it begins in the message.
    at: u64,
    whole: u64,
    digest: [u8; 32],
    bytes: &'a [u8],
}

/// Splits `message` into chunks. `transfer` must differ from that of the transfer before on the same stream.
pub fn split(
    message: &Message,
    transfer: u64,
) -> Result<impl Iterator<Item = Result<Vec<u8>, ChunkError>> + use<>, ChunkError> {
    let size = u64::from(message.compute_size());
    if size > MAX_WHOLE_BYTES as u64 {
        return Err(ChunkError::TooLarge { bytes: size });
    }
    let whole = message
        .write_to_bytes()
        .map_err(|error| ChunkError::Malformed { bytes: 0, reason: error.to_string() })?;
    let digest: [u8; 32] = Sha256::digest(&whole).into();
    let mut at = 0;
    Ok(std::iter::from_fn(move || {
        let bytes = whole.get(at..whole.len().min(at + CHUNK_BYTES)).filter(|bytes| !bytes.is_empty())?;
        let chunk = Chunk { transfer, at: at as u64, whole: whole.len() as u64, digest, bytes };
        at += bytes.len();
        let malformed =
            |error: postcard::Error| ChunkError::Malformed { bytes: bytes.len(), reason: error.to_string() };
        Some(postcard::to_stdvec(&chunk).map_err(malformed))
    }))
}

/// Assembles messages from the chunks that come on one stream.
#[derive(Debug, Default)]
pub struct ChunkAssembler {
    transfer: u64,
    digest: [u8; 32],
    bytes: Vec<u8>,
}

impl ChunkAssembler {
    /// Takes the next chunk, and returns the message after the last one. Memory is allocated for what has arrived, not for
    /// what was announced.
    pub fn push(&mut self, chunk: &[u8]) -> Result<Option<Message>, ChunkError> {
        let taken = self.assemble(chunk);
        if !matches!(taken, Ok(None)) {
            self.bytes = Vec::new();
        }
        taken
    }

    fn assemble(&mut self, chunk: &[u8]) -> Result<Option<Message>, ChunkError> {
        let malformed = |reason: String| ChunkError::Malformed { bytes: chunk.len(), reason };
        if chunk.len() > CHUNK_BYTES + OVERHEAD {
            return Err(malformed("it is too large".to_owned()));
        }
        let Chunk { transfer, at, whole, digest, bytes } =
            postcard::from_bytes(chunk).map_err(|error| malformed(error.to_string()))?;
        if whole > MAX_WHOLE_BYTES as u64 {
            return Err(ChunkError::TooLarge { bytes: whole });
        }
        if at == 0 {
            // The sender began again.
            (self.transfer, self.digest, self.bytes) = (transfer, digest, Vec::new());
        }
        let wanted = self.bytes.len() as u64;
        if (transfer, digest) != (self.transfer, self.digest) || at != wanted || bytes.is_empty() {
            return Err(ChunkError::OutOfOrder { found: at, wanted });
        }
        self.bytes.extend_from_slice(bytes);
        let size = self.bytes.len() as u64;
        if size < whole {
            return Ok(None);
        }
        let found: [u8; 32] = Sha256::digest(&self.bytes).into();
        if size != whole || found != digest {
            return Err(ChunkError::Changed { bytes: size });
        }
        Message::parse_from_bytes(&self.bytes).map(Some).map_err(|error| malformed(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(bytes: usize) -> Message {
        let mut message = Message { to: 2, from: 1, term: 3, ..Message::default() };
        message.set_msg_type(raft::eraftpb::MessageType::MsgSnapshot);
        message.mut_snapshot().data = vec![7; bytes].into();
        message
    }

    fn chunks(bytes: usize, transfer: u64) -> Vec<Vec<u8>> {
        split(&message(bytes), transfer).expect("small").map(|chunk| chunk.expect("encodes")).collect()
    }

    fn gather(assembler: &mut ChunkAssembler, chunks: &[Vec<u8>]) -> Result<Option<Message>, ChunkError> {
        chunks.iter().map(|chunk| assembler.push(chunk)).last().expect("a chunk")
    }

    #[test]
    fn what_is_cut_is_put_together_and_no_part_is_large() {
        for bytes in [0, 1, CHUNK_BYTES, 3 * CHUNK_BYTES + 17] {
            let chunks = chunks(bytes, 1);
            assert!(chunks.iter().all(|chunk| chunk.len() <= CHUNK_BYTES + OVERHEAD));
            assert_eq!(chunks.len(), bytes / CHUNK_BYTES + 1);
            assert_eq!(gather(&mut ChunkAssembler::default(), &chunks), Ok(Some(message(bytes))));
        }
    }

    #[test]
    fn a_sender_may_begin_again_and_nothing_is_mixed() {
        let (first, second) = (chunks(3 * CHUNK_BYTES, 1), chunks(2 * CHUNK_BYTES, 2));
        let mut assembler = ChunkAssembler::default();
        assert_eq!(gather(&mut assembler, &first[..2]), Ok(None));
        assert_eq!(gather(&mut assembler, &second), Ok(Some(message(2 * CHUNK_BYTES))));
        assert_eq!(assembler.push(&first[0]), Ok(None));
        assert!(matches!(assembler.push(&second[1]), Err(ChunkError::OutOfOrder { .. })));
        assert!(matches!(assembler.push(&first[1]), Err(ChunkError::OutOfOrder { wanted: 0, .. })));
        assert_eq!(assembler.push(&first[0]), Ok(None));
        assert!(matches!(assembler.push(&first[2]), Err(ChunkError::OutOfOrder { .. })), "one is missing");
    }

    #[test]
    fn a_changed_bit_is_never_handed_on() {
        let chunks = chunks(2 * CHUNK_BYTES, 1);
        for (place, byte) in [(0, 20), (0, 500), (1, 20), (1, 60), (2, 2), (2, 20), (2, 50)] {
            let mut changed = chunks.clone();
            changed[place][byte] ^= 4;
            let mut assembler = ChunkAssembler::default();
            let arrived =
                changed.iter().map(|chunk| assembler.push(chunk)).any(|taken| matches!(taken, Ok(Some(_))));
            assert!(!arrived, "chunk {place}, byte {byte}");
        }
    }

    #[test]
    fn what_is_no_part_is_refused() {
        let mut assembler = ChunkAssembler::default();
        assert!(matches!(assembler.push(&[0xff; 9]), Err(ChunkError::Malformed { .. })));
        let large = vec![0; CHUNK_BYTES + OVERHEAD + 1];
        assert!(matches!(assembler.push(&large), Err(ChunkError::Malformed { .. })));
        let chunk = Chunk { transfer: 1, at: 0, whole: u64::MAX, digest: [0; 32], bytes: &[1] };
        let chunk = postcard::to_stdvec(&chunk).expect("encodes");
        assert_eq!(assembler.push(&chunk), Err(ChunkError::TooLarge { bytes: u64::MAX }));
    }
}
