//! The table of HTTPS certificates, and the part of it that gateway nodes receive.

use std::sync::Arc;

use imbl::OrdMap;
use mesh_route::Host;

use super::Store;
use crate::id::CertificateKey;
use crate::object::{Certificate, CertificateView, Issuer};

#[derive(Debug, Clone, Default)]
pub(crate) struct CertificateTable {
    pub(super) all: OrdMap<CertificateKey, Arc<Certificate>>,
    /// The certificates in use, without the internal ones that would hide a wildcard's own or public certificate.
    pub(crate) served: OrdMap<Host, CertificateView>,
    /// The total size of the certificates in use, in bytes.
    pub(crate) served_bytes: usize,
    /// The key authorizations of the pending HTTP-01 challenges, by token.
    pub(crate) challenges: OrdMap<String, String>,
}

fn is_external(certificate: &Certificate) -> bool {
    certificate.unused_since.is_none() && certificate.issued.issuer != Issuer::Internal
}

impl CertificateTable {
    /// Returns the own or public certificate of the wildcard that covers `host`.
    pub(crate) fn external_wildcard(&self, host: &Host) -> Option<&Arc<Certificate>> {
        let wildcard = host.wildcard().filter(|it| it != host)?;
        self.all.get(&Certificate::key_of(&wildcard)).filter(|it| is_external(it))
    }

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
            if is_external(new) || self.external_wildcard(&new.host).is_none() {
                self.served.insert(new.host.clone(), new.issued.view());
            }
            self.served_bytes += new.issued.size();
            self.challenges.extend(challenge(new));
        }
        let covers = new.is_some_and(is_external);
        if let Some(wildcard) = new.or(old).map(|it| &it.host).filter(|it| it.is_wildcard())
            && covers != old.is_some_and(is_external)
        {
            let internal = self.all.values().filter(|it| it.unused_since.is_none() && !is_external(it));
            for it in
                internal.filter(|it| it.host != *wildcard && it.host.wildcard().as_ref() == Some(wildcard))
            {
                if covers {
                    self.served.remove(&it.host);
                } else {
                    self.served.insert(it.host.clone(), it.issued.view());
                }
            }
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
