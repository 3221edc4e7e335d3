//! Runs the scripted scenarios, which cover situations that random faults would rarely produce.

use sim::scenes;

#[test]
fn a_leader_that_stands_still_is_replaced_and_believes_it_for_a_while() {
    scenes::a_leader_that_stands_still_is_replaced_and_believes_it_for_a_while();
}

#[test]
fn a_leader_that_is_elected_again_at_once_loses_no_report() {
    scenes::a_leader_that_is_elected_again_at_once_loses_no_report();
}

#[test]
fn a_port_more_is_told_at_once_though_no_task_changes() {
    scenes::a_port_more_is_told_at_once_though_no_task_changes();
}

#[test]
fn a_leader_forgets_the_silences_of_an_earlier_term() {
    scenes::a_leader_forgets_the_silences_of_an_earlier_term();
}

#[test]
fn decisions_of_an_earlier_term_are_not_stored() {
    scenes::decisions_of_an_earlier_term_are_not_stored();
}

#[test]
fn a_node_with_a_lease_finds_the_next_leader_within_half_of_it() {
    scenes::a_node_with_a_lease_finds_the_next_leader_within_half_of_it();
}
