//! Embeds Rust values in protobuf messages, so that their types need no second definition in `mesh.proto`.

use mesh_model::format;
use mesh_model::format::DecodeError;
use minicbor::{Decode, Encode};

use super::proto::Envelope;

/// An error decoding an envelope. In each variant, `what` names the value.
#[derive(Debug, thiserror::Error)]
pub enum EnvelopeError {
    /// A required field of the RPC message is absent.
    #[error("the message is missing {what}")]
    Missing { what: &'static str },
    /// The body is corrupt, or has fields that this meshd does not support.
    #[error("cannot decode {what}: {source}")]
    Body { what: &'static str, source: DecodeError },
}

impl From<EnvelopeError> for tonic::Status {
    fn from(error: EnvelopeError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

/// Encodes `value` into an envelope, without encryption.
pub fn seal(value: &impl Encode<()>) -> Envelope {
    Envelope {
        body: mesh_encoding::encode(value),
    }
}

/// Decodes the value in an envelope. `what` names the value in errors.
///
/// Fails if the envelope is missing, needs a newer meshd, or does not contain exactly one valid value.
pub fn open<T: for<'b> Decode<'b, ()>>(
    what: &'static str,
    envelope: Option<&Envelope>,
) -> Result<T, EnvelopeError> {
    let envelope = envelope.ok_or(EnvelopeError::Missing { what })?;
    // Decode without a size limit, because gRPC has already limited the size of the message.
    format::decode(&envelope.body, usize::MAX).map_err(|source| EnvelopeError::Body { what, source })
}

#[cfg(test)]
mod tests {
    use minicbor::data::Tagged;

    use super::*;

    #[test]
    fn payload_of_envelope_is_unchanged_after_encoding_and_decoding() {
        let value = (7u64, "web".to_owned());
        assert_eq!(
            open::<(u64, String)>("a pair", Some(&seal(&value))).unwrap(),
            value
        );
    }

    #[test]
    fn missing_or_malformed_envelope_is_rejected() {
        let good = seal(&(7u64, "web")).body;
        for (envelope, expected) in [
            (None, "is missing"),
            (
                Some(seal(&(7u64, Tagged::<60_999, _>::new("web")))),
                "requires cluster version 999",
            ),
            (
                Some(Envelope {
                    body: good[..3].to_vec(),
                }),
                "corrupt data",
            ),
            (
                Some(Envelope {
                    body: [good.as_slice(), &[0]].concat(),
                }),
                "trailing bytes",
            ),
        ] {
            let error = open::<(u64, String)>("a pair", envelope.as_ref())
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
