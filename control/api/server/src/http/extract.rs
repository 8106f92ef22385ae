//! axum extractors for request bodies and parameters, with size limits and Docker-style errors.

use std::collections::HashMap;
use std::convert::Infallible;
use std::time::Duration;

use axum::extract::{FromRequest, FromRequestParts, Query, Request};
use axum::http::request::Parts;
use axum::http::{Extensions, Uri};
use mesh_api::decode::{VALUES_MAX, decode_up_to};
use mesh_api::engine::filter::Filters;
use mesh_model::time::Timestamp;
use mesh_rpc::error::chain;
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;

use super::body::STACK_BODY_MAX;
use crate::error::ApiError;

/// A JSON request body with at most `VALUES` values. The router has already applied the route's size limit.
pub struct Json<T, const VALUES: usize = VALUES_MAX>(pub T);

impl<T: DeserializeOwned, S: Send + Sync, const VALUES: usize> FromRequest<S> for Json<T, VALUES> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _state: &S) -> Result<Self, ApiError> {
        let bytes = axum::body::to_bytes(request.into_body(), STACK_BODY_MAX)
            .await
            .map_err(|error| ApiError::BrokenBody {
                reason: chain(&error),
            })?;
        Ok(Self(decode_up_to(&bytes, VALUES)?))
    }
}

/// The route's path parameter as the client sent it, still percent-encoded. The router stores it in the request.
#[derive(Clone)]
pub struct RawPath(pub String);

impl RawPath {
    /// Returns the path parameter of a request, or an empty string if it has none.
    pub fn of(extensions: &Extensions) -> &str {
        extensions.get::<Self>().map_or("", |raw| &raw.0)
    }

    /// Returns the decoded path parameter of a request. Fails if it is not UTF-8.
    pub fn decode(extensions: &Extensions) -> Result<String, ApiError> {
        let decoded = percent_decode_str(Self::of(extensions)).decode_utf8();
        Ok(decoded
            .map_err(|error| ApiError::field("the path", error.to_string()))?
            .into_owned())
    }
}

/// The route's path parameter, decoded.
pub struct Path(pub String);

impl<S: Send + Sync> FromRequestParts<S> for Path {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, ApiError> {
        RawPath::decode(&parts.extensions).map(Self)
    }
}

/// Whether the client has the deployer role. The node that authenticates the client sets or removes the header.
#[derive(Debug, Clone, Copy)]
pub struct IsDeployer(pub bool);

impl IsDeployer {
    pub const HEADER: &str = "mesh-deployer";
}

impl<S: Send + Sync> FromRequestParts<S> for IsDeployer {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Infallible> {
        Ok(Self(parts.headers.contains_key(Self::HEADER)))
    }
}

/// The stacks of a deployer that has several. The list is empty for all other clients.
pub struct DeployerStacks(Vec<String>);

impl DeployerStacks {
    /// The header that carries the comma-separated names to the leader.
    pub const HEADER: &str = "mesh-deployer-stacks";

    /// Returns whether a list may show an object of `stack` to the client.
    pub fn admit(&self, stack: Option<&str>) -> bool {
        self.0.is_empty() || self.0.iter().any(|own| Some(own.as_str()) == stack)
    }

    /// Returns all stacks of a deployer that has been admitted to `stack`.
    pub fn with(&self, stack: &str) -> Vec<String> {
        if self.0.is_empty() {
            vec![stack.to_owned()]
        } else {
            self.0.clone()
        }
    }
}

impl<S: Send + Sync> FromRequestParts<S> for DeployerStacks {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Infallible> {
        let names = parts
            .headers
            .get(Self::HEADER)
            .map(|it| String::from_utf8_lossy(it.as_bytes()));
        Ok(Self(
            names.map_or_default(|it| it.split(',').map(str::to_owned).collect()),
        ))
    }
}

/// Returns all values of a query parameter that can be repeated.
pub fn repeated(uri: &Uri, name: &str) -> Vec<String> {
    let all: Vec<(String, String)> = Query::try_from_uri(uri).map_or_default(|Query(all)| all);
    all.into_iter()
        .filter(|(key, _)| key == name)
        .map(|(_, value)| value)
        .collect()
}

/// The query parameters of a request.
pub struct Params(HashMap<String, String>);

impl<S: Send + Sync> FromRequestParts<S> for Params {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Infallible> {
        Ok(Self::of(&parts.uri))
    }
}

impl Params {
    /// Parses the query parameters of `uri`. An invalid query yields no parameters.
    pub fn of(uri: &Uri) -> Self {
        Self(Query::try_from_uri(uri).map_or_default(|Query(params)| params))
    }

    /// Returns a parameter, or an empty string if it is absent.
    pub fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Returns a boolean parameter. As in Docker, it is true unless it is absent, empty, `0`, `no`, `false` or `none`.
    pub fn flag(&self, name: &str) -> bool {
        !matches!(
            self.text(name).trim().to_ascii_lowercase().as_str(),
            "" | "0" | "no" | "false" | "none"
        )
    }

    /// Returns an unsigned integer parameter, or `None` if it is absent. Fails if it is malformed.
    pub fn number(&self, name: &str) -> Result<Option<u64>, ApiError> {
        match self.text(name) {
            "" => Ok(None),
            text => text
                .parse()
                .map(Some)
                .map_err(|_| ApiError::field(name, format!("{text:?} is not a number"))),
        }
    }

    /// Returns a parameter that limits the length of a list. As in Docker, the result is `None` (no limit) if the
    /// parameter is absent, zero or negative. Fails if it is not an integer.
    pub fn limit(&self, name: &str) -> Result<Option<usize>, ApiError> {
        if self.text(name).parse::<i64>().is_ok_and(|limit| limit <= 0) {
            return Ok(None);
        }
        Ok(self.number(name)?.and_then(|limit| usize::try_from(limit).ok()))
    }

    /// Returns a duration parameter such as `2s` or `500ms`, or `None` if it is absent. Fails if it is malformed.
    pub fn duration(&self, name: &str) -> Result<Option<Duration>, ApiError> {
        let text = self.text(name);
        let (number, unit): (_, fn(u64) -> Duration) = match text.strip_suffix("ms") {
            Some(number) => (number, Duration::from_millis),
            None => (text.strip_suffix('s').unwrap_or(text), Duration::from_secs),
        };
        match number.parse() {
            _ if text.is_empty() => Ok(None),
            Ok(number) => Ok(Some(unit(number))),
            Err(_) => Err(ApiError::field(
                name,
                format!("{text:?} is not a duration such as 2s or 500ms"),
            )),
        }
    }

    /// Returns a Unix timestamp parameter in Docker's format, `SECONDS[.NANOSECONDS]`, or `None` if it is absent. Fails
    /// if it is malformed. A time before 1970, such as the zero value of Go's `time.Time`, is clamped to 0.
    pub fn time(&self, name: &str) -> Result<Option<Timestamp>, ApiError> {
        let text = self.text(name);
        let (whole, part) = text.split_once('.').unwrap_or((text, ""));
        let refused = || ApiError::field(name, format!("{text:?} is not a Unix timestamp in seconds"));
        if text.is_empty() {
            return Ok(None);
        }
        if !part.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(refused());
        }
        if whole.parse::<i64>().is_ok_and(i64::is_negative) {
            return Ok(Some(Timestamp::ZERO));
        }
        let seconds: u64 = whole.parse().map_err(|_| refused())?;
        // Pad or truncate the fraction to nine digits to get nanoseconds.
        let nanos: u64 = format!("{part:0<9.9}").parse().map_err(|_| refused())?;
        let time = seconds
            .checked_mul(1_000_000_000)
            .and_then(|time| time.checked_add(nanos));
        time.map(|time| Some(Timestamp(time))).ok_or_else(refused)
    }

    /// Returns the `version` parameter, the object version on which an update is based. Fails if it is absent or not a
    /// number. `kind` names the object type in the error.
    pub fn version(&self, kind: &'static str) -> Result<u64, ApiError> {
        let text = self.text("version");
        text.parse().map_err(|_| ApiError::NoVersion {
            kind,
            text: text.chars().take(64).collect(),
        })
    }

    /// Parses the `filters` parameter. Fails if it is malformed or uses a filter that is not in `known`.
    pub fn filters(&self, known: &[&str]) -> Result<Filters, ApiError> {
        let filters = Filters::parse(self.text("filters"))?;
        filters.check(known)?;
        Ok(filters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn params(query: &str) -> Params {
        Params::of(&format!("/?{query}").parse().unwrap())
    }

    #[test]
    fn limit_that_is_not_positive_means_no_limit() {
        let limits = ["", "n=", "n=-1", "n=0", "n=%2B2"].map(|query| params(query).limit("n").unwrap());
        assert_eq!(limits, [None, None, None, None, Some(2)]);
        params("n=x").limit("n").unwrap_err();
    }

    #[test]
    fn time_parameter_accepts_negative_values_and_long_fractions() {
        let time = |query| params(query).time("t").unwrap().unwrap().0;
        assert_eq!(
            ["t=-62135596800.000000000", "t=1.5", "t=1.0000000019"].map(time),
            [0, 1_500_000_000, 1_000_000_001]
        );
        params("t=-x").time("t").unwrap_err();
    }
}
