//! The `meshctl image pull` and `meshctl pull` commands.

use clap::Args;
use mesh_api::engine::image::Progress;

use crate::client::Client;
use crate::commands::login;
use crate::error::CliError;
use crate::output::Output;
use crate::output::progress::Screen;
use crate::output::text::decimal_size;

/// Arguments of `meshctl image pull`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  meshctl image pull nginx:1\n  meshctl pull -q registry.example:5000/app:1"
)]
pub struct PullArgs {
    /// Image name, prefixed with its registry unless that is Docker Hub
    #[arg(value_name = "NAME[:TAG|@DIGEST]")]
    name: String,
    /// Suppress verbose output
    #[arg(short, long)]
    quiet: bool,
}

/// Pulls the image on the connected node, shows the progress and prints the image name.
pub async fn run(args: &PullArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    fetch(&args.name, args.quiet, client, output).await?;
    Ok(output.line(&args.name)?)
}

/// Pulls an image on the connected node with the user's stored registry credentials. Shows the progress unless `quiet`
/// is set.
pub async fn fetch(name: &str, quiet: bool, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let login = login::find_or_warn(name, output);
    let mut lines = client.pull_image(name, login.as_ref()).await?;
    let mut screen = (output.interactive && !quiet).then(Screen::default);
    let mut shown: Vec<(String, String)> = Vec::new();
    let mut failure = None;
    while let Some(step) = lines.next::<Progress>().await? {
        if !step.error.is_empty() {
            failure = Some(CliError::Failed(step.error));
            continue;
        }
        let line = line(&step);
        match &mut screen {
            // Without a terminal, skip the progress messages that carry byte counts, because they are too frequent.
            // With `quiet`, skip all messages.
            None if quiet || step.progress_detail.is_some_and(|detail| detail.total > 0) => {}
            None => output.line(&line)?,
            Some(screen) => {
                match shown.iter_mut().find(|(id, _)| !id.is_empty() && *id == step.id) {
                    Some((_, old)) => *old = line,
                    None => shown.push((step.id, line)),
                }
                screen.show(shown.iter().map(|(_, line)| line.clone()).collect());
            }
        }
    }
    if let Some(screen) = screen {
        screen.finish(output);
    }
    failure.map_or(Ok(()), Err)
}

fn line(step: &Progress) -> String {
    let subject = if step.id.is_empty() {
        String::new()
    } else {
        format!("{}: ", step.id)
    };
    let detail = step.progress_detail.filter(|detail| detail.total > 0);
    let detail = detail
        .map_or_default(|detail| format!(" {}/{}", decimal_size(detail.current), decimal_size(detail.total)));
    format!("{subject}{}{detail}", step.status)
}
