//! Decides how a service moves from one version to the next, and says how it is doing.
//!
//! The leader passes every change set through [`decide`], which adds the resulting transitions.
//! [`table`] has the rules: one action for each phase and event. [`progress`] is the verdict that
//! waiting commands, `status`, `explain`, Git and the dashboard show.

mod decide;
mod deploys;
mod draft;
mod event;
pub mod git;
mod outcome;
mod progress;
mod restrictions;
mod slots;
mod table;
mod tasks;
mod versions;
mod writers;

pub use decide::{Decided, decide};
pub use deploys::{DeployPatience, DeployVerdict, deploy_wait, judge_deploy};
pub use event::has_tasks_of;
pub use outcome::{SlotOutcome, SlotRules};
pub use progress::{
    Progress, ProgressCause, Wait, hold_failure, progress, progress_by_census, superseding_warning,
};
pub use restrictions::{
    check_restrictions_stay, has_same_entrance, keep_restrictions, rollback_warning, route_hosts,
    with_edits_since,
};
pub use slots::{SlotView, slots_of};
pub use tasks::{
    STABLE_RUN, crash_loops, exit_deadline, is_crash_looping, is_periodic, is_up_to_date,
    last_exit, repeated_crashes,
};
pub use versions::{has_failed, is_rolling_out, was_stack_rolled_back};
pub use writers::{DataIntent, HeldData, data_intent, held_data};
