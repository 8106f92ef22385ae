//! Tests the hold, which delays new connections while a service's only task is replaced.

mod connections;
mod databases;
