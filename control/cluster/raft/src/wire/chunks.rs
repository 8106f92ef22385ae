//! Splits snapshot messages into chunks and reassembles them, so that no single frame is large.
//!
//! The chunks of a transfer arrive in order on one stream. Each carries the SHA-256 digest of the complete message,
//! which is verified after reassembly.

use minicbor::{Decode, Encode};
use protobuf::Message as _;
use raft::eraftpb::Message;
use sha2::{Digest as _, Sha256};

/// Maximum payload of one chunk, in bytes.
pub const CHUNK_BYTES: usize = 1 << 20;

/// Maximum size in bytes of a message that can be split or reassembled.
pub const MAX_WHOLE_BYTES: usize = 1 << 30;

/// Upper bound on the size of a chunk's header, in bytes.
const OVERHEAD: usize = 128;

/// An error in a chunked transfer. The received chunks are discarded, and the sender must start over.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    /// The message is larger than [`MAX_WHOLE_BYTES`].
    #[error("snapshot message of {bytes} bytes exceeds the limit of {MAX_WHOLE_BYTES} bytes")]
    TooLarge { bytes: u64 },
    /// A chunk or the complete message cannot be serialized or parsed.
    #[error("malformed snapshot chunk of {bytes} bytes: {reason}")]
    Malformed { bytes: usize, reason: String },
    /// The chunk is not the next one expected in the current transfer.
    #[error("snapshot chunk out of order: offset is {found}, expected {wanted}")]
    OutOfOrder {
        /// Byte offset of the received chunk.
        found: u64,
        /// Expected byte offset.
        wanted: u64,
    },
    /// The reassembled message does not match the announced length or digest.
    #[error("snapshot of {bytes} bytes was corrupted in transit: length or digest mismatch")]
    Changed { bytes: u64 },
}

#[derive(Encode, Decode)]
struct Chunk<'a> {
    #[n(0)]
    transfer: u64,
    /// Byte offset of this chunk within the message.
    #[n(1)]
    at: u64,
    /// Size of the complete message in bytes.
    #[n(2)]
    whole: u64,
    #[cbor(n(3), with = "minicbor::bytes")]
    digest: [u8; 32],
    #[cbor(b(4), with = "minicbor::bytes")]
    bytes: &'a [u8],
}

/// Splits `message` into encoded chunks. The ID `transfer` must differ from that of the previous transfer on the same
/// stream. Fails if the message exceeds [`MAX_WHOLE_BYTES`].
pub fn split(message: &Message, transfer: u64) -> Result<impl Iterator<Item = Vec<u8>> + use<>, ChunkError> {
    let size = u64::from(message.compute_size());
    if size > MAX_WHOLE_BYTES as u64 {
        return Err(ChunkError::TooLarge { bytes: size });
    }
    let whole = message.write_to_bytes().map_err(|error| ChunkError::Malformed {
        bytes: 0,
        reason: error.to_string(),
    })?;
    let digest: [u8; 32] = Sha256::digest(&whole).into();
    let mut at = 0;
    Ok(std::iter::from_fn(move || {
        let bytes = whole
            .get(at..whole.len().min(at + CHUNK_BYTES))
            .filter(|bytes| !bytes.is_empty())?;
        let chunk = Chunk {
            transfer,
            at: at as u64,
            whole: whole.len() as u64,
            digest,
            bytes,
        };
        at += bytes.len();
        Some(mesh_encoding::encode(&chunk))
    }))
}

/// A buffer that reassembles messages from the chunks received on one stream.
#[derive(Debug, Default)]
pub struct ChunkAssembler {
    transfer: u64,
    digest: [u8; 32],
    bytes: Vec<u8>,
}

impl ChunkAssembler {
    /// Adds the next chunk, and returns the message once it is complete. An error discards the partial message.
    ///
    /// Memory is allocated as data arrives, so a peer cannot exhaust it by announcing a large size.
    pub fn push(&mut self, chunk: &[u8]) -> Result<Option<Message>, ChunkError> {
        let result = self.assemble(chunk);
        if !matches!(result, Ok(None)) {
            self.bytes = Vec::new();
        }
        result
    }

    fn assemble(&mut self, chunk: &[u8]) -> Result<Option<Message>, ChunkError> {
        let malformed = |reason: String| ChunkError::Malformed {
            bytes: chunk.len(),
            reason,
        };
        if chunk.len() > CHUNK_BYTES + OVERHEAD {
            return Err(malformed("the chunk exceeds the size limit".to_owned()));
        }
        let Chunk {
            transfer,
            at,
            whole,
            digest,
            bytes,
        } = mesh_encoding::decode(chunk).map_err(|error| malformed(error.to_string()))?;
        if whole > MAX_WHOLE_BYTES as u64 {
            return Err(ChunkError::TooLarge { bytes: whole });
        }
        if at == 0 {
            // Discard any incomplete message, because a chunk at offset 0 starts a new transfer.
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
        Message::parse_from_bytes(&self.bytes)
            .map(Some)
            .map_err(|error| malformed(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(bytes: usize) -> Message {
        let mut message = Message {
            to: 2,
            from: 1,
            term: 3,
            ..Message::default()
        };
        message.set_msg_type(raft::eraftpb::MessageType::MsgSnapshot);
        message.mut_snapshot().data = vec![7; bytes].into();
        message
    }

    fn chunks(bytes: usize, transfer: u64) -> Vec<Vec<u8>> {
        split(&message(bytes), transfer)
            .expect("message should be within the size limit")
            .collect()
    }

    fn gather(assembler: &mut ChunkAssembler, chunks: &[Vec<u8>]) -> Result<Option<Message>, ChunkError> {
        chunks
            .iter()
            .map(|chunk| assembler.push(chunk))
            .last()
            .expect("at least one chunk should exist")
    }

    #[test]
    fn message_is_split_into_size_limited_chunks_and_reassembled() {
        for bytes in [0, 1, CHUNK_BYTES, 3 * CHUNK_BYTES + 17] {
            let chunks = chunks(bytes, 1);
            assert!(chunks.iter().all(|chunk| chunk.len() <= CHUNK_BYTES + OVERHEAD));
            assert_eq!(chunks.len(), bytes / CHUNK_BYTES + 1);
            assert_eq!(
                gather(&mut ChunkAssembler::default(), &chunks),
                Ok(Some(message(bytes)))
            );
        }
    }

    #[test]
    fn chunks_must_arrive_in_order_unless_transfer_restarts() {
        let (first, second) = (chunks(3 * CHUNK_BYTES, 1), chunks(2 * CHUNK_BYTES, 2));
        let mut assembler = ChunkAssembler::default();
        assert_eq!(gather(&mut assembler, &first[..2]), Ok(None));
        assert_eq!(
            gather(&mut assembler, &second),
            Ok(Some(message(2 * CHUNK_BYTES)))
        );
        assert_eq!(assembler.push(&first[0]), Ok(None));
        assert!(matches!(
            assembler.push(&second[1]),
            Err(ChunkError::OutOfOrder { .. })
        ));
        assert!(matches!(
            assembler.push(&first[1]),
            Err(ChunkError::OutOfOrder { wanted: 0, .. })
        ));
        assert_eq!(assembler.push(&first[0]), Ok(None));
        assert!(
            matches!(assembler.push(&first[2]), Err(ChunkError::OutOfOrder { .. })),
            "a skipped chunk should be detected"
        );
    }

    #[test]
    fn message_with_corrupted_chunk_is_not_delivered() {
        let chunks = chunks(2 * CHUNK_BYTES, 1);
        for (place, byte) in [(0, 20), (0, 500), (1, 20), (1, 60), (2, 2), (2, 20), (2, 50)] {
            let mut changed = chunks.clone();
            changed[place][byte] ^= 4;
            let mut assembler = ChunkAssembler::default();
            let arrived = changed
                .iter()
                .map(|chunk| assembler.push(chunk))
                .any(|result| matches!(result, Ok(Some(_))));
            assert!(!arrived, "chunk {place}, byte {byte}");
        }
    }

    #[test]
    fn assembler_rejects_malformed_and_oversized_chunks() {
        let mut assembler = ChunkAssembler::default();
        assert!(matches!(
            assembler.push(&[0xff; 9]),
            Err(ChunkError::Malformed { .. })
        ));
        let large = vec![0; CHUNK_BYTES + OVERHEAD + 1];
        assert!(matches!(
            assembler.push(&large),
            Err(ChunkError::Malformed { .. })
        ));
        let chunk = Chunk {
            transfer: 1,
            at: 0,
            whole: u64::MAX,
            digest: [0; 32],
            bytes: &[1],
        };
        let chunk = mesh_encoding::encode(&chunk);
        assert_eq!(
            assembler.push(&chunk),
            Err(ChunkError::TooLarge { bytes: u64::MAX })
        );
    }
}
