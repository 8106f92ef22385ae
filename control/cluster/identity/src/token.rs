//! Join tokens in Swarm's format: `SWMTKN-1-<digest of the root certificate>-<secret>`.

use std::fmt;
use std::str::FromStr;

use mesh_model::base36;
use mesh_model::id::Entropy;
use mesh_model::secret::SecretString;

use crate::error::IdentityError;

const PREFIX: &str = "SWMTKN";
const VERSION: &str = "1";
const DIGEST_WIDTH: usize = 50;
const SECRET_WIDTH: usize = 25;

/// The SHA-256 digest of a DER-encoded root certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RootDigest(pub [u8; 32]);

impl fmt::Display for RootDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        base36::format::<DIGEST_WIDTH, 32>(self.0, f)
    }
}

/// The secret part of a join token: 128 random bits, displayed as 25 base36 characters. The `Debug` output omits the
/// value.
#[derive(Clone, Copy)]
pub struct TokenSecret([u8; 16]);

impl TokenSecret {
    /// Creates a secret from 128 random bits.
    pub fn from_random(bits: u128) -> Self {
        Self(bits.to_be_bytes())
    }

    /// Generates a secret and returns it in the text form that the cluster object stores.
    pub fn generate(entropy: &mut dyn Entropy) -> SecretString {
        SecretString::new(Self::from_random(entropy.next_u128()).to_string())
    }

    /// Compares two secrets in constant time.
    pub fn matches(&self, other: &Self) -> bool {
        let difference = self
            .0
            .iter()
            .zip(other.0)
            .fold(0, |seen, (ours, theirs)| seen | (ours ^ theirs));
        std::hint::black_box(difference) == 0
    }
}

impl fmt::Display for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        base36::format::<SECRET_WIDTH, 16>(self.0, f)
    }
}

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSecret(…)")
    }
}

impl FromStr for TokenSecret {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        let refused = |reason| IdentityError::InvalidToken { reason };
        if text.len() != SECRET_WIDTH {
            return Err(refused("the token's secret is not 25 characters long"));
        }
        base36::parse(text)
            .map(Self)
            .ok_or_else(|| refused("the token's secret is not a 128-bit base36 number"))
    }
}

/// A token that identifies a cluster and authorizes a node to join it.
#[derive(Debug, Clone, Copy)]
pub struct JoinToken {
    /// Digest of the root certificate, with which the joining node authenticates the manager.
    pub root: RootDigest,
    /// Secret with which the manager authenticates the joining node.
    pub secret: TokenSecret,
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}-{VERSION}-{}-{}", self.root, self.secret)
    }
}

impl FromStr for JoinToken {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        let refused = |reason| IdentityError::InvalidToken { reason };
        let mut parts = text.trim().split('-');
        if parts.next() != Some(PREFIX) {
            return Err(refused("the token does not begin with SWMTKN"));
        }
        if parts.next() != Some(VERSION) {
            return Err(refused("the token's format version is not 1"));
        }
        let (Some(digest), Some(secret), None) = (parts.next(), parts.next(), parts.next()) else {
            return Err(refused("the token must have four parts separated by hyphens"));
        };
        if digest.len() != DIGEST_WIDTH {
            return Err(refused("the token's digest is not 50 characters long"));
        }
        let root = base36::parse(digest)
            .ok_or_else(|| refused("the token's digest is not a 256-bit base36 number"))?;
        Ok(Self {
            root: RootDigest(root),
            secret: secret.parse()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> JoinToken {
        JoinToken {
            root: RootDigest([0xab; 32]),
            secret: TokenSecret::from_random(7),
        }
    }

    #[test]
    fn token_round_trips_in_swarm_format() {
        let text = token().to_string();
        let parts: Vec<&str> = text.split('-').collect();
        assert_eq!(
            (parts[0], parts[1], parts[2].len(), parts[3].len()),
            ("SWMTKN", "1", 50, 25)
        );
        let read: JoinToken = text.parse().unwrap();
        assert_eq!(read.root, token().root);
        assert!(read.secret.matches(&token().secret));
        assert!(!read.secret.matches(&TokenSecret::from_random(8)));
    }

    #[test]
    fn malformed_token_is_rejected_with_reason() {
        let good = token().to_string();
        let too_large = format!("SWMTKN-1-{}-{}", "z".repeat(50), "0".repeat(25));
        for (text, reason) in [
            ("", "does not begin"),
            ("SWMTKN", "version"),
            ("SWMTKN-2-a-b", "version"),
            ("SWMTKN-1-a", "four parts"),
            ("SWMTKN-1-a-b", "digest is not 50"),
            (&format!("{good}-x"), "four parts"),
            (&format!("{good}0"), "secret is not 25"),
            (&good.to_uppercase(), "digest is not a 256-bit base36 number"),
            (&too_large, "digest is not a 256-bit base36 number"),
        ] {
            let error = text.parse::<JoinToken>().unwrap_err().to_string();
            assert!(error.contains(reason), "{text:?}: {error}");
        }
    }

    #[test]
    fn debug_output_omits_token_secret() {
        assert!(!format!("{:?}", token()).contains(&token().secret.to_string()));
    }
}
