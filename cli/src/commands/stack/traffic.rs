//! Reports the server's check of a plan against the observed traffic.

use mesh_api::mesh::StackPlan;

use crate::error::CliError;
use crate::output::Output;

/// Prints the result of the check. Unless `is_confirmed`, fails if `plan` blocks traffic.
pub fn confirm(
    plan: &StackPlan,
    is_confirmed: bool,
    remedy: &str,
    output: &mut Output,
) -> Result<(), CliError> {
    for message in plan.traffic_notes.iter().chain(&plan.blocked) {
        output.note(message);
    }
    if plan.blocked.is_empty() || is_confirmed {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "nothing was deployed; {remedy}, or deploy anyway with --confirm-blocking"
    )))
}
