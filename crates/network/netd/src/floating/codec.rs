//! Encodes the orders and reports about floating IPs in netd's protocol.

use types::floating_ip::{FloatingOrder, FloatingReport, FloatingState};

use crate::codec::{CodecError, Reader, Writer};

pub(crate) fn put_orders(w: &mut Writer, orders: Option<&[FloatingOrder]>) {
    w.flag(orders.is_some());
    w.list(orders.unwrap_or_default(), |w, order| {
        w.address(Some(order.address));
        w.u32(order.generation);
        w.u16(order.cluster_tag);
        w.flag(order.displaces);
        w.flag(order.is_routed);
    });
}

pub(crate) fn read_orders(r: &mut Reader<'_>) -> Result<Option<Vec<FloatingOrder>>, CodecError> {
    let is_given = r.flag()?;
    let orders = r.list(|r| {
        Ok(FloatingOrder {
            address: r.address()?.ok_or(CodecError::Value("an address"))?,
            generation: r.u32()?,
            cluster_tag: r.u16()?,
            displaces: r.flag()?,
            is_routed: r.flag()?,
        })
    })?;
    Ok(is_given.then_some(orders))
}

pub(crate) fn put_reports(w: &mut Writer, reports: &[FloatingReport]) {
    w.list(reports, |w, report| {
        w.address(Some(report.address));
        w.u32(report.generation);
        w.u32(report.state as u32);
        w.text(&report.detail);
    });
}

pub(crate) fn read_reports(r: &mut Reader<'_>) -> Result<Vec<FloatingReport>, CodecError> {
    r.list(|r| {
        Ok(FloatingReport {
            address: r.address()?.ok_or(CodecError::Value("an address"))?,
            generation: r.u32()?,
            state: FloatingState::from_number(r.u32()?).ok_or(CodecError::Value("a state"))?,
            detail: r.text()?,
        })
    })
}
