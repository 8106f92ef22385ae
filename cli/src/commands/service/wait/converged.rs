//! Waits until every node has applied a change to its dataplane and DNS. After that, requests through any node see the
//! service's new state.

use mesh_api::mesh::Convergence;

use crate::client::Client;
use crate::error::CliError;
use crate::output::Output;

/// Waits until every node has applied all cluster changes. The daemon ends the wait after two seconds.
///
/// Lagging nodes cause a warning instead of an error, because they catch up later.
pub async fn wait_converged(client: &Client, output: &mut Output) -> Result<(), CliError> {
    match client.convergence().await {
        Ok(convergence) => {
            if let Some(note) = unconverged_warning(&convergence) {
                output.note(&note);
            }
            Ok(())
        }
        // Treat a 404 as success. Another version of the daemon may lack the API endpoint that reports whether all
        // nodes have applied a change.
        Err(error) if error.is_not_found() => Ok(()),
        Err(error) => Err(error),
    }
}

fn unconverged_warning(convergence: &Convergence) -> Option<String> {
    (!convergence.converged).then(|| match convergence.waiting.as_slice() {
        [] => "not every node has applied the change yet".to_owned(),
        waiting => {
            let nodes = waiting.join(", ");
            format!(
                "not every node has applied the change yet; in the meantime, requests may fail on {nodes}"
            )
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_includes_names_of_lagging_nodes() {
        let note = |converged, waiting: &[&str]| {
            let waiting = waiting.iter().map(|&name| name.to_owned()).collect();
            unconverged_warning(&Convergence {
                converged,
                index: 7,
                waiting,
            })
        };
        assert_eq!(note(true, &[]), None);
        assert_eq!(
            note(false, &["n2", "n3"]).unwrap(),
            "not every node has applied the change yet; in the meantime, requests may fail on n2, n3"
        );
        assert_eq!(
            note(false, &[]).unwrap(),
            "not every node has applied the change yet"
        );
    }
}
