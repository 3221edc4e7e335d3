//! Checks the host's clock. Only the managers can compare it with the clocks of other nodes.

use crate::{Check, Finding};

pub(crate) fn system_clock() -> Finding {
    let fix = "run `timedatectl set-ntp true`, or install chrony";
    if clock::now_ms() < PLAUSIBLE_MS_MIN {
        return Check::Clock.warning("the clock is far behind, so certificates are rejected", fix);
    }

    match runtime::host::is_clock_synchronized() {
        Ok(true) => Check::Clock.ok("the clock is synchronized"),
        Ok(false) => Check::Clock.advice("the clock isn't synchronized, so it may drift", fix),
        Err(error) => Check::Clock.unchecked(
            format!("cannot read the clock's state: {error}"),
            "check it with `timedatectl`",
        ),
    }
}

/// The start of 2026, which is before any release.
const PLAUSIBLE_MS_MIN: u64 = 1_767_225_600_000;
