//! Forwards the Docker Engine's events, except those that concern the containers of tasks.

use std::collections::HashSet;
use std::time::Duration;

use axum::body::Body;
use futures_util::StreamExt;
use mesh_api::percent_encode;
use mesh_convert::seconds_text;
use mesh_model::time::Timestamp;
use mesh_rpc::clock::now;
use mesh_runtime::docker::LABEL_OWNER;
use serde_json::Value;
use tokio::time::sleep;

use super::{StreamClosed, Subscriber};
use crate::docker::engine::Engine;
use crate::http::response;

/// Delay before reconnecting to the engine's event stream.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A proxy for the Docker Engine's event stream, for one client.
pub struct EngineEventForwarder {
    engine: Engine,
    subscriber: Subscriber,
    tasks: TaskContainers,
    /// The engine's event stream, if it is connected.
    events: Option<Body>,
}

impl EngineEventForwarder {
    /// Opens the engine's event stream. `own` holds the container IDs of this node's existing tasks.
    pub async fn open(engine: Engine, own: HashSet<String>, subscriber: Subscriber) -> Self {
        let events = open_stream(&engine, &subscriber, subscriber.since).await;
        Self {
            engine,
            subscriber,
            tasks: TaskContainers(own),
            events,
        }
    }

    /// Forwards events until the client disconnects or the time in its `until` parameter is reached. Reconnects when
    /// the engine restarts.
    pub async fn run(mut self) -> Result<(), StreamClosed> {
        // After a reconnect, ask the Docker Engine to replay its events from the time `since`. Failed connection
        // attempts do not advance `since`, so no events are lost.
        let mut since = self.subscriber.since.unwrap_or_else(now);
        loop {
            if let Some(events) = self.events.take() {
                self.forward(events).await?;
                since = now();
            }
            if self.subscriber.until.is_some_and(|until| now() >= until) {
                return Ok(());
            }
            sleep(RETRY_DELAY).await;
            self.events = open_stream(&self.engine, &self.subscriber, Some(since)).await;
        }
    }

    /// Forwards events until the engine's stream ends. It ends when the engine stops, or at the time in the client's
    /// `until` parameter.
    async fn forward(&mut self, events: Body) -> Result<(), StreamClosed> {
        let (mut chunks, mut text) = (events.into_data_stream(), Vec::new());
        while let Some(Ok(chunk)) = chunks.next().await {
            text.extend_from_slice(&chunk);
            while let Some(end) = text.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = text.drain(..=end).collect();
                let Ok(mut event) = serde_json::from_slice(&line) else {
                    continue;
                };
                if !self.tasks.matches_event(&event) {
                    add_legacy_fields(&mut event);
                    self.subscriber
                        .lines
                        .send(response::line(&event))
                        .await
                        .map_err(|_| StreamClosed)?;
                }
            }
        }
        Ok(())
    }
}

/// Adds the fields `id`, `status` and `from`. Clients before API 1.52 read them, and Docker 29 omits them.
fn add_legacy_fields(event: &mut Value) {
    if event["Type"] == "container" {
        event["from"] = event["Actor"]["Attributes"]["image"]
            .as_str()
            .unwrap_or_default()
            .into();
    }
    if event["Type"] == "container" || event["Type"] == "image" {
        event["id"] = event["Actor"]["ID"].clone();
        event["status"] = event["Action"].clone();
    }
}

async fn open_stream(engine: &Engine, subscriber: &Subscriber, since: Option<Timestamp>) -> Option<Body> {
    let times = [("since", since), ("until", subscriber.until)].into_iter();
    let times = times.filter_map(|(name, time)| Some(format!("{name}={}&", seconds_text(time?))));
    let filters = percent_encode(&subscriber.filters.to_json());
    engine
        .events(&format!("{}filters={filters}", times.collect::<String>()))
        .await
}

/// The IDs of the containers that belong to tasks. The Docker Engine's events for these containers are not forwarded,
/// because meshd emits its own.
struct TaskContainers(HashSet<String>);

impl TaskContainers {
    /// Returns whether a Docker Engine event concerns a task's container. This includes network and volume events that
    /// refer to such a container. Also updates the tracked container IDs when a task's container appears or is
    /// destroyed.
    fn matches_event(&mut self, event: &Value) -> bool {
        let attributes = &event["Actor"]["Attributes"];
        let is_container = event["Type"] == "container";
        let container = if is_container {
            &event["Actor"]["ID"]
        } else {
            &attributes["container"]
        };
        let container = container.as_str().unwrap_or_default();
        if is_container && attributes.get(LABEL_OWNER).is_some() {
            self.0.insert(container.to_owned());
        }
        if event["Action"] == "destroy" {
            self.0.remove(container)
        } else {
            self.0.contains(container)
        }
    }
}
