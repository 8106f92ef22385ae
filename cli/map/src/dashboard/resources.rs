//! Renders the dashboard's page of revisions, volumes and certificates.

use std::collections::BTreeSet;

use maud::{Html, html};
use mesh_api::certificate::Certificate;
use mesh_api::engine::service::{NAMESPACE_LABEL, Service};
use mesh_api::mesh::{ClusterVolume, ClusterVolumes, StackRevision, StackStatus};
use mesh_api::percent_encode;
use mesh_api::status::SubjectKind;

use super::problems::{self, health};
use super::widgets::{self, age, badge, empty, table, text};
use crate::Daemon;
use crate::summary::Health;

/// Maximum number of revisions that are shown for one stack.
const REVISIONS_MAX: usize = 5;

/// Renders the latest revisions of each stack, the newest first.
pub async fn revisions(daemon: &Daemon) -> Result<Html, String> {
    let services: Vec<Service> = daemon.get("/services").await?;
    let stacks: BTreeSet<_> = services
        .iter()
        .filter_map(|it| it.spec.labels.get(NAMESPACE_LABEL))
        .collect();
    let mut rows = Vec::new();
    for stack in stacks {
        let status: StackStatus = daemon
            .get(&format!("/mesh/v1/stacks/{}", percent_encode(stack)))
            .await?;
        let row = |(age_rank, revision): (usize, &StackRevision)| {
            let notes = html! {
                @if age_rank == 0 { (badge(Health::Unknown, "current")) " " }
                @if revision.was_abandoned { "abandoned " }
                @if let Some(number) = revision.restores { "rollback to " (number) }
            };
            let images = html! { @for image in &revision.images { div { (image.split('@').next().unwrap_or_default()) } } };
            let name = html! { strong { (stack) " " (revision.number) } };
            [
                name,
                age(&revision.created_at),
                text(format!("{:.12}", revision.commit)),
                notes,
                images,
            ]
        };
        rows.extend(
            status
                .revisions
                .iter()
                .rev()
                .take(REVISIONS_MAX)
                .enumerate()
                .map(row),
        );
    }
    Ok(if rows.is_empty() {
        empty("No stack has been deployed with meshctl.")
    } else {
        table(["Revision", "Deployed", "Commit", "Notes", "Images"], rows)
    })
}

/// Renders each node's copy of each volume.
pub async fn volumes(daemon: &Daemon) -> Result<Html, String> {
    let (listed, problems): (ClusterVolumes, _) =
        tokio::try_join!(daemon.get("/mesh/v1/volumes"), problems::fetch(daemon))?;
    let row = |volume: &ClusterVolume| {
        let health = health(
            &problems,
            &SubjectKind::Volume.named(&volume.name),
            volume.status == "current",
        );
        let status = html! { @if !volume.status.is_empty() { (badge(health, &volume.status)) } };
        [
            html! { strong { (volume.name) } },
            text(&volume.node),
            text(&volume.scope),
            status,
            text(volume.tasks.join(", ")),
        ]
    };
    Ok(html! {
        div { (widgets::warnings(&listed.warnings)) }
        @if listed.volumes.is_empty() { (empty("No node has reported a volume.")) }
        @else { (table(["Volume", "Node", "Scope", "Status", "Tasks"], listed.volumes.iter().map(row))) }
    })
}

/// Renders the certificates of the HTTPS routes.
pub async fn certificates(daemon: &Daemon) -> Result<Html, String> {
    let (all, problems): (Vec<Certificate>, _) =
        tokio::try_join!(daemon.get("/mesh/v1/certificates"), problems::fetch(daemon))?;
    let row = |it: &Certificate| {
        let subject = SubjectKind::Certificate.named(&it.host);
        let causes = problems.iter().filter(|problem| problem.subject == subject);
        let state = html! {
            (badge(health(&problems, &subject, it.state == "valid"), &it.state))
            @for problem in causes { div.detail { (problem.cause) } }
        };
        [
            html! { strong { (it.host) } },
            text(&it.issuer),
            state,
            text(it.expires_at.get(..10).unwrap_or_default()),
        ]
    };
    Ok(if all.is_empty() {
        empty("There is no HTTPS route.")
    } else {
        table(["Host", "Issuer", "State", "Expires"], all.iter().map(row))
    })
}
