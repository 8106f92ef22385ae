//! The HTTP client and the account for an ACME server.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http_body_util::{BodyExt, Limited};
use hyper::body::Bytes;
use hyper::header::RETRY_AFTER;
use hyper::{Request, Response};
use instant_acme::{Account, BodyWrapper, BytesResponse, Error, HttpClient, NewAccount};
use mesh_core::features::certificates::{Acme, FailedAttempt};
use mesh_core::store::{Store, Transaction, Write};
use mesh_model::object::{AcmeAccount, Cause, Cluster};
use mesh_model::secret::SecretString;
use mesh_raft::Raft;
use mesh_rpc::clock::now;
use tokio::sync::Mutex;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum size of a response body, in bytes.
const RESPONSE_MAX: usize = 64 << 10;

/// An HTTP client that bounds each response, and remembers `Retry-After`, which instant-acme omits from its errors.
#[derive(Clone)]
pub struct Client {
    http: reqwest::Client,
    /// The delay that the last error response has requested, in seconds.
    retry_after: Arc<AtomicU64>,
}

fn other(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Other(Box::new(error))
}

impl Client {
    /// Creates a client. Fails if the directory's URL or the root certificates are invalid.
    pub fn new(acme: &Acme) -> Result<Self, Error> {
        // instant-acme panics if the URL is invalid.
        acme.directory.parse::<hyper::Uri>()?;
        mesh_tls::install_provider();
        let mut builder = reqwest::Client::builder()
            .https_only(true)
            .timeout(REQUEST_TIMEOUT);
        if let Some(root) = &acme.root {
            builder = builder
                .tls_certs_only(reqwest::Certificate::from_pem_bundle(root.as_bytes()).map_err(other)?);
        }
        Ok(Self {
            http: builder.build().map_err(other)?,
            retry_after: Arc::default(),
        })
    }

    pub fn retry_after(&self) -> Duration {
        Duration::from_secs(self.retry_after.load(Ordering::Relaxed))
    }

    /// Returns the cluster's account. Registers it or updates its contact if the settings have changed.
    pub async fn account(
        &self,
        raft: &Raft,
        registration: &Mutex<()>,
        acme: &Acme,
    ) -> Result<Account, Error> {
        let stored = || {
            raft.store()
                .cluster()?
                .https
                .clone()?
                .account
                .filter(|it| it.directory == acme.directory)
        };
        let builder = Account::builder_with_http(Box::new(self.clone()));
        let turn = registration.lock().await;
        let contact = format!("mailto:{}", acme.email);
        let contact = &[contact.as_str()];
        let (account, credentials) = if let Some(stored) = stored() {
            let account = builder.from_credentials(serde_json::from_str(stored.credentials.expose())?);
            if stored.email == acme.email {
                drop(turn);
                return account.await;
            }
            let account = account.await?;
            account.update_contacts(contact).await?;
            (account, stored.credentials)
        } else {
            let new = NewAccount {
                contact,
                terms_of_service_agreed: true,
                only_return_existing: false,
            };
            let (account, credentials) = builder.create(&new, acme.directory.clone(), None).await?;
            (account, SecretString::new(serde_json::to_string(&credentials)?))
        };
        let directory = acme.directory.clone();
        let email = acme.email.clone();
        store_account(
            raft,
            Some(AcmeAccount {
                directory,
                email,
                credentials,
            }),
        )
        .await?;
        Ok(account)
    }

    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, Error> {
        let (head, body) = request.into_parts();
        let Ok(body) = body.collect().await;
        let request = Request::from_parts(head, body.to_bytes())
            .try_into()
            .map_err(other)?;
        let (parts, body) = Response::from(self.http.execute(request).await.map_err(other)?).into_parts();
        let header = parts
            .headers
            .get(RETRY_AFTER)
            .filter(|_| !parts.status.is_success());
        self.retry_after.store(
            header.and_then(|it| seconds(it.to_str().ok()?)).unwrap_or(0),
            Ordering::Relaxed,
        );
        let body = Limited::new(body, RESPONSE_MAX)
            .collect()
            .await
            .map_err(Error::Other)?
            .to_bytes();
        let json: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        if !parts.status.is_success() && !json.is_object() {
            return Err(Error::Other(
                format!("the ACME server responded with status {}", parts.status).into(),
            ));
        }
        // instant-acme panics if this URL in the directory is invalid.
        json["newNonce"]
            .as_str()
            .map(str::parse::<hyper::Uri>)
            .transpose()?;
        Ok(BytesResponse {
            parts,
            body: Box::new(body),
        })
    }
}

impl HttpClient for Client {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        Box::pin(self.clone().send(request))
    }
}

/// Parses `Retry-After`, which is a number of seconds or a date (RFC 9110, section 10.2.3).
fn seconds(text: &str) -> Option<u64> {
    text.parse().ok().or_else(|| {
        let date = jiff::fmt::rfc2822::parse(text).ok()?.timestamp();
        date.duration_since(jiff::Timestamp::now())
            .as_secs()
            .try_into()
            .ok()
    })
}

/// Replaces the cluster's account.
pub async fn store_account(raft: &Raft, account: Option<AcmeAccount>) -> Result<(), Error> {
    let replace = |store: &Store| {
        let mut cluster = Cluster::clone(store.cluster()?);
        cluster.https.as_mut()?.account.clone_from(&account);
        Some(Transaction {
            at: now(),
            writes: vec![Write::update(cluster.into())],
        })
    };
    raft.transact(|store| Ok::<_, Infallible>(replace(store)))
        .await
        .map_err(other)
}

/// Returns the last part of the type of an ACME problem, such as `rateLimited` (RFC 8555, section 6.7).
pub fn problem_type(error: &Error) -> Option<&str> {
    let Error::Api(problem) = error else { return None };
    problem.r#type.as_deref()?.rsplit(':').next()
}

pub fn classify(error: &Error) -> FailedAttempt {
    let cause = match problem_type(error) {
        Some("rateLimited") => Cause::RateLimit,
        // An order is not ready if the previous leader has just finalized it.
        None | Some("serverInternal" | "badNonce" | "orderNotReady") => Cause::Unavailable,
        Some(_) => Cause::Refused,
    };
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |it| it.source());
    let message = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");
    FailedAttempt::new(cause, message.replacen("API error", "the CA reports", 1))
}
