//! The usage reports that nodes and the leader return. Reports are added by the time of each point,
//! not by its position.

use std::collections::BTreeMap;

use base::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{POINTS, Span};

/// Mean usage over some time. It travels as a list of its four numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "[f32; 4]", into = "[f32; 4]")]
pub struct Load {
    pub cores: f32,
    pub memory_bytes: f32,
    pub connections_per_s: f32,
    pub traffic_bytes_per_s: f32,
}

/// Usage of one service, or of all together.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UsageReport {
    pub step_ms: u64,
    /// Start of the last point, since the epoch.
    pub last_ms: u64,
    /// Oldest first; `None`: not measured.
    pub points: Vec<Option<Load>>,
    /// The newest sample of each service, by its id.
    pub services: BTreeMap<String, Load>,
}

/// Used shares of a whole machine, from 0 to 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostLoad {
    pub processor: f32,
    pub memory: f32,
    pub disk: f32,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeReport {
    pub usage: UsageReport,
    pub host: HostLoad,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterReport {
    pub usage: UsageReport,
    /// By the id of the node.
    pub hosts: BTreeMap<String, HostLoad>,
    /// Names of the nodes that are not in the sum, each with the reason.
    pub missing: Vec<String>,
}

impl Load {
    /// Applies `merge` to each pair of numbers.
    #[must_use]
    pub fn zip(self, other: Self, merge: impl Fn(f32, f32) -> f32) -> Self {
        let own = <[f32; 4]>::from(self);
        let other = <[f32; 4]>::from(other);
        std::array::from_fn(|index| merge(own[index], other[index])).into()
    }
}

impl std::ops::AddAssign for Load {
    fn add_assign(&mut self, other: Self) {
        *self = self.zip(other, |own, other| own + other);
    }
}

impl From<[f32; 4]> for Load {
    fn from([cores, memory_bytes, connections_per_s, traffic_bytes_per_s]: [f32; 4]) -> Self {
        Self { cores, memory_bytes, connections_per_s, traffic_bytes_per_s }
    }
}

impl From<Load> for [f32; 4] {
    fn from(load: Load) -> Self {
        [load.cores, load.memory_bytes, load.connections_per_s, load.traffic_bytes_per_s]
    }
}

impl UsageReport {
    /// An empty report that ends now.
    #[must_use]
    pub fn empty(span: Span, now: Timestamp) -> Self {
        let step_ms = span.step_ms();
        let last_ms = now.0 - now.0 % step_ms;
        Self { step_ms, last_ms, points: vec![None; POINTS], services: BTreeMap::new() }
    }

    /// Adds the report of a node.
    pub fn add(&mut self, other: &Self) {
        for (id, load) in &other.services {
            *self.services.entry(id.clone()).or_default() += *load;
        }
        let steps = |from: u64, to: u64| (to.saturating_sub(from) / self.step_ms.max(1)) as usize;
        let behind = steps(other.last_ms, self.last_ms);
        let ahead = steps(self.last_ms, other.last_ms);
        // Nodes sample at different moments. The sum would dip at its end without the last point of
        // a node that has not begun the newest one yet.
        let held = other.points.last().copied().flatten().filter(|_| behind <= HELD_POINTS_MAX);
        let theirs = other.points.iter().rev().skip(ahead).copied();
        let theirs = std::iter::repeat_n(held, behind).chain(theirs);
        for (own, load) in self.points.iter_mut().rev().zip(theirs) {
            if let Some(load) = load {
                *own.get_or_insert_default() += load;
            }
        }
    }
}

const HELD_POINTS_MAX: usize = 2;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_added_by_time_and_a_late_one_makes_no_dip() {
        let step_ms = Span::Day.step_ms();
        let mut sum = UsageReport::empty(Span::Day, Timestamp(1_000 * step_ms + 7));
        for (last, cores) in [(1_000, [1., 2.]), (999, [10., 20.]), (1_001, [100., 200.])] {
            let points = cores.map(|cores| Some(Load { cores, ..Load::default() })).into();
            sum.add(&UsageReport {
                step_ms,
                last_ms: last * step_ms,
                points,
                ..UsageReport::default()
            });
        }
        let end = sum.points[POINTS - 4..].iter().map(|point| point.map(|load| load.cores));
        assert_eq!(end.collect::<Vec<_>>(), [None, Some(10.), Some(21.), Some(122.)]);
    }
}
