//! Runs the scripted scenarios, which cover situations that random faults would rarely produce.

use sim::scenes;

#[test]
fn a_suspended_leader_is_replaced_and_notices_late() {
    scenes::a_suspended_leader_is_replaced_and_notices_late();
}

#[test]
fn a_leader_that_is_elected_again_at_once_loses_no_report() {
    scenes::a_leader_that_is_elected_again_at_once_loses_no_report();
}

#[test]
fn a_new_published_port_reaches_the_nodes_without_a_task_change() {
    scenes::a_new_published_port_reaches_the_nodes_without_a_task_change();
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

#[test]
fn a_lost_worker_is_replaced_after_its_grace_period() {
    scenes::silence::a_lost_worker_is_replaced_after_its_grace_period();
}

#[test]
fn a_mass_outage_is_waited_out_and_then_replaced_slowly() {
    scenes::silence::a_mass_outage_is_waited_out_and_then_replaced_slowly();
}

#[test]
fn the_brake_does_not_delay_a_volume_failover() {
    scenes::silence::the_brake_does_not_delay_a_volume_failover();
}

#[test]
fn sessions_survive_store_errors() {
    scenes::silence::sessions_survive_store_errors();
}
