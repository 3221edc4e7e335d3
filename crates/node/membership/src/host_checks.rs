//! Watches the host for changes that concern the cluster: its disk, its addresses, and copies of
//! it. It also reports the daemon's failing loops.
//!
//! It runs as long as the daemon, because some of its findings stop or restart the membership.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use types::{ConditionCode, NodeCondition};

use crate::{Membership, address, advertised_name, copies};

const CHECK_PERIOD: Duration = Duration::from_secs(2);
/// The addresses are checked this often even if no interface has changed, to repeat a failed step.
const ADDRESS_CHECK_PERIOD: Duration = Duration::from_secs(20);

impl Membership {
    /// Runs until it is dropped.
    pub async fn watch_host(self: Arc<Self>) {
        let checks = async {
            let mut known = None;
            let mut checked = Instant::now();
            loop {
                clock::next_tick(CHECK_PERIOD).await;
                let before = std::mem::replace(&mut known, self.interfaces_if_complete());
                // The address checks are most of what an idle node does.
                let may_have_moved =
                    known.is_none() || known != before || checked.elapsed() > ADDRESS_CHECK_PERIOD;
                if may_have_moved {
                    checked = Instant::now();
                    self.check_address().await;
                }
                self.check_host(may_have_moved).await;
            }
        };
        let notices = async {
            sleep(CHECK_PERIOD).await;
            loop {
                self.report_copy().await;
                sleep(copies::NOTICE_PERIOD).await;
            }
        };
        let names = async {
            let mut has_failed = false;
            loop {
                clock::next_tick(advertised_name::RESOLVE_PERIOD).await;
                self.check_name(&mut has_failed).await;
            }
        };
        let snapshots = supervision::Restarts::new("snapshots", "this node");
        let snapshots = snapshots.run(|| self.keep_snapshots());
        let starts = self.retry_failed_starts();
        tokio::join!(checks, notices, names, self.probe_disks(), snapshots, starts);
    }

    /// Returns this member's addresses and the host's interfaces, if those have all of them.
    fn interfaces_if_complete(&self) -> Option<([IpAddr; 2], Vec<address::Interface>)> {
        let member = self.status.member_now()?;
        let all = address::interfaces();
        let used = [member.settings.advertise.ip(), self.network().address()?];
        let is_complete = used.iter().all(|used| all.iter().any(|it| it.address == *used));
        (is_complete && !self.has_condition(ConditionCode::AddressLost)).then_some((used, all))
    }

    async fn check_host(&self, may_have_moved: bool) {
        let Some(member) = self.status.member_now() else { return };
        let orders = member.orders.borrow().clone();
        if let Some(original) = &orders.original {
            return self.withdraw_copy(original).await;
        }
        // A removed node gets no more updates, so it would serve with the cluster's keys for ever.
        if orders.removed && !orders.connected {
            self.network().web().stop().await;
        }
        self.check_disk_space(member.manager.is_some());

        let failing = supervision::describe_failing_loops()
            .map(|message| NodeCondition::new(ConditionCode::LoopFailing, message));
        self.set_condition(ConditionCode::LoopFailing, failing);

        let behind = orders.is_ahead.then(|| {
            let message = "it has seen changes that the managers have lost, so it ignores their \
                           assignments";
            NodeCondition::new(ConditionCode::ManagersBehind, message)
        });
        self.set_condition(ConditionCode::ManagersBehind, behind);

        let copy = copies::running_copy(&orders).map(|address| {
            let message = format!("a copy of this node is running at {address}");
            NodeCondition::new(ConditionCode::Cloned, message)
        });
        if self.set_condition(ConditionCode::Cloned, copy.clone())
            && let Some(copy) = copy
        {
            tracing::warn!("{}, and has been rejected", copy.message);
        }
        if !may_have_moved {
            return;
        }
        self.follow_address().await;
        let lost = self.network().address().filter(|used| !address::is_local(*used)).map(|used| {
            let message = format!("the host does not have its address {used}");
            NodeCondition::new(ConditionCode::AddressLost, message)
        });
        if self.set_condition(ConditionCode::AddressLost, lost.clone())
            && let Some(lost) = lost
        {
            tracing::warn!("{}: run `shoal swarm set-address`", lost.message);
        }
    }

    /// Sets or clears one of this node's conditions. Returns `true` if that changed it.
    pub fn set_condition(&self, code: ConditionCode, found: Option<NodeCondition>) -> bool {
        let found = Vec::from_iter(found);
        self.parts
            .conditions
            .send_if_modified(|it| node_network::set_conditions(it, &[code], found))
    }

    pub(super) fn has_condition(&self, code: ConditionCode) -> bool {
        self.parts.conditions.borrow().iter().any(|condition| condition.code == code)
    }
}
