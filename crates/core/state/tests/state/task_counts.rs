//! Tests for the counts that `service ls` shows.

use state::task_counts;
use testkit::{fixture, service_id};

#[test]
fn a_global_service_is_desired_on_every_eligible_node() {
    let text = "now 12:00:00
             node a ready label.x=y
             node b ready label.x=y
             node c ready label.x=y drain
             node d ready
             service web global constraint=node.labels.x==y
             task web.a @a rejected
             task web.b @b running";
    let view = fixture(text).view;
    assert_eq!(task_counts(&view, view.service(service_id("web")).unwrap()), (1, 2));
}
