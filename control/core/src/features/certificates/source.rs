//! Selects where a host's certificate should come from.

use std::sync::Arc;

use mesh_model::content::Secret;
use mesh_model::label::{LETS_ENCRYPT, LETS_ENCRYPT_STAGING};
use mesh_model::object::{Cause, Issuer};
use mesh_route::{Host, Scheme};
use sha2::{Digest, Sha256};

use crate::features::gateway::host_certificate_secret;
use crate::store::Store;

/// The domains that no public CA signs (RFC 6761, RFC 6762 and its appendix G, RFC 9476).
const PRIVATE_DOMAINS: [&str; 18] = [
    "alt",
    "arpa",
    "corp",
    "example",
    "home",
    "internal",
    "intranet",
    "invalid",
    "lan",
    "local",
    "localdomain",
    "localhost",
    "onion",
    "private",
    "test",
    "example.com",
    "example.net",
    "example.org",
];

/// The configured origin of a host's certificate.
#[derive(Debug, Clone, PartialEq)]
pub enum Source {
    Internal,
    Secret(Arc<Secret>),
    Acme(Acme),
}

/// The settings for ordering one host's certificate.
#[derive(Debug, Clone, PartialEq)]
pub struct Acme {
    pub directory: String,
    pub email: String,
    /// The PEM certificates that verify the ACME server, instead of the system's.
    pub root: Option<String>,
    /// The credentials for DNS-01. They are `None` unless the host is a wildcard.
    pub dns: Option<Arc<Secret>>,
}

impl Source {
    /// Returns the source for `host`, or `None` if the host has no HTTPS route.
    pub fn of(store: &Store, host: &Host) -> Option<Self> {
        store
            .host_routes(host)
            .find(|(_, route)| route.scheme != Scheme::Http)?;
        if let Some(secret) = host_certificate_secret(store, host) {
            return Some(Self::Secret(secret.clone()));
        }
        let labels = store.cluster()?.spec.labels.parsed();
        let (Some(email), Some(directory)) = (&labels.acme_email, &labels.acme_directory) else {
            return Some(Self::Internal);
        };
        if [LETS_ENCRYPT, LETS_ENCRYPT_STAGING].contains(&directory.as_str()) && !is_public(host) {
            return Some(Self::Internal);
        }
        let dns = labels.acme_dns_secret.as_ref().filter(|_| host.is_wildcard());
        Some(Self::Acme(Acme {
            directory: directory.clone(),
            email: email.clone(),
            root: labels.acme_root.clone(),
            dns: dns.and_then(|name| store.secrets().by_name(name)).cloned(),
        }))
    }

    pub fn issuer(&self) -> Issuer {
        match self {
            Self::Internal => Issuer::Internal,
            Self::Secret(secret) => Issuer::Secret(secret.id),
            Self::Acme(acme) => Issuer::Acme(acme.directory.clone()),
        }
    }

    /// Returns a digest of the settings that can fix a failure with this `cause`.
    pub(super) fn digest(&self, cause: Cause) -> [u8; 32] {
        let details = match self {
            Self::Acme(it) if cause != Cause::RateLimit => {
                Some((&it.email, &it.root, it.dns.as_ref().map(|dns| dns.id)))
            }
            _ => None,
        };
        Sha256::digest(mesh_encoding::encode(&(self.issuer(), details))).into()
    }
}

fn is_public(host: &Host) -> bool {
    let name = host.as_str().trim_start_matches("*.");
    let is_under = |domain| {
        name.strip_suffix(domain)
            .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    name.contains('.') && !PRIVATE_DOMAINS.into_iter().any(is_under)
}
