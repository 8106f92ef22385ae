//! The `--detach`, `--quiet` and `--monitor` flags.

use clap::Args;

/// Flags that control whether and how a command waits for a service to converge.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct WaitFlags {
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long)]
    pub detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub quiet: bool,
    /// After the service converges, monitor its tasks for failure for the duration of --update-monitor
    #[arg(long)]
    pub monitor: bool,
}
