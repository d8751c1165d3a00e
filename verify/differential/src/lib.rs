//! The parts of the comparison with Valkey that the chaos test uses too: generated commands, replies and their
//! comparison, a node in this process, and a playground.

#![allow(clippy::indexing_slicing, reason = "a test tool fails by panicking")]

pub mod compare;
pub mod generate;
pub mod grammar;
pub mod node;
pub mod playground;
pub mod reply;
mod scripts;
pub mod state;
pub mod target;
