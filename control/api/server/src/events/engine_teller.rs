//! What a node's Docker Engine tells of all that is not the mesh's: its images, and containers that are no tasks.

use std::collections::HashSet;
use std::time::Duration;

use axum::body::Body;
use futures_util::StreamExt;
use mesh_api::percent_encode;
use mesh_convert::seconds_text;
use mesh_core::time::Timestamp;
use mesh_rpc::clock::now;
use mesh_runtime::docker::LABEL_OWNER;
use serde_json::Value;
use tokio::time::sleep;

use super::{Audience, Over};
use crate::engine::Engine;

/// Pause before an engine that went away is asked again.
const RETRY: Duration = Duration::from_secs(1);

/// Tells one reader what the engine does.
pub struct EngineTeller {
    engine: Engine,
    audience: Audience,
    tasks: TaskContainers,
    /// What it tells now, if it answers.
    events: Option<Body>,
}

impl EngineTeller {
    /// Begins to listen. `own` are the containers that this node's tasks have already.
    pub async fn open(engine: Engine, own: HashSet<String>, audience: Audience) -> Self {
        let events = ask(&engine, &audience, audience.since).await;
        Self { engine, audience, tasks: TaskContainers(own), events }
    }

    /// Passes on what the engine tells, and the next one at its socket.
    pub async fn run(mut self) -> Result<(), Over> {
        // An engine may take several tries until it answers, and has told nothing meanwhile.
        let mut since = self.audience.since.unwrap_or_else(now);
        loop {
            if let Some(events) = self.events.take() {
                self.pass_on(events).await?;
                since = now();
            }
            if self.audience.until.is_some_and(|until| now() >= until) {
                return Ok(());
            }
            sleep(RETRY).await;
            self.events = ask(&self.engine, &self.audience, Some(since)).await;
        }
    }

    /// Passes on each line until there are no more: the time is up, or the engine went away.
    async fn pass_on(&mut self, events: Body) -> Result<(), Over> {
        let (mut pieces, mut text) = (events.into_data_stream(), Vec::new());
        while let Some(Ok(piece)) = pieces.next().await {
            text.extend_from_slice(&piece);
            while let Some(end) = text.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = text.drain(..=end).collect();
                if !self.tasks.have(&serde_json::from_slice(&line).unwrap_or_default()) {
                    self.audience.lines.send(line.into()).await.map_err(|_| Over)?;
                }
            }
        }
        Ok(())
    }
}

async fn ask(engine: &Engine, audience: &Audience, since: Option<Timestamp>) -> Option<Body> {
    let times = [("since", since), ("until", audience.until)].into_iter();
    let times = times.filter_map(|(name, time)| Some(format!("{name}={}&", seconds_text(time?))));
    let filters = percent_encode(&audience.filters.to_json());
    engine.events(&format!("{}filters={filters}", times.collect::<String>())).await
}

/// Containers of tasks, of which the mesh tells itself.
struct TaskContainers(HashSet<String>);

impl TaskContainers {
    /// Whether an event is about one of them, also by the network or volume that it has.
    fn have(&mut self, event: &Value) -> bool {
        let attributes = &event["Actor"]["Attributes"];
        let is_container = event["Type"] == "container";
        let container = if is_container { &event["Actor"]["ID"] } else { &attributes["container"] };
        let container = container.as_str().unwrap_or_default();
        if is_container && attributes.get(LABEL_OWNER).is_some() {
            self.0.insert(container.to_owned());
        }
        if event["Action"] == "destroy" { self.0.remove(container) } else { self.0.contains(container) }
    }
}
