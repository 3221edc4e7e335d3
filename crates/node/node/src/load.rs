//! Measures the requests and the CPU use that the managers have asked for, and hands the reports to
//! the agent. It is idle while no service needs any.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use runtime::ContainerRuntime;
use tokio::time::{Instant, sleep_until};
use types::TaskId;
use types::delivery::{LoadOrder, LoadOrders, LoadReport};

use crate::Node;

const PERIOD: Duration = Duration::from_secs(10);
/// Keeps the counts of a judgement fresh, also for a short canary period.
const JUDGED_PERIOD: Duration = Duration::from_secs(2);

/// The CPU time of each task in nanoseconds, and when it was read.
type CpuTimes = BTreeMap<TaskId, (Instant, u64)>;

pub(crate) async fn report_load(node: Arc<Node>) {
    let web = node.network.web();
    let mut watched = web.load_orders();
    let mut reported = Instant::now();
    let mut before = CpuTimes::new();
    loop {
        let orders = watched.borrow_and_update().clone();
        let period = orders.values().filter_map(period_of).min();
        tokio::select! {
            biased;
            () = sleep_until(reported + period.unwrap_or_default()), if period.is_some() => {}
            Ok(()) = watched.changed() => continue,
            else => return,
        }
        reported = Instant::now();

        let times = read_cpu_times(&node.runtime, &orders).await;
        let report = LoadReport { cpu_nanos: cpu_use(&before, &times), ..web.take_load().await };
        before = times;
        // Even an empty report tells the judge that errors aren't due to this node's death.
        if report != LoadReport::default() || orders.values().any(|order| order.is_judged) {
            node.network.send_load_report(report);
        }
    }
}

fn period_of(order: &LoadOrder) -> Option<Duration> {
    let is_periodic = order.counts_errors || order.measures_requests || order.measures_cpu;
    is_periodic.then_some(if order.is_judged { JUDGED_PERIOD } else { PERIOD })
}

async fn read_cpu_times(runtime: &ContainerRuntime, orders: &LoadOrders) -> CpuTimes {
    let mut times = CpuTimes::new();
    if !orders.values().any(|order| order.measures_cpu) {
        return times;
    }

    for container in runtime.containers() {
        if let Some(task) = measured_task(&container, orders)
            && let Ok(Some(usage)) = runtime.usage(&container.id).await
        {
            times.insert(task, (Instant::now(), usage.cpu_ns));
        }
    }
    times
}

fn measured_task(container: &runtime::ContainerInfo, orders: &LoadOrders) -> Option<TaskId> {
    let task = container.labels.get("com.docker.swarm.task.id")?.parse().ok()?;
    orders.get(&container.service()?)?.measures_cpu.then_some(task)
}

/// Returns billionths of a core. A task without two comparable readings is left out.
fn cpu_use(before: &CpuTimes, after: &CpuTimes) -> BTreeMap<TaskId, u64> {
    let rates = after.iter().filter_map(|(task, (at, total))| {
        let (then, earlier) = before.get(task)?;
        let used = total.checked_sub(*earlier)?;
        Some((*task, (used as f64 / (*at - *then).as_secs_f64()) as u64))
    });
    rates.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_or_reset_counter_gives_no_rate() {
        let start = Instant::now();
        let before = CpuTimes::from([(TaskId::MIN, (start, 100)), (TaskId::MAX, (start, 900))]);
        let after =
            CpuTimes::from([TaskId::MIN, TaskId::MAX].map(|id| (id, (start + PERIOD, 600))));

        assert_eq!(cpu_use(&before, &after), BTreeMap::from([(TaskId::MIN, 50)]));
        assert!(cpu_use(&CpuTimes::new(), &after).is_empty());
    }
}
