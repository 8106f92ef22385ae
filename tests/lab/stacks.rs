//! Tests stacks and Compose files.

mod builds;
mod commands;
mod compose_behaviour;
mod compose_directories;
mod compose_files;
mod compose_projects;
mod django;
mod one_off;
mod privacy;
mod removal;
mod shop_deployment;
mod shop_traffic;
mod soak;
mod staging;
