//! Basic types that every crate may use: IDs, timestamps, durations, and helpers for paths, text
//! and error chains.
//!
//! Nothing here reads a clock or a random number generator. Callers pass times and seeds in.

pub mod chain;
pub mod id;
pub mod lfs;
pub mod path;
pub mod percent;
pub mod text;
pub mod time;

pub use chain::chain;
pub use id::{Id, IdGenerator, ParseIdError};
pub use text::{
    EncodingError, LineEndError, decode_document, decode_lossy, decode_text, decode_verbatim,
    with_unix_line_ends,
};
pub use time::{Millis, Nanos, Timestamp};
