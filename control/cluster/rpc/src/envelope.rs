//! Serializes values into versioned envelopes, so that a node rejects data from an incompatible release instead of
//! misreading it.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::proto::Envelope;

/// The protocol version. Nodes reject envelopes of other versions, so raise it with every incompatible change to
/// `mesh.proto` or to a type that travels in an envelope.
const FORMAT: u32 = 8;

/// An error from encoding or decoding an envelope, which is a serialized value with a format version. In each variant,
/// `what` names the value.
#[derive(Debug, thiserror::Error)]
pub enum EnvelopeError {
    /// A required field of the RPC message is absent.
    #[error("the message is missing {what}")]
    Missing { what: &'static str },
    /// The envelope has a different format version.
    #[error(
        "received {what} in format version {format}, but this meshd uses version {FORMAT}; run the same \
         meshd version on every node"
    )]
    Format {
        what: &'static str,
        /// The format version of the received envelope.
        format: u32,
    },
    /// Serialization or deserialization failed.
    #[error("failed to encode or decode {what}: {source}")]
    Body { what: &'static str, source: postcard::Error },
    /// The body has trailing bytes after the value.
    #[error("found {count} trailing bytes after {what}")]
    TrailingBytes { what: &'static str, count: usize },
}

impl From<EnvelopeError> for tonic::Status {
    fn from(error: EnvelopeError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

/// Serializes `value` into an envelope, without encryption. The argument `what` is a description of the value for error
/// messages.
pub fn seal<T: Serialize>(what: &'static str, value: &T) -> Result<Envelope, EnvelopeError> {
    let body = postcard::to_stdvec(value).map_err(|source| EnvelopeError::Body { what, source })?;
    Ok(Envelope { format: FORMAT, body })
}

/// Deserializes the value in an envelope. `what` names the value in errors.
///
/// Fails if the envelope is missing, has a different format version, or does not contain exactly one valid value.
pub fn open<T: DeserializeOwned>(
    what: &'static str,
    envelope: Option<&Envelope>,
) -> Result<T, EnvelopeError> {
    let envelope = envelope.ok_or(EnvelopeError::Missing { what })?;
    if envelope.format != FORMAT {
        return Err(EnvelopeError::Format { what, format: envelope.format });
    }
    let (value, rest) =
        postcard::take_from_bytes(&envelope.body).map_err(|source| EnvelopeError::Body { what, source })?;
    if rest.is_empty() { Ok(value) } else { Err(EnvelopeError::TrailingBytes { what, count: rest.len() }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_of_envelope_is_unchanged_after_encoding_and_decoding() {
        let value = (7u64, "web".to_owned());
        let sealed = seal("a pair", &value).unwrap();
        assert_eq!(open::<(u64, String)>("a pair", Some(&sealed)).unwrap(), value);
    }

    #[test]
    fn missing_or_malformed_envelope_is_rejected() {
        let good = seal("a pair", &(7u64, "web".to_owned())).unwrap();
        let foreign = Envelope { format: 1, ..good.clone() };
        let short = Envelope { body: good.body[..3].to_vec(), ..good.clone() };
        let long = Envelope { body: [good.body.as_slice(), &[0]].concat(), ..good };
        for (envelope, expected) in [
            (None, "is missing"),
            (Some(foreign), "format version 1"),
            (Some(short), "failed to encode or decode"),
            (Some(long), "trailing bytes"),
        ] {
            let error = open::<(u64, String)>("a pair", envelope.as_ref()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
