//! Runs the commands that the documentation shows.

mod demo;
mod getting_started;
mod production_tutorial;
mod swarm_tutorials;
