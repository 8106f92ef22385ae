//! The `meshctl lab` command and the `--node` flag. The `mesh-lab` crate (`cli/lab`) implements the local cluster.

use mesh_lab::layout::{LabName, Layout, NameError, NodeName};

use crate::error::CliError;
use crate::output::{Output, table};

pub use mesh_lab::cli::LabArgs;

/// Runs a `meshctl lab` subcommand and returns its exit status. `lab` is the value of `meshctl --name`.
pub fn run(args: LabArgs, lab: &str, output: &mut Output) -> Result<u8, CliError> {
    let name = lab
        .parse()
        .map_err(|error: NameError| CliError::Usage(error.to_string()))?;
    mesh_lab::cli::run(args, name, output).map_err(|error| match error {
        error if error.is_usage() => CliError::Usage(error.to_string()),
        error => CliError::Failed(error.to_string()),
    })
}

/// Returns the socket address (`unix:///PATH`) of a lab node. Fails if the lab name or node name is invalid.
pub fn host(lab: &str, node: &str) -> Result<String, CliError> {
    let socket = |lab: &str, node: &str| -> Result<_, NameError> {
        let name: LabName = lab.parse()?;
        Ok(Layout { name }.socket(node.parse::<NodeName>()?))
    };
    let path = socket(lab, node).map_err(|error| CliError::Usage(error.to_string()))?;
    Ok(format!("unix://{}", path.display()))
}

impl mesh_lab::Output for Output {
    fn progress(&mut self, line: &str) {
        self.note(line);
    }

    fn print(&mut self, text: &str) {
        // Ignore write errors, so that a closed pipe does not interrupt a lab command.
        let _ = self.line(text);
    }

    fn table(&mut self, header: &[&str], rows: Vec<Vec<String>>) {
        let header = header.iter().map(|&word| word.to_owned()).collect();
        let _ = self.raw(&table::render(std::iter::once(header).chain(rows)));
    }
}
