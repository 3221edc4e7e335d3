//! Decides how soon nodes have to learn of a change.
//!
//! A change that only adds a way to reach something can wait. One that takes a way away, restricts
//! it or replaces a key can't, because until then the node does something that it no longer should.

use types::web::WebPart;

/// A routine change that concerns more nodes than this isn't pushed.
const PUSHED_NODES_MAX: usize = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// The change is routine, and concerns so many nodes that it waits for their heartbeats.
    Bulk,
    Routine,
    Urgent,
}

impl Urgency {
    pub(crate) fn for_audience(self, nodes: usize) -> Self {
        if self == Self::Routine && nodes > PUSHED_NODES_MAX { Self::Bulk } else { self }
    }

    /// A new route can take requests away from a less specific one, and so restrict them.
    pub(crate) fn of_new_web_part(part: &WebPart) -> Self {
        let is_routine = match part {
            WebPart::Route(route) => {
                route.services().next().is_some()
                    && route.middlewares.is_empty()
                    && route.client_ca.is_none()
            }
            WebPart::Certificate { .. } => true,
            WebPart::Challenge { .. }
            | WebPart::Passthrough(_)
            | WebPart::Load { .. }
            | WebPart::Backends { .. } => false,
        };
        if is_routine { Self::Routine } else { Self::Urgent }
    }
}
