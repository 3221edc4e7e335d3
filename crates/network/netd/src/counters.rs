//! Counts netd's events since it started.
//!
//! The protocol sends the counters in the order of their definition, so new ones may only be
//! appended.

use std::cell::Cell;

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Event counters since netd started.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Counters {
            $($(#[$doc])* pub $name: u64,)*
        }

        /// The live version of the same counters.
        #[derive(Debug, Default)]
        pub(crate) struct Counting {
            $(pub(crate) $name: Cell<u64>,)*
        }

        impl Counting {
            pub(crate) fn list(&self) -> Vec<u64> {
                vec![$(self.$name.get(),)*]
            }
        }

        impl Counters {
            /// An older netd sends fewer counters, and a newer one more.
            pub(crate) fn from_list(list: &[u64]) -> Self {
                let mut list = list.iter().copied();
                Self { $($name: list.next().unwrap_or(0),)* }
            }
        }
    };
}

counters! {
    /// Messages that came from containers.
    questions,
    /// Answered from local records.
    answered,
    /// Forwarded to an upstream server.
    forwarded,
    /// Answered from the cache.
    cached,
    /// Malformed queries.
    malformed,
    /// Not forwarded, because too many queries were in flight.
    refused,
    /// Forwarded, but no server responded.
    unanswered,
    /// Upstream responses that did not match the query.
    mismatched,
    /// Responses that could not be sent to the container.
    undelivered,
    /// Connections beyond the limit, closed at once.
    connections_refused,
    /// Connections that were closed because they were too slow.
    connections_slow,
    /// Connections and senders on ::1 beyond the limit.
    loopback_refused,
    /// Parts of a network map that could not be read.
    unreadable,
}

pub(crate) fn increment(counter: &Cell<u64>) {
    counter.set(counter.get().wrapping_add(1));
}
