//! The table of HTTPS certificates, and the part of it that gateway nodes receive.

use std::sync::Arc;

use imbl::OrdMap;
use mesh_model::id::CertificateKey;
use mesh_model::object::{Certificate, CertificateView};
use mesh_route::Host;

use super::Store;

#[derive(Debug, Clone, Default)]
pub(crate) struct CertificateTable {
    pub(super) all: OrdMap<CertificateKey, Arc<Certificate>>,
    /// The certificates in use.
    pub(crate) served: OrdMap<Host, CertificateView>,
    /// The total size of the certificates in use, in bytes.
    pub(crate) served_bytes: usize,
    /// The key authorizations of the pending HTTP-01 challenges, by token.
    pub(crate) challenges: OrdMap<String, String>,
}

impl CertificateTable {
    pub(super) fn index(&mut self, old: Option<&Certificate>, new: Option<&Certificate>) {
        let challenge = |it: &Certificate| it.order.as_ref()?.challenge.clone();
        if let Some(old) = old.filter(|it| it.unused_since.is_none()) {
            self.served.remove(&old.host);
            self.served_bytes = self.served_bytes.saturating_sub(old.issued.size());
            if let Some((token, _)) = challenge(old) {
                self.challenges.remove(&token);
            }
        }
        if let Some(new) = new.filter(|it| it.unused_since.is_none()) {
            self.served.insert(new.host.clone(), new.issued.view());
            self.served_bytes += new.issued.size();
            self.challenges.extend(challenge(new));
        }
    }
}

impl Store {
    pub fn certificate(&self, host: &Host) -> Option<&Arc<Certificate>> {
        self.certificates.all.get(&Certificate::key_of(host))
    }

    /// Returns all HTTPS certificates, including the unused ones.
    pub fn certificates(&self) -> impl Iterator<Item = &Arc<Certificate>> {
        self.certificates.all.values()
    }

    pub(crate) fn certificate_table(&self) -> &CertificateTable {
        &self.certificates
    }
}
