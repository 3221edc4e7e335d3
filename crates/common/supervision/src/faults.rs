//! Lets tests inject faults into a running process. Without debug assertions, it compiles to
//! nothing.
//!
//! Injection is on if the process's faults file exists when it starts. Each line of that file is a
//! fault, which applies until the line is removed:
//!
//! | Line | Effect |
//! | --- | --- |
//! | `panic NAME` | That loop or fault point panics |
//! | `hang NAME` | It blocks its thread |
//! | `return NAME` | That task of a group returns |
//!
//! The content at startup is ignored, so that a restarted process doesn't fail again.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;
use std::thread::sleep;
use std::time::Duration;

use parking_lot::RwLock;

const POLL_PERIOD: Duration = Duration::from_millis(50);

static FAULTS: OnceLock<RwLock<String>> = OnceLock::new();

#[inline]
#[must_use]
pub fn is_enabled() -> bool {
    cfg!(debug_assertions) && FAULTS.get().is_some()
}

/// A place where a test can inject a fault. Every supervised future has one under its own name.
///
/// # Panics
/// If a test asks for it.
#[inline]
pub fn point(name: &str) {
    assert!(!is_set("panic", name), "injected fault");
    while is_set("hang", name) {
        sleep(POLL_PERIOD);
    }
}

#[inline]
pub(crate) fn is_set(action: &str, name: &str) -> bool {
    let matches = |line: &str| line.split_once(' ') == Some((action, name));
    is_enabled() && FAULTS.get().is_some_and(|faults| faults.read().lines().any(matches))
}

/// Tests find the loops' names in the log, so that they can't miss a new loop.
pub(crate) fn announce(name: &str) {
    if is_enabled() {
        tracing::debug!("starting essential loop {name}");
    }
}

pub(crate) fn follow(file: &Path) {
    if !cfg!(debug_assertions) {
        return;
    }
    let Ok(mut known) = fs::read_to_string(file) else { return };
    let faults = FAULTS.get_or_init(RwLock::default);
    tracing::warn!(file = %file.display(), "fault injection is on");

    let file = file.to_owned();
    std::thread::spawn(move || {
        loop {
            sleep(POLL_PERIOD);
            let text = fs::read_to_string(&file).unwrap_or_default();
            if text != known {
                known = text;
                faults.write().clone_from(&known);
                tracing::warn!("injected faults: {known:?}");
                crate::progress::wake_all();
            }
        }
    });
}
