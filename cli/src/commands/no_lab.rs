//! Replaces `lab.rs` when meshctl is built without the `lab` feature. Every function returns an error that explains how
//! to build with the feature.

use std::ffi::OsString;

use clap::Args;

use crate::error::CliError;
use crate::output::Output;

/// Arguments of `meshctl lab`. All arguments are accepted, so that the user learns that the `lab` feature is missing
/// instead of seeing a usage error.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct LabArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    _arguments: Vec<OsString>,
}

/// Fails, because this build does not include `meshctl lab`.
pub fn run(_: LabArgs, _: &str, _: &mut Output) -> Result<u8, CliError> {
    Err(not_built())
}

/// Fails, because the `--node` flag needs the `lab` feature, which this build of meshctl does not include.
pub fn host(_: &str, _: &str) -> Result<String, CliError> {
    Err(not_built())
}

fn not_built() -> CliError {
    if cfg!(not(target_os = "linux")) {
        return CliError::Failed(
            "`meshctl lab` and --node need Linux; use a Linux virtual machine".to_owned(),
        );
    }
    CliError::Failed(
        "this build of meshctl does not include `meshctl lab` or --node; to get them, run `make build`, \
         which also installs the required eBPF toolchain"
            .to_owned(),
    )
}
