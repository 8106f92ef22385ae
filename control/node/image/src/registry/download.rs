//! The download of one layer, which resumes after a broken connection.

use std::time::Duration;

use bytes::{Buf, Bytes};
use reqwest::header::{CONTENT_RANGE, HeaderMap, HeaderValue, RANGE};
use reqwest::{Response, StatusCode};
use tokio::time::sleep;

use super::client::Registry;
use super::error::{RegistryError, cause};
use crate::Descriptor;

/// Maximum number of consecutive attempts that yield no new data. Docker makes five attempts too.
const ATTEMPTS_MAX: u32 = 5;
/// Delay before the second attempt. It doubles with each further attempt that yields no new data.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A layer that is being downloaded. The data is unverified and unbounded, so the caller must check its size and digest.
#[derive(Debug)]
pub struct Download<'a> {
    registry: &'a Registry,
    layer: Descriptor,
    response: Option<Response>,
    /// Number of bytes that the caller has got.
    offset: u64,
    /// Number of bytes at the start of `response` that the caller already has, because the server ignores `Range`.
    repeated: u64,
    failures: u32,
}

impl<'a> Download<'a> {
    pub(super) fn new(registry: &'a Registry, layer: Descriptor) -> Self {
        Self {
            registry,
            layer,
            response: None,
            offset: 0,
            repeated: 0,
            failures: 0,
        }
    }

    /// Returns the next part of the layer, or `None` at its end. Fails if the registry refuses the layer, or after
    /// `ATTEMPTS_MAX` connections in a row that broke without progress.
    pub async fn next(&mut self) -> Result<Option<Bytes>, RegistryError> {
        loop {
            match self.read().await {
                Err(error) if is_temporary(&error) && self.failures + 1 < ATTEMPTS_MAX => {
                    tracing::info!(layer = %self.layer.digest, self.offset, %error, "resuming a layer download");
                    sleep(RETRY_DELAY * (1 << self.failures)).await;
                    self.failures += 1;
                }
                read => {
                    self.failures = 0;
                    return read;
                }
            }
        }
    }

    async fn read(&mut self) -> Result<Option<Bytes>, RegistryError> {
        let mut response = match self.response.take() {
            Some(response) => response,
            None => self.connect().await?,
        };
        while let Some(mut part) = response
            .chunk()
            .await
            .map_err(|error| self.interrupted(&cause(&error)))?
        {
            let skipped = usize::try_from(self.repeated)
                .unwrap_or(usize::MAX)
                .min(part.len());
            part.advance(skipped);
            self.repeated -= skipped as u64;
            if !part.is_empty() {
                self.offset += part.len() as u64;
                self.response = Some(response);
                return Ok(Some(part));
            }
        }
        // A response with a length is complete. The store then detects a layer that is too short.
        if self.offset < self.layer.size && !response.headers().contains_key("content-length") {
            return Err(self.interrupted("the response ended early"));
        }
        Ok(None)
    }

    /// Requests the rest of the layer.
    async fn connect(&mut self) -> Result<Response, RegistryError> {
        let mut headers = HeaderMap::new();
        if self.offset > 0 {
            headers
                .extend(HeaderValue::try_from(format!("bytes={}-", self.offset)).map(|value| (RANGE, value)));
        }
        let response = self.registry.blob(self.layer.digest, &headers).await?;
        let start = if response.status() == StatusCode::PARTIAL_CONTENT {
            range_start(&response)
        } else {
            Some(0)
        };
        self.repeated = start
            .and_then(|start| self.offset.checked_sub(start))
            .ok_or_else(|| {
                let reason = format!("the wrong range of layer {}", self.layer.digest);
                RegistryError::Broken {
                    registry: self.registry.name().registry.clone(),
                    reason,
                }
            })?;
        Ok(response)
    }

    fn interrupted(&self, cause: &str) -> RegistryError {
        let reason = format!(
            "the download of layer {} was interrupted: {cause}",
            self.layer.digest
        );
        RegistryError::Unreachable {
            registry: self.registry.name().registry.clone(),
            reason,
        }
    }
}

/// Returns the first offset in the header `Content-Range: bytes FIRST-LAST/SIZE`.
fn range_start(response: &Response) -> Option<u64> {
    let range = response.headers().get(CONTENT_RANGE)?.to_str().ok()?;
    range.strip_prefix("bytes ")?.split_once('-')?.0.parse().ok()
}

fn is_temporary(error: &RegistryError) -> bool {
    matches!(
        error,
        RegistryError::Unreachable { .. } | RegistryError::Refused { status: 500.., .. }
    )
}
