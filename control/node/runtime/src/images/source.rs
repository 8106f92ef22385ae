//! Gathers the facts from which [`mesh_model::image::source::decide`] finds the source of an image.

use std::pin::pin;
use std::time::Duration;

use mesh_model::image::source::{Facts, Lookup, Precedence, Query, Source, StoredCopy, decide};

use super::registries::{Login, RegistryError, look_up, look_up_anonymously, may_be_local};
use crate::error::RuntimeError;

/// Timeout for each lookup at a registry.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The credentials for the lookups.
#[derive(Debug, Clone)]
pub enum Access {
    /// A service's login, if it has one, and after a denial this node's own.
    Login(Option<Login>),
    /// No credentials, so that a private image does not count as being in its registry. Logins expire.
    Anonymous,
}

/// A request for the source of one image.
#[derive(Debug, Clone)]
pub struct Search<'a> {
    /// The image's normalized name.
    pub reference: &'a str,
    pub precedence: Precedence,
    pub access: Access,
}

/// The result of a [`Search`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    pub source: Source,
    /// The reason why the registry has not confirmed the image, if a lookup has failed.
    pub refusal: Option<Refusal>,
}

/// A failed lookup at a registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// Whether the error suggests that the name has never been in a registry.
    pub is_absent: bool,
    /// Whether the registry has denied access.
    pub is_denial: bool,
    pub message: String,
}

impl<'a> Search<'a> {
    /// Returns the search with the default precedence, which uses `login` or this node's own.
    pub fn new(reference: &'a str, login: Option<Login>) -> Self {
        Self {
            reference,
            precedence: Precedence::LocalImage,
            access: Access::Login(login),
        }
    }

    /// Finds the source from `facts` that already contain the copies on all nodes.
    pub async fn run(self, facts: Facts) -> Found {
        self.run_with_workers(facts, std::future::ready(Vec::new())).await
    }

    /// Finds the source. Awaits `on_workers` only if `facts` lack the workers' copies and the decision needs them.
    pub async fn run_with_workers(
        self,
        mut facts: Facts,
        on_workers: impl Future<Output = Vec<StoredCopy>>,
    ) -> Found {
        let mut on_workers = pin!(on_workers);
        let mut refusal = None;
        loop {
            match decide(self.reference, self.precedence, &facts) {
                Ok(source) => return Found { source, refusal },
                Err(Query::Workers) => facts.on_workers = Some(on_workers.as_mut().await),
                Err(Query::Registry(reference)) => {
                    let result = self.look_up(&reference).await;
                    let lookup = match &result {
                        Ok(digest) => Lookup::Found(digest.clone()),
                        Err(Refusal { is_absent: true, .. }) => Lookup::Absent,
                        Err(_) => Lookup::Failed,
                    };
                    facts.lookups.insert(reference, lookup);
                    refusal = result.err();
                }
            }
        }
    }

    async fn look_up(&self, reference: &str) -> Result<String, Refusal> {
        let digest = match &self.access {
            Access::Login(login) => look_up(reference, login.clone(), LOOKUP_TIMEOUT).await,
            Access::Anonymous => look_up_anonymously(reference, LOOKUP_TIMEOUT).await,
        };
        digest.map(|digest| digest.to_string()).map_err(|error| Refusal {
            is_absent: match &error {
                // The tag of `NAME:TAG@ID` has moved to another image.
                RuntimeError::Registry(RegistryError::Image(_)) => reference.contains('@'),
                // This lookup is to tell a built image from an outdated pulled one, which an outage cannot.
                RuntimeError::Registry(RegistryError::Unreachable { .. }) if reference != self.reference => {
                    false
                }
                RuntimeError::Registry(error) => may_be_local(reference, error),
                _ => false,
            },
            is_denial: matches!(error, RuntimeError::Registry(RegistryError::Denied { .. })),
            message: error.to_string(),
        })
    }
}

impl Found {
    /// Returns the message of the failed lookup, or an empty string if there is none.
    pub fn reason(&self) -> &str {
        self.refusal.as_ref().map_or("", |refusal| &refusal.message)
    }
}
