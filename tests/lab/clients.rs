//! Tests the programs that call the API, and the commands in the documentation.

mod bad_input;
mod discovery;
mod docker_api;
mod docs;
mod lab_commands;
mod signals;
