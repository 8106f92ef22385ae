//! The certificates of HTTPS routes, and the progress of their ACME orders (RFC 8555).

use std::ops::Range;

use mesh_route::{Host, Validity};
use minicbor::{Decode, Encode};
use sha2::{Digest, Sha256};

use super::Meta;
use crate::id::{CertificateKey, SecretId};
use crate::secret::SecretString;
use crate::time::Timestamp;

/// The keys with which the leader obtains certificates. They never leave the managers.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct HttpsKeys {
    /// The root certificate of the internal CA, in PEM.
    #[n(0)]
    pub root: String,
    /// The private key of the internal CA, in PEM.
    #[n(1)]
    pub signing_key: SecretString,
    #[n(2)]
    pub account: Option<AcmeAccount>,
}

/// The cluster's account at an ACME server.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct AcmeAccount {
    #[n(0)]
    pub directory: String,
    /// The contact address that the server has accepted.
    #[n(1)]
    pub email: String,
    /// The account's URL and private key, in the JSON format of instant-acme.
    #[n(2)]
    pub credentials: SecretString,
}

/// The certificate of one host, and the state of its replacement.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Certificate {
    #[n(0)]
    pub host: Host,
    #[n(1)]
    pub meta: Meta,
    #[n(2)]
    pub issued: Issued,
    #[n(3)]
    pub order: Option<Order>,
    #[n(4)]
    pub failure: Option<Failure>,
    /// The time at which the host lost its last HTTPS route. Nodes do not receive an unused certificate.
    #[n(5)]
    pub unused_since: Option<Timestamp>,
}

impl Certificate {
    pub fn new(host: Host, issued: Issued) -> Self {
        Self {
            host,
            meta: Meta::default(),
            issued,
            order: None,
            failure: None,
            unused_since: None,
        }
    }

    pub fn key(&self) -> CertificateKey {
        Self::key_of(&self.host)
    }

    pub fn key_of(host: &Host) -> CertificateKey {
        let digest = Sha256::digest(host.as_str());
        CertificateKey::from_bits(u128::from_be_bytes(std::array::from_fn(|index| digest[index])))
    }
}

/// A certificate chain that covers its host, and the matching private key. Both are in PEM.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Issued {
    #[n(0)]
    pub chain: String,
    #[n(1)]
    pub key: SecretString,
    #[n(2)]
    pub issuer: Issuer,
    #[n(3)]
    pub not_before: Timestamp,
    #[n(4)]
    pub not_after: Timestamp,
    #[n(5)]
    pub renew_at: Timestamp,
}

/// The origin of a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Issuer {
    #[n(0)]
    Internal,
    /// The ACME server with this directory URL.
    #[n(1)]
    Acme(#[n(0)] String),
    #[n(2)]
    Secret(#[n(0)] SecretId),
}

/// An unfinished order. It is stored before the CA can issue anything, so a new leader fetches the same certificate.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Order {
    /// The URL of the account that owns the order.
    #[n(0)]
    pub account: String,
    #[n(1)]
    pub url: String,
    /// The private key of the future certificate, in PEM.
    #[n(2)]
    pub key: SecretString,
    /// The token and the key authorization of the HTTP-01 challenge.
    #[n(3)]
    pub challenge: Option<(String, String)>,
}

/// The last of a series of failed attempts to obtain a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Failure {
    #[n(0)]
    pub cause: Cause,
    #[n(1)]
    pub message: String,
    /// A digest of the settings that were used. Other settings are tried at once.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub settings: [u8; 32],
    /// The time of the first failure in the series.
    #[n(3)]
    pub since: Timestamp,
    /// The number of attempts that the CA has rejected.
    #[n(4)]
    pub rejections: u32,
    #[n(5)]
    pub retry_at: Timestamp,
    /// The best result of looking up the host during the series.
    #[n(6)]
    pub resolution: Resolution,
}

/// The kind of a [`Failure`], which selects the back-off and the remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Cause {
    /// The ACME server did not respond, or reported a temporary error.
    #[n(0)]
    Unavailable,
    /// The challenge's response could not be published on the gateways or in DNS.
    #[n(1)]
    Publication,
    /// The CA did not find the challenge's response.
    #[n(2)]
    Validation,
    #[n(3)]
    RateLimit,
    /// The CA refused the account or the order.
    #[n(4)]
    Refused,
    /// The user's own certificate cannot be used.
    #[n(5)]
    Secret,
}

/// The addresses of a host, as the leader sees them. They are only advice, because NAT or a CDN can hide the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum Resolution {
    #[n(0)]
    Missing,
    #[n(1)]
    Elsewhere,
    #[n(2)]
    Node,
}

/// A certificate as gateway nodes receive it. The chain and the key are in PEM.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct CertificateView {
    #[n(0)]
    pub chain: String,
    #[n(1)]
    pub key: SecretString,
    /// SHA-256 of `chain`, which represents the certificate in the digest of the assignments.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub digest: [u8; 32],
    #[n(3)]
    pub validity: Validity,
}

impl Issued {
    pub fn view(&self) -> CertificateView {
        let digest = Sha256::digest(&self.chain).into();
        let validity = Validity {
            not_after: self.not_after.0,
            is_internal: self.issuer == Issuer::Internal,
        };
        CertificateView {
            chain: self.chain.clone(),
            key: self.key.clone(),
            digest,
            validity,
        }
    }

    /// Returns the size in bytes. The minimum reserves space for a public CA's chain, which replaces the internal one.
    pub fn size(&self) -> usize {
        (self.chain.len() + self.key.expose().len()).max(4 << 10)
    }
}

/// Returns the time at two thirds of a new certificate's lifetime. If the CA has backdated the certificate by so much
/// that it would be renewed in a loop, returns the middle of the remaining time.
pub fn renewal_time(validity: Range<Timestamp>, now: Timestamp) -> Timestamp {
    (validity.end - validity.end.since(validity.start) / 3).max(now + validity.end.since(now) / 2)
}
