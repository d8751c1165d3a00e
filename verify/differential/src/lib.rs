//! The parts of the comparison with Valkey that the chaos test uses too: generated commands, replies and their
//! comparison, and a node in this process.

#![allow(clippy::indexing_slicing, reason = "a test tool fails by panicking")]

pub mod compare;
pub mod generate;
pub mod grammar;
pub mod node;
pub mod reply;
mod scripts;
pub mod state;
pub mod target;
