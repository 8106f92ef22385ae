//! The users who can call the API over TLS. Their certificates come from `mesh_identity::UserAuthority`.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};

use crate::name::Name;
use crate::secret::SecretString;
use crate::time::Timestamp;

/// Maximum number of users in a cluster.
pub const USERS_MAX: usize = 1000;

/// A cluster's users and the certificate authority (CA) that signs their certificates.
///
/// This CA is independent of the CA for nodes, so neither kind of certificate is valid in place of the other.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Users {
    /// The PEM-encoded root certificate of the user CA.
    #[n(0)]
    pub root: String,
    /// The PEM-encoded private key of the user CA.
    #[n(1)]
    pub signing_key: SecretString,
    #[n(2)]
    pub by_name: BTreeMap<Name, User>,
}

impl Users {
    /// Returns the user whose certificate has the SHA-256 digest `fingerprint`, even if that certificate has expired.
    pub fn with_certificate(&self, fingerprint: &[u8; 32]) -> Option<(&Name, &User)> {
        self.by_name
            .iter()
            .find(|(_, user)| user.fingerprint == *fingerprint)
    }
}

/// A person or program that authenticates to the API with a client certificate.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct User {
    #[n(0)]
    pub role: UserRole,
    /// SHA-256 of the DER-encoded certificate. No other certificate is accepted for this user.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub fingerprint: [u8; 32],
    #[n(2)]
    pub created_at: Timestamp,
    /// The time at which the certificate expires.
    #[n(3)]
    pub expires_at: Timestamp,
    /// The stacks that a deployer has besides the one in its role.
    #[cbor(n(4), tag(60005), skip_if = "mesh_encoding::is_default")]
    pub more_stacks: Vec<String>,
}

impl User {
    /// Returns the stacks of a deployer. The list is empty for the other roles.
    pub fn stacks(&self) -> Vec<String> {
        match &self.role {
            UserRole::Deployer(first) => [first].into_iter().chain(&self.more_stacks).cloned().collect(),
            UserRole::Viewer | UserRole::Admin => Vec::new(),
        }
    }
}

/// The permissions of a user.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum UserRole {
    /// Read-only access. Credentials and other confidential values are hidden.
    #[n(0)]
    Viewer,
    /// Full access, which is equivalent to root on every node.
    #[n(1)]
    Admin,
    /// May change only what runs inside the stack with this name. See `command/stack/deployer.rs` in `mesh-core`.
    #[n(2)]
    Deployer(#[n(0)] String),
}

impl UserRole {
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Admin => "admin",
            Self::Deployer(_) => "deployer",
        }
    }
}
