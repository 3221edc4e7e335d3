//! Conversions of floating IPs, and of the orders and reports about them.

use types::floating_ip::{FloatingClaim, FloatingIp, FloatingOrder, FloatingReport, FloatingState};
use types::{Fault, limits};

use super::{id, malformed};
use crate::{id_bytes, v1};

const DETAIL_CHARS_MAX: usize = 200;

impl From<&FloatingIp> for v1::FloatingIp {
    fn from(ip: &FloatingIp) -> Self {
        let claim = |it: FloatingClaim| v1::FloatingClaim {
            node: id_bytes(it.node.0),
            generation: it.generation,
        };
        Self {
            address: ip.address.to_string(),
            owner: ip.owner.map(claim),
            successor: ip.successor.map(claim),
            must_move: ip.must_move,
            is_routed: ip.is_routed,
            site: ip.site.clone(),
        }
    }
}

impl TryFrom<v1::FloatingIp> for FloatingIp {
    type Error = Fault;

    fn try_from(ip: v1::FloatingIp) -> Result<Self, Fault> {
        let claim = |it: v1::FloatingClaim| -> Result<FloatingClaim, Fault> {
            Ok(FloatingClaim { node: id(&it.node, "floating_ip.node")?, generation: it.generation })
        };
        Ok(Self {
            address: ip
                .address
                .parse()
                .map_err(|_| malformed("floating_ip", "is not an address"))?,
            owner: ip.owner.map(claim).transpose()?,
            successor: ip.successor.map(claim).transpose()?,
            must_move: ip.must_move,
            is_routed: ip.is_routed,
            site: ip.site,
        })
    }
}

impl From<&FloatingOrder> for v1::FloatingOrder {
    fn from(order: &FloatingOrder) -> Self {
        Self {
            address: order.address.to_string(),
            generation: order.generation,
            cluster_tag: order.cluster_tag.into(),
            displaces: order.displaces,
            is_routed: order.is_routed,
        }
    }
}

impl From<&FloatingReport> for v1::FloatingReport {
    fn from(report: &FloatingReport) -> Self {
        Self {
            address: report.address.to_string(),
            generation: report.generation,
            state: report.state as u32,
            detail: report.detail.clone(),
        }
    }
}

/// Reads a manager's orders, and leaves out invalid ones.
#[must_use]
pub fn floating_orders(orders: &[v1::FloatingOrder]) -> Vec<FloatingOrder> {
    let read = |order: &v1::FloatingOrder| {
        Some(FloatingOrder {
            address: order.address.parse().ok()?,
            generation: order.generation,
            cluster_tag: order.cluster_tag.try_into().ok()?,
            displaces: order.displaces,
            is_routed: order.is_routed,
        })
    };
    orders.iter().filter_map(read).collect()
}

/// Reads a node's reports, bounded in number and length, and leaves out invalid ones.
#[must_use]
pub fn floating_reports(reports: &[v1::FloatingReport]) -> Vec<FloatingReport> {
    let read = |report: &v1::FloatingReport| {
        let detail = report.detail.chars().take(DETAIL_CHARS_MAX).filter(|it| !it.is_control());
        Some(FloatingReport {
            address: report.address.parse().ok()?,
            generation: report.generation,
            state: FloatingState::from_number(report.state)?,
            detail: detail.collect(),
        })
    };
    reports.iter().take(limits::FLOATING_IPS_MAX).filter_map(read).collect()
}
