//! Parses the transcripts of tutorials, and compares them with the output of commands.

pub mod compare;
pub mod pattern;
pub mod transcript;
