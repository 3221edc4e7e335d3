//! The one plan of routes and certificates that a manager keeps for all of its loops and requests.

use std::sync::Arc;

use parking_lot::Mutex;
use state::Snapshot;
use web::WebPlan;

/// Clones share the plan.
#[derive(Clone, Debug, Default)]
pub struct SharedWebPlan(Arc<Mutex<NewestPlan>>);

#[derive(Debug, Default)]
struct NewestPlan {
    index: u64,
    plan: WebPlan,
}

impl SharedWebPlan {
    /// Returns the plan for `view`, in a time that depends on what has changed since the last call.
    #[must_use]
    pub fn of(&self, view: &Snapshot) -> WebPlan {
        // The lock keeps callers from doing the same work at once. A panic only damages the copy.
        let mut newest = self.0.lock();
        let mut plan = newest.plan.clone();
        plan.refresh(view);

        if view.index() >= newest.index {
            *newest = NewestPlan { index: view.index(), plan: plan.clone() };
        }
        plan
    }
}
