//! Passes the nodes' load reports to the monitor, which the leader's load loop reads.

use dispatch::LoadMonitor;
use interfaces::Clock;
use interfaces::store::Store;
use parking_lot::Mutex;
use tokio::sync::Notify;
use types::NodeId;
use wire::v1;

use super::event_loop::Dispatcher;

#[derive(Debug, Default)]
pub(crate) struct SharedLoad {
    pub monitor: Mutex<LoadMonitor>,
    /// A service that may be asleep has received a request.
    pub newly_used: Notify,
}

impl Dispatcher {
    pub(super) fn handle_load_report(&self, node: NodeId, report: v1::LoadReport) {
        let now = self.clock.monotonic();
        let view = self.store.snapshot();
        self.handle.load.monitor.lock().record_load(&view, node, report.into(), now);
    }

    pub(super) fn handle_use_report(&self, node: NodeId, report: v1::UseReport) {
        let now = self.clock.monotonic();
        let view = self.store.snapshot();
        let load = &self.handle.load;
        if load.monitor.lock().record_use(&view, node, report.into(), now) {
            load.newly_used.notify_one();
        }
    }
}
