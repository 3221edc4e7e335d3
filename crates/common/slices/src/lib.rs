//! The network map as it travels from the leader to the nodes.
//!
//! The map is cut into slices, such as up to 32 slots of one service on one network. The leader
//! encodes each slice once, and sends the same bytes to every node that needs it. A node keeps its
//! slices, so after a reconnection it is only sent those that differ. [`SliceReader`] turns the
//! slices back into the updates that the data path applies.

mod difference;
pub mod fuzzing;
mod inventory;
mod key;
mod part;
mod reader;
mod set;
mod slice;
pub mod stored;
mod update;

pub use inventory::{BucketHashes, Buckets, Inventory};
pub use key::{Item, Scope, SliceKey, web_part_id};
pub use part::{EncodedPart, Endpoint, SliceContent, TaskName};
pub use reader::SliceReader;
pub use set::SliceSet;
pub use slice::Slice;
pub use update::SliceUpdate;
