//! Chooses the nodes that keep copies of shared images, and the node to fetch an image from.
//!
//! The node that built an image only sends it if no other node can or soon will, or if the receiver
//! has waited too long. A tag can't be verified by a hash, so only a manager may serve one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::Millis;
use state::{Change, Snapshot, StoredObject};
use types::limits::IMAGE_REPLICAS;
use types::{ImageName, Node, NodeId, NodeRole, SharedImage};

/// Concurrent transfers of one image from one node. Further receivers wait for a new source.
const SENDS_MAX: usize = 2;
/// A fetched image appears in the node's description well within this time.
const FETCHED_RETENTION: Millis = Millis::from_secs(60);
/// How long a node waits for each receiver ahead of it before it gets a sender anyway. Without this
/// limit, one slow receiver would hold up all the others.
const WAIT_PER_RECEIVER: Millis = Millis::from_secs(10);
/// A waiting node repeats its request well within this time.
const WAITING_RETENTION: Millis = Millis::from_secs(30);

/// Assigns replicas to each record, and removes records that no name or service needs.
#[must_use]
pub fn decide_images(view: &Snapshot) -> Vec<Change> {
    let pinned = std::cell::LazyCell::new(|| pinned_digests(view));
    let mut kept: BTreeMap<NodeId, BTreeSet<&str>> = BTreeMap::new();
    for image in view.images() {
        image.replicas.iter().for_each(|node| _ = kept.entry(*node).or_default().insert(&image.id));
    }
    let mut changes = Vec::new();
    for image in view.images() {
        if !image.is_current && !pinned.contains(&image.id) && !is_set_aside(view, image) {
            changes.push(Change::RemoveImage(image.key()));
            continue;
        }
        let object = StoredObject::Image(image.name.clone());
        let wanted = view.isolate("images", object, || wanted_replicas(view, image, &kept));
        let Some(replicas) = wanted else { continue };
        replicas.iter().for_each(|node| _ = kept.entry(*node).or_default().insert(&image.id));
        if replicas != image.replicas {
            changes.push(Change::SetImageReplicas { key: image.key(), keepers: replicas });
        }
    }
    changes
}

/// Chooses the replicas of one image. A drained node may be switched off for good, so it only
/// counts if there are too few others, and it stays a replica until they have the image.
fn wanted_replicas(
    view: &Snapshot,
    image: &SharedImage,
    kept: &BTreeMap<NodeId, BTreeSet<&str>>,
) -> Vec<NodeId> {
    let known = image.replicas.iter().filter_map(|id| view.node(*id));
    let mut replicas: Vec<&Arc<Node>> = known.filter(|node| !node.is_lost()).collect();

    for accepts_drained in [false, true] {
        let counts = |node: &Node| accepts_drained || !node.is_drained();
        for present in replicas.iter().filter(|node| counts(node)).count()..IMAGE_REPLICAS {
            let free = view.nodes().filter(|node| {
                node.is_peer() && counts(node) && replicas.iter().all(|it| it.id != node.id)
            });
            // A node that has pruned the image is only chosen again if no other replica is left.
            let free = free.filter(|node| present == 0 || !image.pruned_by.contains(&node.id));
            let best = free.min_by_key(|node| replica_rank(image, node, kept.get(&node.id)));
            replicas.extend(best);
        }
    }

    let is_complete = |node: &Node| node.reports_all_variants(image);
    let successors = replicas.iter().filter(|node| !node.is_drained() && is_complete(node));
    if successors.count() >= IMAGE_REPLICAS {
        replicas.retain(|node| !node.is_drained());
    }
    replicas.iter().map(|node| node.id).collect()
}

/// `true` if the image lost its name to the rules for workers, not to a user, and may still be
/// needed: a service names it, or the node that had the original is gone. Its copies stay until a
/// manager gives the name to an image again.
fn is_set_aside(view: &Snapshot, image: &SharedImage) -> bool {
    let is_needed = || {
        let named = SharedImage { is_current: true, ..image.clone() };
        view.node(image.node).is_none() || view.is_image_named_by_service(&named)
    };
    image.is_from_worker()
        && view.why_worker_cannot_name(&image.name).is_some()
        && view.image_named(&image.name).is_none()
        && is_needed()
}

/// Digests that services run, or would after a rollback.
fn pinned_digests(view: &Snapshot) -> BTreeSet<String> {
    view.kept_images().filter_map(|name| name.digest).collect()
}

fn replica_rank(
    image: &SharedImage,
    node: &Node,
    kept: Option<&BTreeSet<&str>>,
) -> (bool, bool, usize) {
    let has_it = image.image_ids().any(|id| node.reports_image(id))
        || kept.is_some_and(|kept| kept.contains(&*image.id));
    let may_run = node.is_schedulable() && image.runs_on(&node.description.platform);
    (!has_it, !may_run, kept.map_or(0, BTreeSet::len))
}

/// `true` if the node may fetch the image. A registry image may have needed credentials, so it only
/// goes to nodes that have a task of it.
#[must_use]
pub fn may_fetch(view: &Snapshot, node: NodeId, image: &str) -> bool {
    let tasks = view.tasks_on_node(node).filter(|task| task.is_active());
    let mut names = tasks.filter_map(|task| {
        ImageName::parse(&view.revision(task.service, task.revision)?.spec.container.image).ok()
    });
    view.images().any(|shared| shared.has_image(image))
        || names.any(|name| name.to_string() == image)
}

/// The node to fetch an image from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImageSource {
    Node(NodeId),
    /// Ask again when a transfer has ended.
    Busy,
    None,
}

/// The image transfers that the leader knows about. Images are identified by ID if shared,
/// otherwise by full reference.
#[derive(Debug, Default)]
pub struct ImageTransfers {
    /// Image, sender and receiver.
    running: Vec<(String, NodeId, NodeId)>,
    fetched: BTreeMap<(String, NodeId), Millis>,
    /// For each image and receiver, the times of its first and its latest request.
    waiting: BTreeMap<(String, NodeId), (Millis, Millis)>,
}

impl ImageTransfers {
    /// `true` if the node has reported that it has the image.
    #[must_use]
    pub fn has_copy(&self, node: &Node, image: &str) -> bool {
        node.reports_image(image) || self.fetched.contains_key(&(image.to_owned(), node.id))
    }

    /// Chooses among the nodes for which `is_usable` holds, for a receiver that has `waited`.
    #[must_use]
    pub fn choose(
        &self,
        view: &Snapshot,
        image: &str,
        waited: Millis,
        is_usable: impl Fn(NodeId) -> bool,
    ) -> ImageSource {
        let records: Vec<_> = view.images().filter(|shared| shared.has_image(image)).collect();
        let is_origin = |node: &&Arc<Node>| records.iter().any(|shared| shared.node == node.id);
        let is_verifiable = image.starts_with("sha256:") || image.contains('@');
        let is_trusted = |node: &Node| is_verifiable || node.role == NodeRole::Manager;
        let usable =
            || view.nodes().filter(|node| node.is_peer() && is_trusted(node) && is_usable(node.id));
        let running = || self.running.iter().filter(|(of, _, to)| of == image && is_usable(*to));
        let has_it = |node: &&Arc<Node>| self.has_copy(node, image);
        let load =
            |node: &Arc<Node>| (running().filter(|(_, from, _)| *from == node.id).count(), node.id);
        let freest = usable().filter(|node| !is_origin(node)).filter(has_it).map(load).min();
        let receivers: BTreeSet<NodeId> = running().map(|(_, _, to)| *to).collect();
        match freest {
            Some((sends, node)) if sends < SENDS_MAX => ImageSource::Node(node),
            _ if waited.0 < WAIT_PER_RECEIVER.0 * receivers.len() as u64 => ImageSource::Busy,
            _ => {
                let origin = usable().filter(is_origin).map(load).min();
                // A replica may have the image without having reported it to this leader.
                let keeps = |node: &&Arc<Node>| {
                    records.iter().any(|shared| shared.replicas.contains(&node.id))
                };
                let last = origin.into_iter().chain(freest).min().map(|(_, node)| node);
                match last.or_else(|| usable().find(keeps).map(|node| node.id)) {
                    Some(node) => ImageSource::Node(node),
                    None if receivers.is_empty() => ImageSource::None,
                    None => ImageSource::Busy,
                }
            }
        }
    }

    /// Notes that `to` asks for the image, and returns how long it has been waiting.
    pub fn wait(&mut self, image: &str, to: NodeId, now: Millis) -> Millis {
        self.waiting.retain(|_, (_, latest)| latest.0 + WAITING_RETENTION.0 > now.0);
        let (first, latest) = self.waiting.entry((image.to_owned(), to)).or_insert((now, now));
        *latest = now;
        Millis(now.0.saturating_sub(first.0))
    }

    pub fn begin(&mut self, image: &str, from: NodeId, to: NodeId) {
        self.waiting.remove(&(image.to_owned(), to));
        self.running.push((image.to_owned(), from, to));
    }

    pub fn end(&mut self, image: &str, from: NodeId, to: NodeId) {
        self.running.retain(|known| (&*known.0, known.1, known.2) != (image, from, to));
    }

    pub fn fetched(&mut self, image: String, node: NodeId, now: Millis) {
        self.fetched.retain(|_, at| at.0 + FETCHED_RETENTION.0 > now.0);
        self.fetched.insert((image, node), now);
    }
}

#[cfg(test)]
mod tests {
    use state::ChangeAuthor;
    use testkit::{apply, fixture, node_id};

    use super::*;

    fn id() -> String {
        format!("sha256:{}", "ab".repeat(32))
    }

    /// Nodes a to d and these lines, with an image that a has built.
    fn built(lines: &str, is_current: bool) -> Snapshot {
        let mut view = fixture(&format!("node b ready\nnode c ready\nnode d ready\n{lines}")).view;
        let image = SharedImage {
            name: "docker.io/my/app:1".into(),
            id: id(),
            origin: types::ImageOrigin::Built,
            architecture: "amd64".into(),
            node: node_id("a"),
            is_current,
            replicas: vec![node_id("a")],
            named_by: Some(NodeRole::Manager),
            version: 1,
            pruned_by: Vec::new(),
            index: None,
        };
        apply(&mut view, ChangeAuthor::Api, Change::SetImage(Box::new(image)));
        decide_images(&view)
            .into_iter()
            .for_each(|change| apply(&mut view, ChangeAuthor::Dispatch, change));
        assert_eq!(decide_images(&view), []);
        view
    }

    #[test]
    fn a_lost_replica_is_replaced() {
        for (state, stays) in [("ready", true), ("down", false)] {
            let view = built(&format!("node a {state}"), true);
            let replicas = &view.images().next().unwrap().replicas;
            assert_eq!((replicas.len(), replicas.contains(&node_id("a"))), (2, stays));
        }
    }

    #[test]
    fn a_drained_node_stays_a_replica_until_its_successors_have_the_image() {
        let mut view = built("node a ready drain", true);
        let image = Arc::clone(view.images().next().unwrap());
        let successors = image.replicas[1..].to_vec();
        assert_eq!((image.replicas[0], successors.len()), (node_id("a"), 2));

        for node in &successors {
            assert_eq!(decide_images(&view), []);
            let mut description = Box::new(view.node(*node).unwrap().description.clone());
            description.images = vec![id()];
            let change = Change::DescribeNode { id: *node, description };
            apply(&mut view, ChangeAuthor::Dispatch, change);
        }
        let handover = Change::SetImageReplicas { key: image.key(), keepers: successors };
        assert_eq!(decide_images(&view), [handover]);
    }

    #[test]
    fn a_record_without_its_name_stays_only_while_it_is_pinned() {
        assert_eq!(built("service web replicas=1 image=my/app:1", false).images().count(), 0);
        assert_eq!(
            built(&format!("service web replicas=1 image=my/app@{}", id()), false).images().count(),
            1
        );
    }

    #[test]
    fn a_pulled_image_goes_only_to_nodes_with_its_task() {
        let view = built("service web replicas=1 image=own/private\ntask web.1 @b assigned", true);
        let may = |node| may_fetch(&view, node_id(node), "docker.io/own/private:latest");
        assert!(may("b") && !may("c") && may_fetch(&view, node_id("c"), &id()));
    }

    #[test]
    fn the_builder_sends_again_only_when_nobody_else_can() {
        let view = built("node a ready", true);
        let mut transfers = ImageTransfers::default();
        let [a, b] = ["a", "b"].map(node_id);
        assert_eq!(transfers.choose(&view, &id(), Millis::ZERO, |_| true), ImageSource::Node(a));
        transfers.begin(&id(), a, b);
        assert_eq!(transfers.choose(&view, &id(), Millis::ZERO, |_| true), ImageSource::Busy);
        transfers.fetched(id(), b, Millis::ZERO);
        transfers.end(&id(), a, b);
        assert_eq!(transfers.choose(&view, &id(), Millis::ZERO, |_| true), ImageSource::Node(b));
        assert_eq!(
            transfers.choose(&view, &id(), Millis::ZERO, |node| node != b),
            ImageSource::Node(a)
        );
    }

    #[test]
    fn a_slow_receiver_holds_up_the_others_for_a_limited_time() {
        let view = built("node a ready", true);
        let mut transfers = ImageTransfers::default();
        let [a, b, c] = ["a", "b", "c"].map(node_id);
        // Opening more streams doesn't make the others wait longer.
        transfers.begin(&id(), a, b);
        transfers.begin(&id(), a, b);
        let sources = [0, 5, 10].map(|seconds| {
            let waited = transfers.wait(&id(), c, Millis::from_secs(100 + seconds));
            transfers.choose(&view, &id(), waited, |node| node != c)
        });
        assert_eq!(sources, [ImageSource::Busy, ImageSource::Busy, ImageSource::Node(a)]);
    }

    #[test]
    fn a_tag_comes_only_from_a_manager_and_a_digest_from_any_node() {
        let mut view = built("node a ready", true);
        let b = node_id("b");
        let tag = "docker.io/library/nginx:latest";
        let pinned = format!("docker.io/library/nginx@{}", id());
        let mut transfers = ImageTransfers::default();
        transfers.fetched(tag.into(), b, Millis::ZERO);
        transfers.fetched(pinned.clone(), b, Millis::ZERO);
        let source = |view: &Snapshot, image| transfers.choose(view, image, Millis::ZERO, |_| true);
        assert_eq!(source(&view, tag), ImageSource::None);
        assert_eq!(source(&view, &pinned), ImageSource::Node(b));
        apply(
            &mut view,
            ChangeAuthor::Cluster,
            Change::SetNodeRole { id: b, role: NodeRole::Manager },
        );
        assert_eq!(source(&view, tag), ImageSource::Node(b));
    }
}
