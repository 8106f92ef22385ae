//! Reports the effect of `--encryption` for `swarm init` and `swarm update`.

use std::time::Duration;

use mesh_api::engine::swarm::EncryptionStatus;
use mesh_api::label::ENCRYPTION;
use tokio::time::{Instant, sleep, timeout_at};

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Interval at which the obstacles of a slow switch are printed, if they have changed.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

const TIMEOUT: Duration = Duration::from_mins(1);

/// Maximum number of nodes whose obstacles are printed.
const SHOWN_MAX: usize = 5;

/// Describes whether a new cluster is encrypted, and why.
pub fn describe_choice(status: &EncryptionStatus, is_requested: bool) -> String {
    let EncryptionStatus { stage, reason, .. } = status;
    if is_requested {
        format!("Encryption between nodes is {stage}, as requested.")
    } else if reason.is_empty() {
        "Encryption between nodes is off, because this node advertises a private address.\n\
         If the network is not trusted, run 'meshctl swarm update --encryption on'."
            .to_owned()
    } else {
        format!("Encryption between nodes is {stage}, because {reason}.")
    }
}

/// Waits until all live nodes have applied the stage `wanted`, which is `on` or `off`. Fails after [`TIMEOUT`], or if
/// another update reverses the switch.
pub async fn wait(wanted: &str, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let (deadline, mut report_at) = (Instant::now() + TIMEOUT, Instant::now() + REPORT_INTERVAL);
    let (mut obstacles, mut printed) = ("the manager does not respond".to_owned(), String::new());
    while Instant::now() < deadline
        && let Ok(response) = timeout_at(deadline, client.swarm()).await
    {
        obstacles = match response {
            Ok(swarm)
                if swarm
                    .spec
                    .labels
                    .get(ENCRYPTION)
                    .is_none_or(|mode| mode != wanted) =>
            {
                return Err(CliError::Failed(format!(
                    "encryption was not turned {wanted}: another update has changed the setting"
                )));
            }
            Ok(swarm) if swarm.encryption.stage == wanted && swarm.encryption.waiting.is_empty() => {
                for node in &swarm.encryption.down_nodes {
                    output.note(&format!(
                        "WARNING: node {node} is down and has not switched; its tasks may be unreachable until it \
                         reconnects"
                    ));
                }
                return Ok(output.line(&format!("Encryption between nodes is {wanted}."))?);
            }
            Ok(swarm) => {
                let stage = format!("stage {}", swarm.encryption.stage);
                let waiting = swarm.encryption.waiting.into_iter().take(SHOWN_MAX);
                std::iter::once(stage)
                    .chain(waiting)
                    .collect::<Vec<_>>()
                    .join("; ")
            }
            // The switch continues after an election.
            Err(CliError::Daemon {
                status: 503, message, ..
            }) => message,
            Err(error) => return Err(error),
        };
        if Instant::now() >= report_at && obstacles != printed {
            output.note(&format!("waiting: {obstacles}"));
            (report_at, printed) = (Instant::now() + REPORT_INTERVAL, obstacles.clone());
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(CliError::TimedOut {
        what: format!("encryption is not yet {wanted} ({obstacles})"),
        seconds: TIMEOUT.as_secs(),
        hint: "repeat the command to wait longer, or reverse the switch with the opposite value",
    })
}
