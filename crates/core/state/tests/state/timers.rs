//! Tests the wake-up times of control loops.

use base::Timestamp;
use state::Timers;

#[test]
fn wakes_come_in_order_and_once() {
    let mut wakes: Timers<u32> = Timers::default();
    for (key, at) in [(1, 30), (2, 10), (3, 20), (2, 25), (4, 10)] {
        wakes.set(key, Some(Timestamp(at)));
    }
    wakes.set(4, None);
    assert_eq!(wakes.earliest(), Some(Timestamp(20)));
    assert_eq!(wakes.take_due(Timestamp(19)), None);

    let due = Vec::from_iter(std::iter::from_fn(|| wakes.take_due(Timestamp(25))));
    assert_eq!(due, [3, 2]);
    assert_eq!(wakes.earliest(), Some(Timestamp(30)));
    assert!(wakes.contains(&1) && !wakes.contains(&2));
}
