//! The wire encoding of Raft messages between managers.

pub mod chunks;

use protobuf::Message as _;
use raft::eraftpb::Message;

/// Maximum size of an encoded message in bytes. Larger snapshot messages must be sent as [`chunks`].
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// An error encoding or decoding a Raft message.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// The message exceeds [`MAX_MESSAGE_BYTES`].
    #[error("Raft message of {bytes} bytes exceeds the limit of {MAX_MESSAGE_BYTES} bytes")]
    TooLarge { bytes: usize },
    /// The message cannot be serialized or parsed as protobuf.
    #[error("malformed Raft message of {bytes} bytes: {source}")]
    Malformed {
        bytes: usize,
        source: protobuf::ProtobufError,
    },
}

/// Encodes a message as protobuf. Fails if it exceeds [`MAX_MESSAGE_BYTES`].
pub fn encode(message: &Message) -> Result<Vec<u8>, WireError> {
    let bytes = usize::try_from(message.compute_size()).unwrap_or(usize::MAX);
    if bytes > MAX_MESSAGE_BYTES {
        return Err(WireError::TooLarge { bytes });
    }
    message
        .write_to_bytes()
        .map_err(|source| WireError::Malformed { bytes, source })
}

/// Decodes a protobuf message. Fails if it is malformed or exceeds [`MAX_MESSAGE_BYTES`], which is checked before
/// parsing.
pub fn decode(bytes: &[u8]) -> Result<Message, WireError> {
    let size = bytes.len();
    if size > MAX_MESSAGE_BYTES {
        return Err(WireError::TooLarge { bytes: size });
    }
    Message::parse_from_bytes(bytes).map_err(|source| WireError::Malformed { bytes: size, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_unchanged_after_encoding_and_decoding() {
        let mut message = Message {
            to: 2,
            from: 1,
            term: 3,
            index: 4,
            ..Message::default()
        };
        message.mut_entries().push(raft::eraftpb::Entry {
            data: vec![1, 2, 3].into(),
            ..Default::default()
        });
        let bytes = encode(&message).expect("encoding should succeed");
        assert_eq!(decode(&bytes).expect("decoding should succeed"), message);
    }

    /// Regression test for RUSTSEC-2024-0437, in which deeply nested groups overflowed the stack of the protobuf
    /// parser.
    #[test]
    fn deeply_nested_protobuf_groups_are_rejected() {
        // These two protobuf tags start a group and a length-delimited field. Both use field number 100, which no Raft
        // message defines.
        const START_GROUP: [u8; 2] = [0xa3, 0x06];
        const LENGTH: [u8; 2] = [0xa2, 0x06];
        assert!(matches!(
            decode(&START_GROUP.repeat(1_000_000)),
            Err(WireError::Malformed { .. })
        ));
        let mut nested = Vec::new();
        for _ in 0..1_000 {
            let mut outer = LENGTH.to_vec();
            outer.extend(varint(nested.len()));
            outer.append(&mut nested);
            nested = outer;
        }
        // Decoding must succeed despite the deep nesting. The outermost protobuf field is unknown and length-delimited,
        // so the parser skips it without parsing its contents.
        assert!(decode(&nested).is_ok());
    }

    #[test]
    fn decode_rejects_malformed_and_oversized_input() {
        assert!(matches!(decode(&[0xff; 40]), Err(WireError::Malformed { .. })));
        assert!(matches!(
            decode(&vec![0; MAX_MESSAGE_BYTES + 1]),
            Err(WireError::TooLarge { .. })
        ));
    }

    fn varint(mut value: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        loop {
            let low = u8::try_from(value & 0x7f).expect("7 bits should fit into a byte");
            value >>= 7;
            if value == 0 {
                bytes.push(low);
                return bytes;
            }
            bytes.push(low | 0x80);
        }
    }
}
