//! Tests the runtimes, images and the commands that act on a container.

mod commands;
mod debugging;
mod docker_runtime;
mod image_distribution;
mod image_settings;
mod native_runtime;
mod registry;
mod standalone;
