//! The cryptography that every TLS client and server of mesh uses.

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{self, kx_group};

/// Returns ring's crypto provider, with the key exchange groups ordered by their cost.
///
/// A client sends a key share only for its first group. rustls puts P-384 first, which makes a handshake about five
/// times as expensive with ring. The group stays available for peers that accept no other.
#[expect(
    deprecated,
    reason = "ring lacks post-quantum algorithms, but builds without cmake"
)]
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        Arc::new(CryptoProvider {
            kx_groups: vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1],
            ..ring::default_provider()
        })
    });
    Arc::clone(&PROVIDER)
}

/// Makes [`provider`] the process's default, which libraries such as reqwest use. Later calls have no effect.
pub fn install_provider() {
    // The only error is that a provider is already installed.
    let _ = CryptoProvider::clone(&provider()).install_default();
}

#[cfg(test)]
mod tests {
    use rustls::NamedGroup;

    use super::*;

    #[test]
    fn default_provider_offers_x25519_first_and_p384_last() {
        install_provider();
        let groups = &CryptoProvider::get_default().unwrap().kx_groups;
        let names: Vec<_> = groups.iter().map(|group| group.name()).collect();
        assert_eq!(
            names,
            [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1]
        );
    }
}
