//! Integration tests of the Docker runtime. They start their own Docker Engines and must run as root.

mod commands;
mod copies;
mod engine;
mod host_access;
mod images;
mod lifecycle;
mod options;
mod recovery;
mod stores;
mod support;
