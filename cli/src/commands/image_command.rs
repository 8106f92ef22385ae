//! The positional image and command arguments that `run` and `service create` share.

use clap::Args;

use crate::error::CliError;

/// The positional arguments `IMAGE [COMMAND] [ARG...]`.
#[derive(Debug, Args)]
pub struct ImageCommand {
    /// Image to run, optionally followed by a command and its arguments
    #[arg(
        value_name = "IMAGE [COMMAND] [ARG...]",
        required = true,
        trailing_var_arg = true
    )]
    image: Vec<String>,
}

impl ImageCommand {
    /// Splits the arguments into the image and the command.
    ///
    /// Returns a usage error if the image starts with `-`, which clap allows after `--`.
    /// `verb` is the subcommand's name, which the error uses to suggest `meshctl VERB --help`.
    pub fn split(&self, verb: &str) -> Result<(&str, &[String]), CliError> {
        let (image, command) = self
            .image
            .split_first()
            .map_or(("", &[][..]), |(image, rest)| (image.as_str(), rest));
        if image.starts_with('-') {
            return Err(CliError::Usage(format!(
                "unexpected argument '{image}': see meshctl {verb} --help"
            )));
        }
        Ok((image, command))
    }
}
