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
pub use text::{EncodingError, decode_text};
pub use time::{Millis, Nanos, Timestamp};
