//! Tests which proposals are accepted when the disk is nearly full.

use std::sync::Arc;

use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use testkit::fixture;
use types::{Availability, ServiceMode};

#[test]
fn changes_that_free_space_are_accepted() {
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
        (ChangeAuthor::Api, Change::RemoveService(service.id), true),
        (ChangeAuthor::Api, scaled(0), true),
        (ChangeAuthor::Api, scaled(2), false),
        (ChangeAuthor::Api, scaled(3), false),
        (ChangeAuthor::Api, node(Availability::Drain), true),
        (ChangeAuthor::Api, node(Availability::Active), false),
        (ChangeAuthor::Api, new.clone(), false),
        (ChangeAuthor::Orchestrator, new, true),
    ] {
        let text = format!("{author:?} {change:?}");
        let proposal = Proposal::new(view.time(), vec![ChangeSet::one(author, change)]);
        assert_eq!(proposal.is_allowed_on_low_disk(&view), stored, "{text}");
    }
}
