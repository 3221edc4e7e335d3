//! Stores the image names that nodes report, and queues nodes that want to fetch an image.
//!
//! A transfer counts against its sender for as long as its [`Transfer`] exists.

use std::time::Duration;

use dispatch::{
    ImageSource, ImageTransfers, decide_name, decide_offer, decide_prune, decide_withdrawal,
    is_image_needed, may_fetch,
};
use interfaces::{Clock, Store};
use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use types::{ErrorCode, Fault, Node, NodeId};
use wire::v1::image_report::Report;
use wire::v1::{ImageReport, PeerReply, PeerRequest};

use crate::authorize::removed_error;
use crate::proposal_fault;
use crate::relay::{PeerRelay, refusal};

/// After this long, a node that waits for a sender is told to retry.
const SENDER_WAIT: Duration = Duration::from_secs(5);

/// An image transfer in progress.
pub(crate) struct Transfer {
    transfers: watch::Sender<ImageTransfers>,
    image: String,
    pub from: NodeId,
    to: NodeId,
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.transfers.send_modify(|transfers| transfers.end(&self.image, self.from, self.to));
    }
}

impl PeerRelay {
    pub(crate) async fn handle_image_report(
        &self,
        node: NodeId,
        report: ImageReport,
    ) -> Result<(), Fault> {
        let store = &self.api.store;
        // Otherwise two workers could both find a name free, or two image replicas could both
        // prune. The many reports of a rollout store nothing, and must not block the others.
        let _guard = match report.report {
            Some(Report::Fetched(_) | Report::Unneeded(_)) => None,
            _ => Some(self.reporting.lock().await),
        };
        store.read_barrier().await.map_err(|error| proposal_fault(&error))?;
        let view = store.snapshot();
        let sender = view.node(node).ok_or_else(|| removed_error(node))?;
        let records = match report.report.ok_or_else(|| Fault::invalid("report", "is missing"))? {
            Report::Named(image) => Vec::from_iter(decide_name(&view, sender, image.try_into()?)?),
            Report::Offered(image) => {
                Vec::from_iter(decide_offer(&view, sender, image.try_into()?)?)
            }
            Report::Withdrawn(key) => {
                Vec::from_iter(decide_withdrawal(&view, sender, &(key.name, key.id)))
            }
            Report::Pruning(id) => {
                let has_copy = |other: &Node| self.transfers.borrow().has_copy(other, &id);
                decide_prune(&view, sender, &id, has_copy)?
            }
            Report::Unneeded(image) if is_image_needed(&view, &image.id, &image.names) => {
                let message = "a service uses the image, or could be rolled back to it";
                return Err(Fault::new(ErrorCode::Conflict, message));
            }
            Report::Unneeded(_) => Vec::new(),
            Report::Fetched(image) => {
                if may_fetch(&view, node, &image) {
                    let now = self.api.clock.monotonic();
                    self.transfers.send_modify(|transfers| transfers.fetched(image, node, now));
                }
                Vec::new()
            }
        };
        if records.is_empty() {
            return Ok(());
        }
        let changes = records.into_iter().map(Box::new).map(Change::SetImage).collect();
        let atom = ChangeSet { author: ChangeAuthor::Api, changes };
        let applied = store.propose(Proposal::new(self.api.now(), vec![atom])).await;
        let results = applied.map_err(|error| proposal_fault(&error))?.results;
        results.into_iter().try_for_each(|result| result.map_err(|rejection| rejection.to_fault()))
    }

    /// Waits for a node that is free to send the image; the error is the answer to the request.
    pub(crate) async fn begin_transfer(
        &self,
        to: NodeId,
        request: &PeerRequest,
    ) -> Result<Transfer, PeerReply> {
        let image = &request.image;
        let deadline = Instant::now() + SENDER_WAIT;
        let avoid: Vec<NodeId> = wire::ids(&request.avoid, "avoid").map_err(refusal)?;
        let mut changes = self.transfers.subscribe();
        loop {
            let view = self.api.snapshot();
            if !may_fetch(&view, to, image) {
                return Err(refusal("this node has no task that uses the image"));
            }
            let is_usable = |node| {
                node != to
                    && !avoid.contains(&node)
                    && view.node(node).is_some_and(|node| !node.is_lost())
            };
            let mut source = ImageSource::None;
            self.transfers.send_if_modified(|transfers| {
                let waited = transfers.wait(image, to, self.api.clock.monotonic());
                source = transfers.choose(&view, image, waited, is_usable);
                if let (ImageSource::Node(from), false) = (source, request.probe) {
                    transfers.begin(image, from, to);
                }
                false
            });
            match source {
                ImageSource::None => return Err(refusal("no reachable node has it")),
                _ if request.probe => return Err(PeerReply::default()),
                ImageSource::Node(from) => {
                    return Ok(Transfer {
                        transfers: self.transfers.clone(),
                        image: image.clone(),
                        from,
                        to,
                    });
                }
                ImageSource::Busy => {}
            }
            if timeout_at(deadline, changes.changed()).await.is_err() {
                return Err(PeerReply {
                    again: true,
                    ..refusal("the nodes that have it are busy")
                });
            }
        }
    }
}
