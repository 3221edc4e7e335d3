//! Carries the calls between simulated nodes, with delays, one-way cuts and broken streams.
//!
//! It also records what each manager confirms, which its disk must then never lose.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use base::Id;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use prost::Message;
use recovery::{Answer, Reply, Survey};
use testkit::bottleneck::Bottleneck;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use types::NodeId;
use wire::raft_v1::{self as pb, append_response::Outcome, snapshot_part::Part};

use super::invariants::Confirmed;
use super::scheduler::{Process, millis, one_in};
use super::services::{Refusal, Service};
use super::world::{SharedWorld, host_at};
use crate::errors::OpenError;
use crate::raft_types::Peer;
use crate::transport::{Acceptor, Caller, Dialer, Listener, Messages, Rpcs};
use crate::{codec, convert, repair};

/// How long keep-alive pings take to notice a cut.
const CUT_NOTICED_AFTER: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// One host's access to the network.
#[derive(Clone)]
pub(super) struct Interface {
    pub(super) world: SharedWorld,
    pub(super) host: usize,
}

impl Interface {
    fn link(&self, address: &str, node: Option<NodeId>) -> Link {
        Link { world: Arc::clone(&self.world), from: self.host, to: host_at(address), node }
    }

    /// Calls the manager at this address, as any node may.
    pub(super) async fn call<T, F>(
        &self,
        address: &str,
        serve: impl FnOnce(Service) -> F + Send + 'static,
    ) -> Result<T, Refusal>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Refusal>> + Send + 'static,
    {
        let link = self.link(address, None);
        let called = link.call(|callee| {
            let served = callee.service.ok_or(Refusal::Unavailable).and_then(Service::authorized);
            async move { Ok(async { serve(served?).await }.await) }.boxed()
        });
        match timeout(CALL_TIMEOUT, called).await {
            Ok(Ok(response)) => response,
            Ok(Err(_)) | Err(_) => Err(Refusal::Unavailable),
        }
    }

    /// Calls each manager in turn until the leader responds.
    pub(super) async fn call_leader<T, F>(
        &self,
        managers: &[String],
        serve: impl FnOnce(Service) -> F + Clone + Send + 'static,
    ) -> Result<T, Refusal>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Refusal>> + Send + 'static,
    {
        let deadline = Instant::now() + CALL_TIMEOUT;
        while Instant::now() < deadline {
            for address in managers {
                let mut response = self.call(address, serve.clone()).await;
                if let Err(Refusal::NotLeader(Some(leader))) = &response {
                    response = self.call(&leader.clone(), serve.clone()).await;
                }
                if !matches!(response, Err(Refusal::Unavailable | Refusal::NotLeader(_))) {
                    return response;
                }
            }
            sleep(millis(200..400)).await;
        }
        Err(Refusal::Unavailable)
    }

    pub(super) async fn survey(&self, own_address: &str, known: Vec<String>) -> Survey {
        let node = self.world.lock().hosts[self.host].node;
        let mut survey = Survey::new(node.0, own_address, known);
        while let Some(round) = survey.next_round() {
            let answers = futures::future::join_all(round.iter().map(|it| self.ask(it))).await;
            round.into_iter().zip(answers).for_each(|(address, it)| survey.record(address, it));
        }
        survey
    }

    async fn ask(&self, address: &str) -> Answer {
        let named = match self.call(address, Service::named_managers).await {
            Ok(named) => Reply::Given(named),
            Err(Refusal::Removed) => Reply::Removed,
            Err(_) => return Answer::Absent,
        };
        let log = timeout(CALL_TIMEOUT, repair::ask(self, address)).await;
        Answer::of(named, log.unwrap_or(Reply::TimedOut))
    }
}

impl Listener for Interface {
    fn serve(self: Box<Self>, accept: Acceptor) -> Result<(), OpenError> {
        self.world.lock().hosts[self.host].memory.acceptor = Some(accept);
        Ok(())
    }
}

#[tonic::async_trait]
impl Dialer for Interface {
    fn connect(&self, peer: &Peer) -> Result<Arc<dyn Rpcs>, Status> {
        Ok(Arc::new(self.link(&peer.address, Id::from_u128(peer.node).map(NodeId))))
    }

    async fn is_port_closed(&self, address: &str) -> bool {
        let link = self.link(address, None);
        link.transit().await.is_ok() && link.accept().is_err()
    }
}

#[derive(Clone)]
struct Link {
    world: SharedWorld,
    from: usize,
    to: usize,
    /// The certificate that the caller insists on.
    node: Option<NodeId>,
}

/// The receiving end of a call.
struct Callee {
    process: Process,
    rpcs: Box<dyn Rpcs>,
    /// `None` while its store is being opened.
    service: Option<Service>,
    confirmed: Arc<Mutex<Confirmed>>,
}

impl Link {
    fn reversed(&self) -> Self {
        Self { world: Arc::clone(&self.world), from: self.to, to: self.from, node: None }
    }

    /// The sender's uplink and the receiver's downlink.
    fn bottlenecks(&self) -> [Bottleneck; 2] {
        let world = self.world.lock();
        let pair = [&world.uplinks[self.from], &world.downlinks[self.to]];
        pair.map(|it| if self.from == self.to { Bottleneck::default() } else { it.clone() })
    }

    /// Carries a small message by itself.
    async fn transit(&self) -> Result<(), Status> {
        for bottleneck in self.bottlenecks() {
            bottleneck.transmit(0).await;
        }
        self.cross_network().await
    }

    async fn cross_network(&self) -> Result<(), Status> {
        let is_lossy = self.world.lock().lossy_until > Instant::now();
        sleep(if is_lossy && one_in(4) { millis(5..300) } else { millis(0..3) }).await;

        let cut_until = self.world.lock().cuts.get(&(self.from, self.to)).copied();
        if cut_until.is_some_and(|until| until > Instant::now()) {
            sleep(CUT_NOTICED_AFTER).await;
            return Err(Status::unavailable("no route"));
        }
        match is_lossy && one_in(10) {
            true => Err(Status::aborted("the connection was reset")),
            false => Ok(()),
        }
    }

    fn accept(&self) -> Result<Callee, Status> {
        let world = self.world.lock();
        let host = &world.hosts[self.to];
        let (Some(process), Some(accept)) = (&host.memory.manager_part, &host.memory.acceptor)
        else {
            return Err(Status::unavailable("connection refused"));
        };
        if self.node.is_some_and(|node| node != host.node) {
            return Err(Status::unavailable("another node has responded"));
        }

        let caller = world.hosts[self.from].node;
        let connection = Process::current().unwrap().life();
        let rpcs = accept(Caller { node: caller.0, connection });
        let service = host.store().map(|store| Service {
            world: Arc::clone(&self.world),
            store: store.clone(),
            caller,
        });
        let confirmed = Arc::clone(&host.confirmed);
        Ok(Callee { process: process.clone(), rpcs, service, confirmed })
    }

    /// Runs the handler in the callee's process, and cancels it if the caller gives up.
    async fn call<T: Send + 'static>(
        &self,
        handler: impl FnOnce(Callee) -> BoxFuture<'static, Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        self.transit().await?;
        let callee = self.accept()?;

        let (mut respond, response) = oneshot::channel();
        callee.process.clone().spawn(Box::pin(async move {
            tokio::select! {
                biased;
                () = respond.closed() => {}
                result = handler(callee) => drop(respond.send(result)),
            }
        }));

        let response = response.await.map_err(|_| Status::unavailable("connection closed"))?;
        self.reversed().transit().await.and(response)
    }

    /// Sends a stream from the current process. The result ends with an error if the link breaks.
    fn send<T: Message + 'static>(&self, messages: Messages<T>) -> Messages<T> {
        let size = |message: &Result<T, Status>| message.as_ref().map_or(0, Message::encoded_len);
        let [up, down] = self.bottlenecks();
        let mut messages = down.carry(up.carry(messages, size), size).boxed();

        let (sender, received) = mpsc::channel(8);
        let link = self.clone();
        Process::current().unwrap().spawn(Box::pin(async move {
            let forward = async {
                while let Some(message) = messages.next().await {
                    let message = link.cross_network().await.and(message);
                    let is_broken = message.is_err();
                    if sender.send(message).await.is_err() || is_broken {
                        return;
                    }
                }
            };
            tokio::select! {
                biased;
                () = sender.closed() => {}
                () = forward => {}
            }
        }));
        ReceiverStream::new(received).boxed()
    }
}

#[tonic::async_trait]
impl Rpcs for Link {
    async fn append(
        &self,
        requests: Messages<pb::AppendRequest>,
    ) -> Result<Messages<pb::AppendResponse>, Status> {
        let requests = self.send(requests);
        let back = self.reversed();
        let handler = move |callee| observe_appends(callee, requests, back).boxed();
        self.call(handler).await
    }

    async fn heartbeat(&self, request: pb::AppendRequest) -> Result<pb::AppendResponse, Status> {
        self.call(|callee| async move { callee.rpcs.heartbeat(request).await }.boxed()).await
    }

    async fn vote(&self, request: pb::VoteRequest) -> Result<pb::VoteResponse, Status> {
        let handler = move |callee: Callee| async move {
            let pb::VoteRequest { ballot, pre, .. } = request;
            let response = callee.rpcs.vote(request).await?;
            if response.granted && !pre {
                callee.confirmed.lock().note_vote(ballot);
            }
            Ok(response)
        };
        self.call(move |callee| handler(callee).boxed()).await
    }

    async fn snapshot(
        &self,
        parts: Messages<pb::SnapshotPart>,
    ) -> Result<pb::SnapshotResponse, Status> {
        let parts = self.send(parts);
        self.call(|callee| observe_snapshot(callee, parts).boxed()).await
    }

    async fn transfer(&self, request: pb::TransferRequest) -> Result<pb::TransferResponse, Status> {
        self.call(move |callee| async move { callee.rpcs.transfer(request).await }.boxed()).await
    }

    async fn check(&self, request: pb::CheckRequest) -> Result<pb::CheckResponse, Status> {
        self.call(move |callee| async move { callee.rpcs.check(request).await }.boxed()).await
    }
}

async fn observe_appends(
    callee: Callee,
    requests: Messages<pb::AppendRequest>,
    back: Link,
) -> Result<Messages<pb::AppendResponse>, Status> {
    let unanswered: Arc<Mutex<VecDeque<pb::AppendRequest>>> = Arc::default();
    let received = Arc::clone(&unanswered);
    let confirmed = Arc::clone(&callee.confirmed);
    let requests = requests.inspect_ok(move |request| {
        confirmed.lock().note_leader(request.ballot);
        received.lock().push_back(request.clone());
    });

    let responses = callee.rpcs.append(requests.boxed()).await?;
    let responses = responses.inspect_ok(move |response| {
        let request = unanswered.lock().pop_front().unwrap();
        // A heartbeat has no entries, and confirms nothing about the disk.
        if let Some(Outcome::Stored(pb::Stored { last: Some(last) })) = response.outcome
            && !request.entries.is_empty()
        {
            let committed = request.committed.map(|id| id.index);
            callee.confirmed.lock().note_stored(request.ballot, last.index, committed);
        }
    });
    Ok(back.send(responses.boxed()))
}

async fn observe_snapshot(
    callee: Callee,
    mut parts: Messages<pb::SnapshotPart>,
) -> Result<pb::SnapshotResponse, Status> {
    let first = parts.try_next().await?.ok_or_else(|| Status::aborted("no snapshot"))?;
    let Some(Part::Head(head)) = first.part.clone() else { panic!("a snapshot has no head") };
    callee.confirmed.lock().note_leader(head.ballot);

    let parts = futures::stream::iter([Ok(first)]).chain(parts).boxed();
    let response = callee.rpcs.snapshot(parts).await?;
    if let Some(last) = codec::decode_meta(head.meta).unwrap().last_log_id
        && convert::required_ballot(response.ballot).ok()
            == convert::required_ballot(head.ballot).ok()
    {
        callee.confirmed.lock().note_stored(head.ballot, last.index, Some(last.index));
    }
    Ok(response)
}
