//! Authentication and authorization of API clients.
//!
//! The node that receives a request identifies the client, checks the route's [`Access`] level and redacts the
//! response. This happens before the request goes to the Docker Engine or to another node, so neither needs to know
//! about users.

mod deployer;
mod redact;

use axum::extract::Request;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use mesh_core::store::Store;
use mesh_model::name::Name;
use mesh_model::user::UserRole;
use mesh_rpc::clock::now;
use mesh_shares::{Owner, Shares};
use percent_encoding::percent_decode_str;

use super::route::{Access, Disclosure, Endless, Route, Scope};
use crate::cluster::{ClusterBackend, audit};
use crate::error::ApiError;
use crate::http::body::discard_body;
use crate::http::extract::{DeployerStacks, IsDeployer, Params};
use crate::http::next::Next;
use crate::http::{Credential, PeerUid};

/// Maximum number of redacted responses that one listener holds in memory. Requests beyond a client's share wait.
pub const REDACTIONS_MAX: usize = 16;

/// The semaphore that enforces [`REDACTIONS_MAX`].
pub struct RedactionLimit(Shares);

impl Default for RedactionLimit {
    fn default() -> Self {
        Self(Shares::new(REDACTIONS_MAX))
    }
}

/// An authenticated client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub access: Access,
    /// The user's name, or `None` for a client of a Unix socket.
    pub user: Option<Name>,
    /// The stacks of a deployer, whose rights come from [`Route::deployer`] instead of `access`. Empty for other roles.
    pub stacks: Vec<String>,
}

impl Identity {
    /// Returns the user as an owner of the API's resources, or `None` for a client of a Unix socket.
    pub fn owner(&self) -> Option<Owner> {
        self.user
            .as_ref()
            .map(|name| Owner::new(format_args!("user {name}")))
    }
}

/// Identifies the client. Fails if its certificate has expired, has been revoked or cannot be checked.
///
/// Certificates are checked with a linearizable read, so a manager that is cut off from the quorum rejects the
/// request instead of accepting a certificate that may have been revoked.
pub async fn authenticate(
    cluster: &dyn ClusterBackend,
    credential: Credential,
) -> Result<Identity, ApiError> {
    match credential {
        Credential::ApiSocket => Ok(Identity {
            access: Access::Admin,
            user: None,
            stacks: Vec::new(),
        }),
        Credential::DiscoverySocket => Ok(Identity {
            access: Access::Discovery,
            user: None,
            stacks: Vec::new(),
        }),
        Credential::Certificate(fingerprint) => {
            certificate_access(&cluster.manager()?.read().await?, &fingerprint)
        }
    }
}

/// Returns the identity of the user whose certificate has `fingerprint`. Fails if the certificate has been revoked or
/// has expired.
pub fn certificate_access(store: &Store, fingerprint: &[u8; 32]) -> Result<Identity, ApiError> {
    let users = store.cluster().and_then(|cluster| cluster.users.as_ref());
    let Some((name, user)) = users.and_then(|users| users.with_certificate(fingerprint)) else {
        return Err(denied(
            "the client certificate has been revoked; ask an admin for a new certificate",
        ));
    };
    if user.expires_at <= now() {
        return Err(denied(&format!(
            "the certificate of user {name} has expired; ask an admin for a new certificate"
        )));
    }
    let access = match &user.role {
        UserRole::Deployer(_) => Access::Discovery,
        UserRole::Viewer => Access::Viewer,
        UserRole::Admin => Access::Admin,
    };
    Ok(Identity {
        access,
        user: Some(name.clone()),
        stacks: user.stacks(),
    })
}

/// Returns an error with status 403. Access checks do not use status 401, because it can make Docker's CLI prompt for a
/// registry login.
pub fn denied(reason: &str) -> ApiError {
    ApiError::Refused {
        status: StatusCode::FORBIDDEN,
        message: format!("permission denied: {reason}"),
    }
}

/// Rejects unauthorized requests. For clients other than admins, redacts successful responses unless the route is
/// `Disclosure::Verbatim`.
pub async fn authorize(
    cluster: &dyn ClusterBackend,
    RedactionLimit(permits): &RedactionLimit,
    route: &Route,
    credential: Credential,
    mut request: Request,
    next: Next<'_>,
) -> Result<Response, ApiError> {
    let identity = authenticate(cluster, credential).await;
    request.headers_mut().remove(IsDeployer::HEADER);
    request.headers_mut().remove(DeployerStacks::HEADER);
    let identity = identity.and_then(|identity| {
        match &identity.stacks[..] {
            [] => check(identity.access, route, &request)?,
            stacks => deployer::admit(&cluster.manager()?.store(), stacks, route, &mut request)?,
        }
        Ok(identity)
    });
    let identity = match identity {
        Ok(identity) => identity,
        Err(error) => {
            discard_body(request.into_body()).await;
            return Err(error);
        }
    };
    let owner = identity
        .owner()
        .or_else(|| request.extensions().get().cloned())
        .unwrap_or_default();
    owner.write_to(request.headers_mut());
    let Identity { access, user, stacks } = identity;
    let is_audited = route.audited.is_some();
    let is_logged =
        is_audited || !request.method().is_safe() || (user.is_some() && route.access == Access::Admin);
    let user = match (user, request.extensions().get()) {
        (Some(name), _) => name.to_string(),
        (None, Some(PeerUid(uid))) => format!("uid:{uid}"),
        (None, None) => "unknown".to_owned(),
    };
    if is_logged {
        // The query is left out, because it can contain credentials such as build arguments.
        tracing::info!(user, method = %request.method(), path = request.uri().path(), "API request");
    }
    let serving = audit::serve_as(cluster, &user, is_audited, request, next);
    let is_own = !stacks.is_empty()
        && matches!(
            route.deployer,
            Some(Scope::OwnStack | Scope::OwnService | Scope::OwnTask | Scope::OwnRun)
        );
    if access == Access::Admin || is_own || route.disclosure == Disclosure::Verbatim {
        return Ok(serving.await);
    }
    let permit = if route.endless == Endless::Never {
        Some(permits.take(&owner).await)
    } else {
        None
    };
    match serving.await {
        response if !response.status().is_success() => Ok(response),
        response if route.endless == Endless::Never => redact::document(response, permit).await,
        response => Ok(redact::lines(response)),
    }
}

fn check(access: Access, route: &Route, request: &Request) -> Result<(), ApiError> {
    let (method, path) = (request.method(), request.uri().path());
    match access {
        Access::Admin => Ok(()),
        Access::Discovery if route.access > access => Err(denied(&format!(
            "{method} {path} is not available on the discovery socket"
        ))),
        Access::Viewer if route.access > access => {
            Err(denied(&format!("{method} {path} requires the admin role")))
        }
        // Log details can be confidential. A Docker Engine puts environment variables in them if the log option `env`
        // is set.
        _ if route.path == "/containers/{id}/logs" && requests_details(request.uri()) => Err(denied(
            "the details of a container's logs require the admin role; omit --details",
        )),
        // The filter `event=exec_start: TEXT` matches every command that starts with TEXT. A viewer could use it to
        // guess a redacted command one character at a time.
        _ if route.path == "/events" && filters_by_command(request.uri()) => Err(denied(
            "filtering events by the command of an exec requires the admin role",
        )),
        // This request has a side effect. It resolves the name on behalf of the task, which can allow the task to
        // connect to the resolved addresses.
        _ if route.path == "/mesh/v1/explain" && targets_external_name(request.uri()) => Err(denied(
            "explaining a connection to a DNS name with a dot requires the admin role",
        )),
        Access::Discovery | Access::Viewer => Ok(()),
    }
}

fn targets_external_name(uri: &Uri) -> bool {
    let params = Params::of(uri);
    let target = params.text("target");
    let host = target.rsplit_once(':').map_or(target, |(host, _)| host);
    // The leader resolves the host of a URL for itself, not for a task.
    !target.contains("://")
        && host.contains('.')
        && host.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_err()
}

/// Returns whether any `details` parameter in the query string is true. All occurrences are checked, because a Docker
/// Engine uses the first value of a repeated parameter, whereas [`Params`] keeps the last.
fn requests_details(uri: &Uri) -> bool {
    let mut pairs = uri
        .query()
        .unwrap_or_default()
        .split(['&', ';'])
        .filter_map(|pair| pair.split_once('='));
    pairs.any(|(name, value)| {
        percent_decode_str(name).eq(*b"details") && !matches!(value, "" | "0" | "false" | "False")
    })
}

fn filters_by_command(uri: &Uri) -> bool {
    let filters = Params::of(uri)
        .filters(&mesh_convert::event::FILTERS)
        .unwrap_or_default();
    filters
        .get("event")
        .into_iter()
        .flatten()
        .any(|event| event.starts_with("exec_") && event.contains(':'))
}
