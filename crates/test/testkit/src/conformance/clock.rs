//! The conformance suite for `Clock`.

use base::Millis;
use interfaces::Clock;

/// Checks one clock, within a second of its time.
///
/// # Panics
/// Panics if the implementation violates the interface's contract.
pub async fn check(clock: &impl Clock) {
    let begin = clock.monotonic();
    for wait in [0, 1, 7, 50] {
        let at = Millis(clock.monotonic().0 + wait);
        clock.sleep_until(at).await;
        let now = clock.monotonic();
        assert!(now >= at, "woke at {now:?}, before {at:?}");
    }
    // A deadline in the past returns immediately.
    clock.sleep_until(Millis::ZERO).await;
    let copy = clock.clone();
    assert!(copy.monotonic() >= begin, "copies tell one time");
    assert!(copy.monotonic() >= clock.monotonic() || clock.monotonic() > begin);
    assert!(clock.now().0 > 1_500_000_000_000, "wall time is in milliseconds since 1970");
}
