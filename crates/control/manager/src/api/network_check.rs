//! `network check`: asks every node to probe its paths, and diagnoses the results.
//!
//! Every node has a deadline, and unreachable nodes are reported, so the check always finishes.

use std::collections::BTreeMap;
use std::sync::Arc;

use dispatch::{NodeCheckResult, PathVerdict, data_path_address, diagnose_paths, is_down, members};
use futures::StreamExt;
use futures::stream::BoxStream;
use state::Snapshot;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use types::{Fault, Network, NetworkDriver, NodeId, TunnelCheck};

use super::{ClusterApi, find};
use crate::options::{CHECK_TIMEOUT, CONCURRENT_CHECKS};

/// Items waiting for the reader.
const ITEMS_MAX: usize = 256;

/// A stream of check results.
pub type CheckStream = BoxStream<'static, CheckItem>;

/// A result or a progress update.
#[derive(Clone, Debug, PartialEq)]
pub enum CheckItem {
    /// Nodes that were asked, and that have answered.
    Progress {
        asked: u32,
        answered: u32,
    },
    Path(Box<CheckedPath>),
}

/// The path from a node to a peer. Without a peer, it is about the node's own setup.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CheckedPath {
    pub network: String,
    pub node: String,
    pub peer: String,
    /// The peer's data path address.
    pub address: String,
    pub loss_percent: u32,
    pub round_trip_us: u64,
    /// Bytes of the largest packet that passes, and of the largest that should.
    pub mtu: u32,
    pub mtu_wanted: u32,
    /// Empty: it is as it should be.
    pub problem: String,
    pub is_peer_down: bool,
    pub tunnel: Option<TunnelCheck>,
}

type Sender = mpsc::Sender<CheckItem>;

/// The reader has disconnected.
struct ReaderGone;

impl ClusterApi {
    /// Checks these networks, or all of them. Fails if a network doesn't exist or has no paths
    /// between nodes.
    pub fn check_networks(&self, names: &[String], only_bad: bool) -> Result<CheckStream, Fault> {
        let view = self.snapshot();
        let networks: Vec<Arc<Network>> = match names.is_empty() {
            true => view.networks().filter(|network| is_checkable(network)).cloned().collect(),
            false => {
                let found = names.iter().map(|name| find::network(&view, name).cloned());
                found.collect::<Result<_, _>>()?
            }
        };
        if let Some(network) = networks.iter().find(|item| item.spec.driver.is_per_node()) {
            let name = &network.spec.name;
            let driver = network.spec.driver_name();
            let message = format!("network {name} ({driver}) does not connect nodes");
            return Err(Fault::invalid("network", message).hint("specify an overlay network"));
        }
        let (tx, rx) = mpsc::channel(ITEMS_MAX);
        let api = self.clone();
        tokio::spawn(async move {
            // If the reader has disconnected, there is no one to report to.
            let _ = api.check_all(&view, &networks, only_bad, &tx).await;
        });
        Ok(Box::pin(ReceiverStream::new(rx)))
    }

    async fn check_all(
        &self,
        view: &Snapshot,
        networks: &[Arc<Network>],
        only_bad: bool,
        tx: &Sender,
    ) -> Result<(), ReaderGone> {
        let requested: Vec<(usize, NodeId)> = networks
            .iter()
            .enumerate()
            .flat_map(|(nth, network)| members(view, network).into_iter().map(move |id| (nth, id)))
            .filter(|(_, node)| !is_down(view, *node))
            .collect();
        let total = requested.len() as u32;
        let mut responded = 0;
        send(tx, CheckItem::Progress { asked: total, answered: responded }).await?;
        let mut answers: Vec<BTreeMap<NodeId, NodeCheckResult>> =
            vec![BTreeMap::new(); networks.len()];
        let questions = requested.into_iter().map(|(nth, node)| async move {
            let response = self.dispatcher.check(self.new_id(), node, networks[nth].id);
            let response = match tokio::time::timeout(CHECK_TIMEOUT.as_duration(), response).await {
                Ok(response) => response,
                Err(_) => Err(format!("it did not respond within {} s", CHECK_TIMEOUT.0 / 1_000)),
            };
            (nth, node, response)
        });
        let mut questions = futures::stream::iter(questions).buffer_unordered(CONCURRENT_CHECKS);
        while let Some((nth, node, response)) = questions.next().await {
            answers[nth].insert(node, response);
            responded += 1;
            send(tx, CheckItem::Progress { asked: total, answered: responded }).await?;
        }
        for (network, answers) in networks.iter().zip(&answers) {
            for verdict in diagnose_paths(view, network, answers) {
                if !only_bad || !verdict.problem.is_empty() {
                    send(tx, CheckItem::Path(Box::new(checked_path(view, network, verdict))))
                        .await?;
                }
            }
        }
        Ok(())
    }
}

/// Only overlays have paths between nodes; one that is not allocated yet has none either.
fn is_checkable(network: &Network) -> bool {
    network.spec.driver == NetworkDriver::Overlay && network.is_allocated()
}

async fn send(tx: &Sender, item: CheckItem) -> Result<(), ReaderGone> {
    tx.send(item).await.map_err(|_| ReaderGone)
}

fn checked_path(view: &Snapshot, network: &Network, verdict: PathVerdict) -> CheckedPath {
    let name = |id: NodeId| view.node_name(id);
    let address = verdict.peer.and_then(|peer| data_path_address(view, peer));
    let found = verdict.found.as_ref();
    CheckedPath {
        network: network.spec.name.clone(),
        node: name(verdict.node),
        peer: verdict.peer.map(name).unwrap_or_default(),
        address: address.map(|address| address.to_string()).unwrap_or_default(),
        loss_percent: found.map_or(0, |path| path.loss_percent()),
        round_trip_us: found.map_or(0, |path| path.round_trip_us),
        mtu: found.map_or(0, |path| path.measured_mtu),
        mtu_wanted: found.map_or(0, |path| path.wanted_mtu),
        problem: verdict.problem,
        is_peer_down: verdict.is_peer_down,
        tunnel: found.and_then(|path| path.tunnel.clone()),
    }
}
