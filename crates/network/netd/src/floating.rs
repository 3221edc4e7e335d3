//! Holds the node's floating IPs, with one task for each.
//!
//! The tasks need neither the daemon nor a manager. An address stays until its order is withdrawn,
//! or until a node with a newer order announces it.

pub(crate) mod codec;
mod holder;

use std::cell::RefCell;
use std::rc::Rc;

use linux_net::floating::floating_addresses;
use supervision::Restarts;
use tokio::task::{JoinHandle, spawn_local};
use types::floating_ip::{FloatingOrder, FloatingReport, FloatingState};

use crate::proto::Request;

#[derive(Default)]
pub(crate) struct FloatingSet {
    running: Vec<Running>,
}

/// Dropping it stops the task, and leaves the address on the host.
struct Running {
    order: FloatingOrder,
    report: Rc<RefCell<FloatingReport>>,
    task: JoinHandle<()>,
}

impl FloatingSet {
    pub(crate) fn orders(&self) -> Vec<FloatingOrder> {
        self.running.iter().map(|it| it.order).collect()
    }

    pub(crate) fn reports(&self) -> Vec<FloatingReport> {
        self.running.iter().map(|it| it.report.borrow().clone()).collect()
    }

    /// The request that restores this set from the state file.
    pub(crate) fn saved(&self) -> Option<Request> {
        (!self.running.is_empty()).then(|| Request::FloatingIps(Some(self.orders())))
    }

    pub(crate) fn set(&mut self, orders: Vec<FloatingOrder>) {
        let mut old = std::mem::take(&mut self.running);
        for order in orders {
            let known = old.iter().position(|it| it.order.address == order.address);
            let unchanged = known.map(|at| old.swap_remove(at)).filter(|it| it.order == order);
            self.running.push(unchanged.unwrap_or_else(|| Running::start(order)));
        }

        for withdrawn in old {
            holder::release(withdrawn.order.address);
        }
    }

    /// Takes over the addresses that an earlier netd has left on the host. After a reboot there are
    /// none, so the node waits for new orders.
    pub(crate) fn restore(&mut self, mut orders: Vec<FloatingOrder>) {
        let present = floating_addresses().unwrap_or_default();
        orders.retain(|order| present.contains(&order.address));
        self.set(orders);
    }

    /// Stops renewing the addresses, because a newer netd has taken over.
    pub(crate) fn leave_to_successor(&mut self) {
        self.running.clear();
    }
}

impl Running {
    fn start(order: FloatingOrder) -> Self {
        let report = Rc::new(RefCell::new(order.report(FloatingState::Probing, String::new())));
        let shared = Rc::clone(&report);
        let hold = move || holder::run(order, Rc::clone(&shared));
        let task = spawn_local(Restarts::new("floating-ip", order.address).run(hold));
        Self { order, report, task }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}
