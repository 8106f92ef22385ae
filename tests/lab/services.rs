//! Tests the commands, options, placement and health checks of services.

mod clustered_software;
mod commands;
mod health;
mod options;
mod unschedulable_tasks;
