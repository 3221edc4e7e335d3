//! Keeps tasks that use a secret driver off nodes of an older release, which would never ask for
//! the values and so would wait forever.

use std::rc::Rc;

use state::Snapshot;
use types::{Feature, Revision};

use crate::filter::AllowedNodes;
use crate::nodes::NodeTable;

pub(crate) fn without_older_nodes(
    view: &Snapshot,
    nodes: &NodeTable<'_>,
    revision: &Revision,
    allowed: Rc<AllowedNodes>,
) -> Rc<AllowedNodes> {
    if !view.uses_secret_drivers(&revision.spec) {
        return allowed;
    }

    let is_older = |at: &usize| !nodes.list[*at].node.supports(Feature::SecretDrivers);
    let older: Vec<usize> = (0..nodes.list.len()).filter(is_older).collect();
    let Some(mut rest) = allowed.without(&older) else { return allowed };

    rest.misses.secret_drivers = allowed.count - rest.count;
    Rc::new(rest)
}

#[cfg(test)]
mod tests {
    use state::{Change, ChangeAuthor};
    use testkit::{add_driver_secret, apply, fixture, node_id, service_id};

    use super::*;
    use crate::filter::FilterCache;

    #[test]
    fn a_node_of_an_older_release_is_ruled_out() {
        let mut view = fixture("node a ready\nnode b ready\nservice web replicas=1").view;
        add_driver_secret(&mut view, "web");
        let id = node_id("a");
        let mut description = Box::new(view.node(id).unwrap().description.clone());
        description.format_level = Feature::SecretDrivers.level() - 1;
        apply(&mut view, ChangeAuthor::Dispatch, Change::DescribeNode { id, description });

        let web = view.service(service_id("web")).unwrap();
        let revision = view.revision(web.id, web.revision).unwrap();
        let nodes = NodeTable::new(&view);
        let all = FilterCache::default().allowed_nodes(&view, &nodes, revision, &[]);
        let allowed = without_older_nodes(&view, &nodes, revision, all);

        assert_eq!(allowed.count, 1);
        assert!(allowed.misses.text().contains("need a newer Shoal on 1 node"));
    }
}
