//! Accepts mesh's service labels under `labels`, where users of Compose put all labels.

use mesh_api::label::{Declared, Routes, ServiceValues, route_option};

use crate::ComposeError;
use crate::model::Service;

/// Moves these labels to `deploy.labels`, where a change replaces no task. Fails if the two places disagree.
pub fn adapt(service: &mut Service) -> Result<(), ComposeError> {
    let is_moved = |key: &str| ServiceValues::declaration(key).is_some() || route_option(key).is_some();
    for (key, value) in service.labels.extract_if(.., |key, _| is_moved(key)) {
        if service
            .deploy
            .labels
            .insert(key.clone(), value.clone())
            .is_some_and(|other| other != value)
        {
            return Err(ComposeError::new(
                "labels",
                format!("{key} has another value under `deploy`; set it once"),
            ));
        }
    }
    Ok(())
}

/// Returns whether the adapted service receives traffic from outside the cluster.
pub fn is_public(service: &Service) -> bool {
    !service.ports.is_empty()
        || service
            .deploy
            .labels
            .keys()
            .any(|key| Routes::declaration(key).is_some())
}
