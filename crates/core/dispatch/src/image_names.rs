//! Decides what a node's report about an image name changes in the cluster.
//!
//! Managers may give, change and withdraw any name. A worker may only add a name that nobody holds,
//! and change or withdraw its own. Each function returns the records to store. A rejection has the
//! code `Invalid`, which tells nodes of every release not to repeat the report.

use state::Snapshot;
use types::{
    ErrorCode, Fault, ImageKey, ImageName, ImageOrigin, Node, NodeId, NodeRole, SharedImage, limits,
};

/// A user has given a name to an image on `node`. Only name, ID, origin and platforms are read
/// from the report.
///
/// # Errors
/// When the node is a worker that may not have this name.
pub fn decide_name(
    view: &Snapshot,
    node: &Node,
    reported: SharedImage,
) -> Result<Option<SharedImage>, Fault> {
    let reported = with_stored_id(reported);
    let role = node.role;
    if role == NodeRole::Worker {
        // Loading one archive on every node is common, and changes nothing.
        let known = view.image_named(&reported.name).filter(|known| known.id == reported.id);
        let is_frozen = view.why_worker_cannot_name(&reported.name).is_some();
        if known.is_some_and(|known| is_frozen || !is_held_by_worker(view, known, node.id)) {
            return Ok(None);
        }
        check_worker_name(view, node.id, &reported)?;
    }
    let is_known = view.image_named(&reported.name).is_some_and(|known| {
        known.id == reported.id
            && view.image_named_by(known) == role
            && (known.origin == reported.origin || known.origin == ImageOrigin::Built)
            && !known.pruned_by.contains(&node.id)
    });
    Ok((!is_known).then(|| SharedImage {
        node: node.id,
        is_current: true,
        replicas: vec![node.id],
        named_by: Some(role),
        version: view.index() + 1,
        pruned_by: Vec::new(),
        ..reported
    }))
}

/// A node reports a multi-platform image under the ID of its own variant.
fn with_stored_id(reported: SharedImage) -> SharedImage {
    SharedImage { id: reported.pinned_id().to_owned(), ..reported }
}

/// A node offers a name from before it joined, or from before a restore. The cluster's name stays,
/// unless the offer is a build that the backup file is too old to know.
///
/// # Errors
/// As [`decide_name`].
pub fn decide_offer(
    view: &Snapshot,
    node: &Node,
    reported: SharedImage,
) -> Result<Option<SharedImage>, Fault> {
    let reported = with_stored_id(reported);
    let version = reported.version;
    let is_from_before_restore =
        view.restore_info().is_some_and(|restored| (1..restored.index).contains(&version));
    let is_newer = |known: &SharedImage| {
        is_from_before_restore && known.version < version
            || known.node == node.id && known.version <= version
    };
    let known = view.image_named(&reported.name);
    if known.is_some_and(|known| known.id == reported.id || !is_newer(known)) {
        return Ok(None);
    }
    // It keeps its place in the order, so that a still newer build on another node can win.
    Ok(decide_name(view, node, reported)?.map(|record| match is_from_before_restore {
        true => SharedImage { version, ..record },
        false => record,
    }))
}

/// A user has removed a name on `node`, or pulled it from a registry. A name that a worker doesn't
/// hold stays.
#[must_use]
pub fn decide_withdrawal(view: &Snapshot, node: &Node, key: &ImageKey) -> Option<SharedImage> {
    let known = view.image_named(&key.0).filter(|known| known.has_image(&key.1))?;
    let is_allowed = node.role == NodeRole::Manager || is_held_by_worker(view, known, node.id);
    is_allowed.then(|| SharedImage { is_current: false, ..(**known).clone() })
}

/// Decides whether a node may prune its copy of the image `id`. It may if another image replica has
/// a copy, and then stops being a replica. The names stay, except in a single-node cluster where no
/// service uses the image, since no other node could keep it. Fails if the node must keep the
/// image.
pub fn decide_prune(
    view: &Snapshot,
    node: &Node,
    id: &str,
    has_copy: impl Fn(&Node) -> bool,
) -> Result<Vec<SharedImage>, Fault> {
    let is_alone = view.nodes().nth(1).is_none();
    let mut changed = Vec::new();
    for image in view.images().filter(|image| image.has_image(id)) {
        let mut image = (**image).clone();
        if is_alone && !view.is_image_named_by_service(&image) {
            changed.push(SharedImage { is_current: false, ..image });
            continue;
        }
        let was_replica = image.replicas.contains(&node.id);
        image.replicas.retain(|replica| *replica != node.id);
        let mut others = image.replicas.iter().filter_map(|replica| view.node(*replica));
        if !others.any(|other| other.is_peer() && has_copy(other)) {
            return Err(rejection("no other node has a copy"));
        }
        if was_replica {
            image.pruned_by.retain(|other| *other != node.id && view.node(*other).is_some());
            image.pruned_by.push(node.id);
            let others =
                view.nodes().filter(|item| item.is_peer() && !image.pruned_by.contains(&item.id));
            if others.count() < limits::IMAGE_REPLICAS && view.is_image_named_by_service(&image) {
                return Err(rejection(
                    "a service uses it, and no other node can store a second copy",
                ));
            }
            changed.push(image);
        }
    }
    Ok(changed)
}

/// `true` if a service runs the image with this ID and these fully qualified names, or could be
/// rolled back to it.
#[must_use]
pub fn is_image_needed(view: &Snapshot, id: &str, names: &[String]) -> bool {
    view.kept_images().any(|wanted| match &wanted.digest {
        Some(digest) => {
            digest == id
                || wanted.pinned().is_some_and(|name| names.contains(&name))
                || view.images().any(|image| image.id == *digest && image.has_image(id))
        }
        None => names.contains(&wanted.to_string()),
    })
}

fn is_held_by_worker(view: &Snapshot, image: &SharedImage, worker: NodeId) -> bool {
    image.node == worker && view.image_named_by(image) == NodeRole::Worker
}

fn check_worker_name(view: &Snapshot, worker: NodeId, new: &SharedImage) -> Result<(), Fault> {
    if let Some(ban) = view.why_worker_cannot_name(&new.name) {
        return Err(rejection(ban));
    }
    let mut own = 0;
    let mut of_workers = 0;
    for image in view.images() {
        let is_own = is_held_by_worker(view, image, worker);
        // A record that has lost its name may still be pinned by a service.
        if !is_own && image.name == new.name && (image.is_current || image.id == new.id) {
            return Err(match image.node == worker {
                true => rejection(
                    "this node created the name while it was a manager: remove the name on a \
                     manager first",
                ),
                false => held_by(view, image.node),
            });
        }
        // Pinned references are looked up by ID, so the records of one ID have to agree.
        if image.id == new.id && new.index.is_none() && image.architecture != new.architecture {
            return Err(rejection(
                "the cluster already has this image with a different architecture",
            ));
        }
        own += usize::from(is_own);
        of_workers += usize::from(view.image_named_by(image) == NodeRole::Worker);
    }
    let mut managers = view.nodes().filter(|node| node.role == NodeRole::Manager);
    if view.image_named(&new.name).is_none()
        && let Some(manager) = managers.find(|manager| has_pulled(manager, &new.name))
    {
        return Err(held_by(view, manager.id));
    }
    if own >= limits::IMAGES_PER_WORKER_MAX || of_workers >= limits::WORKER_IMAGES_MAX {
        return Err(rejection("workers already share too many images: remove some"));
    }
    Ok(())
}

/// `true` if the node pulled this fully qualified name from a registry. A digest that also appears
/// alone in the node's list is the ID of a built image, not a registry digest.
fn has_pulled(node: &Node, name: &str) -> bool {
    let Ok(parsed) = ImageName::parse(name) else { return false };
    let prefix = format!("{}@", parsed.repository());
    let mut digests = node.description.images.iter().filter_map(|item| item.strip_prefix(&prefix));
    node.reports_image(name) && digests.any(|digest| !node.reports_image(digest))
}

fn held_by(view: &Snapshot, holder: NodeId) -> Fault {
    let holder = view.node_name(holder);
    rejection(format!(
        "the name belongs to node {holder}: use another name, or remove this one on a manager"
    ))
}

fn rejection(message: impl Into<String>) -> Fault {
    Fault::new(ErrorCode::Invalid, message.into())
}
