//! Lets long-running work outside the deciders, such as ordering certificates, act as the leader.

use std::time::Duration;

use interfaces::ChangeCursor;
use interfaces::store::Store;
use state::{Change, ChangeAuthor, ChangeSet, Proposal, StoredObject};
use supervision::Restarts;
use types::Fault;

use super::ClusterApi;

const BARRIER_RETRY: Duration = Duration::from_millis(200);
const PROGRESS_POLL: Duration = Duration::from_millis(25);

impl ClusterApi {
    /// Supervises a loop that works on stored objects. While it keeps panicking, `object` is
    /// reported as set aside.
    #[must_use]
    pub fn restarts(&self, step: &'static str, object: StoredObject) -> Restarts {
        let store = self.store.clone();
        let name = object.label(&store.snapshot()).map(|label| label.name).unwrap_or_default();
        Restarts::new(step, name)
            .reporting(move |error| store.snapshot().record_step(step, object.clone(), error))
    }

    /// Runs `work` during each term that this manager leads, once its state is current, and drops
    /// it when the term ends. Returns when the store has stopped.
    pub async fn while_leading<F: Future<Output = ()>>(&self, work: impl Fn() -> F) {
        let mut leadership = self.store.leadership();
        loop {
            let term = leadership.borrow_and_update().led_term();
            let lead = async {
                while self.store.read_barrier().await.is_err() {
                    tokio::time::sleep(BARRIER_RETRY).await;
                }
                work().await;
            };
            let ended = async { leadership.wait_for(|now| now.led_term() != term).await.is_ok() };
            tokio::select! {
                biased;
                is_running = ended => if !is_running { return },
                () = lead, if term.is_some() => return,
            }
        }
    }

    #[must_use]
    pub fn watch(&self) -> ChangeCursor {
        self.store.watch()
    }

    /// Stores changes together, and returns their Raft index. `caller` appears in the history of
    /// the services that they update.
    pub async fn store_changes(
        &self,
        author: ChangeAuthor,
        caller: &str,
        changes: Vec<Change>,
    ) -> Result<u64, Fault> {
        let mut proposal = Proposal::new(self.now(), Vec::new());
        caller.clone_into(&mut proposal.caller);
        self.decide_and_propose(proposal, ChangeSet { author, changes }).await
    }

    /// Waits until all nodes have applied the network map up to `index`. Returns `false` if the
    /// time runs out first.
    pub async fn wait_for_nodes(&self, index: u64, limit: Duration) -> bool {
        let all = async {
            while !self.dispatcher.has_reached(index).await {
                tokio::time::sleep(PROGRESS_POLL).await;
            }
        };
        tokio::time::timeout(limit, all).await.is_ok()
    }
}
