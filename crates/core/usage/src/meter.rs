//! Turns container counters into per-service rates. Only counts since the previous reading enter a
//! sample.

use std::collections::BTreeMap;

use base::Timestamp;

use crate::Load;

/// One container's counts since its start, and its memory now.
#[derive(Clone, Debug, Default)]
pub struct ContainerCounters {
    pub service: String,
    pub started: Timestamp,
    pub cpu_ns: u64,
    pub memory_bytes: u64,
    pub connections: u64,
    pub traffic_bytes: u64,
}

/// Usage by service between two readings.
#[derive(Clone, Debug, Default)]
pub struct UsageSample {
    pub from: Timestamp,
    pub to: Timestamp,
    pub services: BTreeMap<String, Load>,
}

#[derive(Debug, Default)]
pub struct UsageMeter {
    at: Timestamp,
    containers: BTreeMap<String, ContainerCounters>,
}

impl UsageMeter {
    /// Takes a reading by container. `None`: it is the first one, or the clock has jumped.
    pub fn read(
        &mut self,
        at: Timestamp,
        containers: BTreeMap<String, ContainerCounters>,
    ) -> Option<UsageSample> {
        let before = std::mem::replace(self, Self { at, containers });
        let elapsed_ms =
            at.0.checked_sub(before.at.0).filter(|ms| (1..=GAP_MS_MAX).contains(ms))?;
        let rate = |new: u64, old: u64| new.saturating_sub(old) as f32 * 1e3 / elapsed_ms as f32;
        let zero = ContainerCounters::default();
        let mut services = BTreeMap::<String, Load>::new();
        for (id, new) in &self.containers {
            let unseen = if new.started >= before.at { &zero } else { new };
            let old = before.containers.get(id).unwrap_or(unseen);
            *services.entry(new.service.clone()).or_default() += Load {
                cores: rate(new.cpu_ns, old.cpu_ns) / 1e9,
                memory_bytes: new.memory_bytes as f32,
                connections_per_s: rate(new.connections, old.connections),
                traffic_bytes_per_s: rate(new.traffic_bytes, old.traffic_bytes),
            };
        }
        Some(UsageSample { from: before.at, to: at, services })
    }
}

const GAP_MS_MAX: u64 = 300_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_counts_since_the_previous_reading_make_the_rate() {
        let at = |seconds: u64| Timestamp(1_000_000 + seconds * 1_000);
        let item = |id: &str, started, connections| {
            let service = "web".to_owned();
            let started = at(started);
            (
                id.to_owned(),
                ContainerCounters { service, started, connections, ..ContainerCounters::default() },
            )
        };
        let mut meter = UsageMeter::default();
        assert!(meter.read(at(10), [item("known", 0, 500), item("ends", 0, 9)].into()).is_none());
        let next = [item("known", 0, 520), item("new", 15, 10), item("overlooked", 0, 9_000)];
        let sample = meter.read(at(20), next.clone().into()).unwrap();
        assert_eq!(sample.services["web"].connections_per_s, 3.);
        assert!(meter.read(at(5), next.into()).is_none(), "the clock was set back");
    }
}
