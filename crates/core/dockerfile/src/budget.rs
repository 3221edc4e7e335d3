//! Limits the work of planning one Dockerfile.
//!
//! Each size in a Dockerfile has its own limit, but their products do not: a short file can run an
//! expensive substitution thousands of times. So all planning spends from one budget of steps, and
//! a step stands for a few nanoseconds of CPU time or one byte of retained memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::Value;

/// The steps that a build may still spend on planning. Clones share them.
#[derive(Clone, Debug)]
pub struct PlanningBudget(Arc<AtomicUsize>);

impl Default for PlanningBudget {
    fn default() -> Self {
        Self::new(STEPS_MAX)
    }
}

impl PlanningBudget {
    #[must_use]
    pub fn new(steps: usize) -> Self {
        Self(Arc::new(AtomicUsize::new(steps)))
    }

    /// Makes a planner that runs on another thread fail at its next check.
    pub fn cancel(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    /// Pays for work before it is done.
    pub(crate) fn spend(&self, steps: usize) -> Result<(), String> {
        self.record(steps);
        if self.is_spent() {
            return Err("the Dockerfile is too complex to plan: use fewer or shorter variables, \
                        substitutions and stages"
                .into());
        }
        Ok(())
    }

    /// Pays for work in a function that cannot fail. The next `spend` reports an overdraft.
    pub(crate) fn record(&self, steps: usize) {
        let rest = |left: usize| Some(left.saturating_sub(steps));
        let _ = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, rest);
    }

    pub(crate) fn is_spent(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }
}

/// The steps that it takes to copy a JSON value, if a step copies `bytes_per_step` of its text.
pub(crate) fn copy_steps(value: &Value, bytes_per_step: usize) -> usize {
    let of = |value| copy_steps(value, bytes_per_step);
    ITEM_STEPS
        + match value {
            Value::String(text) => text.len() / bytes_per_step,
            Value::Array(items) => items.iter().map(of).sum(),
            Value::Object(map) => {
                map.iter().map(|(key, value)| key.len() / bytes_per_step + of(value)).sum()
            }
            _ => 0,
        }
}

/// The cost of allocating one small item, such as a name.
pub(crate) const ITEM_STEPS: usize = 16;
/// The bytes that a step pays for if they are copied and soon freed.
pub(crate) const BYTES_PER_STEP: usize = 16;
/// About a second, and four times the most expensive substitution that is allowed.
const STEPS_MAX: usize = 1 << 27;
