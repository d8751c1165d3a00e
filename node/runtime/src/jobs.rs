//! The HTTP requests that the operator's Jobs send to members, and the responses.

pub mod backup;
pub mod verify;
