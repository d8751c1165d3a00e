//! The errors of commands. The texts are the same as in Redis, because clients and test suites match on them.

use crate::keyspace::StringError;
use crate::resp::{OUT_OF_MEMORY, STRING_TOO_LONG};
use crate::table::SubcommandError;

/// The reason why a command was refused. A refused command has had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CommandError {
    /// The gate refused access while the command was iterating over lanes. This error is never sent as a reply.
    #[error("not permitted")]
    NotPermitted,
    #[error("ERR wrong number of arguments for '{0}' command")]
    Arity(&'static str),
    #[error("ERR '{0}' is executed by the connection that it concerns")]
    NotData(&'static str),
    #[error("{OUT_OF_MEMORY}")]
    OutOfMemory,
    #[error("WRONGTYPE Operation against a key holding the wrong kind of value")]
    WrongType,
    #[error("ERR syntax error")]
    Syntax,
    #[error("ERR value is not an integer or out of range")]
    NotInteger,
    #[error("ERR value is not a valid float")]
    NotFloat,
    #[error("ERR min or max is not a float")]
    NotFloatRange,
    #[error("ERR min or max not valid string range item")]
    NotLexRange,
    #[error("ERR hash value is not an integer")]
    HashNotInteger,
    #[error("ERR numfields should be greater than 0 and match the provided number of fields")]
    WrongFieldCount,
    #[error("ERR hash value is not a float")]
    HashNotFloat,
    #[error("ERR increment or decrement would overflow")]
    Overflow,
    #[error("ERR decrement would overflow")]
    DecrementOverflow,
    #[error("ERR increment would produce NaN or Infinity")]
    NotFinite,
    #[error("ERR resulting score is not a number (NaN)")]
    ScoreNotNumber,
    #[error("ERR no such key")]
    NoSuchKey,
    #[error("ERR index out of range")]
    IndexOutOfRange,
    #[error("ERR timeout is not a float or out of range")]
    BadTimeout,
    #[error("ERR timeout is negative")]
    NegativeTimeout,
    #[error("ERR timeout is out of range")]
    TimeoutOutOfRange,
    #[error("ERR value is out of range, must be positive")]
    NotPositive,
    #[error("ERR value is out of range, a negative count may ask for at most {} elements", super::sets::DRAWS_MAX)]
    TooManyDraws,
    #[error("ERR offset is out of range")]
    OffsetOutOfRange,
    #[error("{STRING_TOO_LONG}")]
    StringTooLong,
    #[error("ERR invalid expire time in '{0}' command")]
    InvalidExpire(&'static str),
    #[error("ERR invalid cursor")]
    InvalidCursor,
    #[error("ERR unknown type name '{0}'")]
    UnknownType(String),
    #[error("ERR Unsupported option {0}")]
    UnsupportedOption(String),
    #[error(transparent)]
    Subcommand(#[from] SubcommandError),
    #[error("OOM the request is larger than the bucket's memory in this shard")]
    LargerThanBucket,
    #[error("OOM the bucket is full")]
    BucketFull,
    #[error("ERR the bucket was deleted")]
    BucketDeleted,
    #[error("IOERR the value cannot be read from the disk tier: see the status of the cluster")]
    Unreadable,
    #[error("IOERR the compressed value is damaged: delete the key, or write it again")]
    Damaged,
    /// An error that only one command uses, with a message that is built at run time.
    #[error("{0}")]
    Formatted(String),
    /// An error that only one command uses, with a fixed message.
    #[error("{0}")]
    Other(&'static str),
}

impl From<StringError> for CommandError {
    fn from(error: StringError) -> Self {
        match error {
            StringError::WrongType => Self::WrongType,
            StringError::Damaged => Self::Damaged,
        }
    }
}
