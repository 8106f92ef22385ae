//! Responds to a registry's authentication challenge (<https://distribution.github.io/distribution/spec/auth/token/>).

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mesh_login::Login;
use reqwest::header::{HeaderValue, WWW_AUTHENTICATE};
use reqwest::{Method, RequestBuilder, Response, StatusCode, Url};
use serde::Deserialize;

use super::challenge::Challenge;
use super::error::RegistryError;
use super::transport::{REDIRECTS_MAX, Transport};

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Token {
    token: String,
    access_token: String,
}

/// The result of an attempt to authenticate.
pub enum Outcome {
    /// The value of the `Authorization` header for the next request.
    Granted(HeaderValue),
    /// The response that explains why there is no such value.
    Refused(Response),
}

/// Obtains the `Authorization` header that the challenge in `response` requires. Without a `login`, requests an
/// anonymous token. Fails if the token server is unreachable or sends an invalid response.
pub async fn authorize(
    transport: &Transport,
    response: Response,
    login: Option<&Login>,
) -> Result<Outcome, RegistryError> {
    let challenges = response.headers().get_all(WWW_AUTHENTICATE);
    let challenge = challenges
        .iter()
        .find_map(|value| Challenge::read(value.to_str().ok()?));
    let text = match (challenge, login) {
        (Some(_), Some(login)) if !login.registry_token.is_empty() => {
            format!("Bearer {}", login.registry_token)
        }
        (Some(Challenge::Basic), Some(login)) => {
            format!(
                "Basic {}",
                STANDARD.encode(format!("{}:{}", login.username, login.password))
            )
        }
        (
            Some(Challenge::Bearer {
                realm,
                service,
                scope,
            }),
            _,
        ) => {
            let realm = Url::parse(&realm).map_err(|_| transport.broken("the token realm is not a URL"))?;
            let response = request_token(transport, realm, &service, &scope, login).await?;
            if response.status() != StatusCode::OK {
                return Ok(Outcome::Refused(response));
            }
            let Token { token, access_token } = serde_json::from_slice(&transport.read(response).await?)
                .map_err(|_| transport.broken("cannot parse the token response"))?;
            format!("Bearer {}", if token.is_empty() { access_token } else { token })
        }
        (Some(Challenge::Basic) | None, _) => return Ok(Outcome::Refused(response)),
    };
    let mut value =
        HeaderValue::try_from(text).map_err(|_| transport.broken("the token contains invalid characters"))?;
    value.set_sensitive(true);
    Ok(Outcome::Granted(value))
}

/// Sends a request to the token server at `realm`. The login follows a redirect only within the origin of `realm`.
async fn request_token(
    transport: &Transport,
    realm: Url,
    service: &str,
    scope: &str,
    login: Option<&Login>,
) -> Result<Response, RegistryError> {
    let mut parameters = vec![("service", service)];
    parameters.extend((!scope.is_empty()).then_some(("scope", scope)));
    let mut url = realm.clone();
    if login.is_none_or(|login| login.identity_token.is_empty()) {
        url.query_pairs_mut().extend_pairs(&parameters);
    }
    for _ in 0..=REDIRECTS_MAX {
        let login = login.filter(|_| url.origin() == realm.origin());
        let response = transport
            .send(token_request(transport, url, &parameters, login))
            .await?;
        match transport.redirect(&response)? {
            Some(next) => url = next,
            None => return Ok(response),
        }
    }
    Err(transport.broken(format!(
        "the token server redirects more than {REDIRECTS_MAX} times"
    )))
}

fn token_request(
    transport: &Transport,
    url: Url,
    parameters: &[(&str, &str)],
    login: Option<&Login>,
) -> RequestBuilder {
    match login {
        Some(login) if !login.identity_token.is_empty() => {
            let grant = [
                ("grant_type", "refresh_token"),
                ("client_id", "meshd"),
                ("refresh_token", &login.identity_token),
            ];
            transport
                .request(Method::POST, url)
                .form(&[parameters, &grant].concat())
        }
        Some(login) => transport
            .request(Method::GET, url)
            .basic_auth(&login.username, Some(&login.password)),
        None => transport.request(Method::GET, url),
    }
}
