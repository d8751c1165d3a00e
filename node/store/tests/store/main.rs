//! A store on a disk in memory: through faults at every call, with damaged and foreign files, and with the files of the first version.

#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, reason = "a test ends where its claim does")]

mod backups;
mod damage;
mod faults;
mod golden;
mod shard;
mod tier;
