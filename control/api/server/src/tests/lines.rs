//! A test helper that reads streaming responses.

use std::time::Duration;

use axum::body::BodyDataStream;
use futures_util::StreamExt;
use mesh_api::decode::decode;
use serde::de::DeserializeOwned;

use super::fake_daemon::Client;

/// A reader that returns a streaming response line by line.
pub struct Lines {
    body: BodyDataStream,
    rest: Vec<u8>,
}

impl Lines {
    pub async fn open(client: &Client, path: &str) -> Self {
        let response = client.send("GET", path, "").await;
        assert!(response.status().is_success(), "{path}: {}", response.status());
        Self {
            body: response.into_body().into_data_stream(),
            rest: Vec::new(),
        }
    }

    pub async fn next_line(&mut self) -> Option<Vec<u8>> {
        loop {
            if let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
                let line = self.rest.drain(..=end).collect();
                return Some(line);
            }
            let chunk = tokio::time::timeout(Duration::from_secs(10), self.body.next());
            self.rest
                .extend(chunk.await.expect("a line within 10 s")?.unwrap());
        }
    }

    pub async fn next<T: DeserializeOwned>(&mut self) -> Option<T> {
        self.next_line().await.map(|line| decode(&line).unwrap())
    }
}
