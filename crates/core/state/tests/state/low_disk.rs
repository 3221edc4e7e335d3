//! Tests which proposals are accepted when the disk is nearly full.

use std::sync::Arc;

use state::{Author, Change, ChangeSet, Proposal};
use testkit::fixture;
use types::{Availability, ServiceMode};

#[test]
fn what_makes_room_is_stored_with_little_of_it() {
    let view = fixture(
        "now 12:00:00
         node a ready
         service web replicas=2",
    )
    .view;
    let service = view.services().next().unwrap().clone();
    let node = view.nodes().next().unwrap().clone();
    let scaled = |replicas| {
        let mut spec = (*service.spec).clone();
        spec.mode = ServiceMode::Replicated(replicas);
        Change::UpdateService { id: service.id, expect: 1, spec: Arc::new(spec) }
    };
    let node = |availability| {
        let spec = types::NodeSpec { availability, ..node.spec.clone() };
        Change::UpdateNode { id: node.id, expect: 1, spec }
    };
    let new = Change::CreateService { id: types::ServiceId::MAX, spec: service.spec.clone() };
    for (author, change, stored) in [
        (Author::Api, Change::RemoveService(service.id), true),
        (Author::Api, scaled(0), true),
        (Author::Api, scaled(2), false),
        (Author::Api, scaled(3), false),
        (Author::Api, node(Availability::Drain), true),
        (Author::Api, node(Availability::Active), false),
        (Author::Api, new.clone(), false),
        (Author::Orchestrator, new, true),
    ] {
        let text = format!("{author:?} {change:?}");
        let proposal = Proposal::new(view.time(), vec![ChangeSet::one(author, change)]);
        assert_eq!(proposal.needs_little_room(&view), stored, "{text}");
    }
}
