//! The types of `/mesh/v1/users`, which manages the users of the API's TLS listener.

use serde::{Deserialize, Serialize};

/// Default TCP port of the API's TLS listener, as in Docker.
pub const TLS_PORT: u16 = 2376;

/// A user of the API's TLS listener.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct User {
    /// The user's name.
    pub name: String,
    /// `viewer`, `deployer` or `admin`.
    pub role: String,
    /// The stack of a deployer.
    pub stack: Option<String>,
    /// The further stacks of a deployer.
    #[serde(skip_serializing_if = "crate::blank")]
    pub more_stacks: Vec<String>,
    /// SHA-256 of the user's DER-encoded certificate, in hexadecimal.
    pub fingerprint: String,
    /// The time at which the user was added, in RFC 3339 format.
    pub created_at: String,
    /// The time at which the certificate expires, in RFC 3339 format.
    pub expires_at: String,
}

/// A request to add a user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct UserCreate {
    /// The user's name: 1 to 63 ASCII letters, digits, `-` or `_`. It must start and end with a letter or digit.
    pub name: String,
    /// `viewer`, `deployer` or `admin`.
    pub role: String,
    /// The stack of a deployer.
    pub stack: Option<String>,
    /// The further stacks of a deployer.
    #[serde(skip_serializing_if = "crate::blank")]
    pub more_stacks: Vec<String>,
    /// A PEM certificate signing request for an ECDSA P-256 key. Only its public key is used.
    pub certificate_request: String,
    /// The certificate's validity period in nanoseconds, from one minute to ten years. Zero selects one year.
    pub expiry: u64,
}

/// The certificates of a new user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct UserCreated {
    /// The user's PEM certificate.
    pub certificate: String,
    /// The PEM root certificate with which the client verifies the managers.
    pub root_certificate: String,
}
