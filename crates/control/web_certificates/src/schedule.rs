//! Tracks which certificates are due to be issued or removed.
//!
//! A name is only looked at when something about it has changed, or when its time has come.

use std::collections::BTreeSet;

use base::Timestamp;
use state::{Snapshot, Timers};
use types::WebCertificate;
use web::WebPlan;
use web::certificates::WantedCertificate;

#[derive(Default)]
pub(crate) struct Schedule {
    /// The names that have to be looked at again.
    unchecked: BTreeSet<String>,
    timers: Timers<String>,
    /// The names that are due for an order, which may have to wait for others to finish.
    orders: BTreeSet<String>,
}

/// The work that can start at once.
#[derive(Default)]
pub(crate) struct DueWork<'a> {
    /// The names whose next certificate needs no order.
    pub local: Vec<String>,
    pub unused: Vec<&'a WebCertificate>,
}

impl Schedule {
    pub(crate) fn check_again(&mut self, names: impl IntoIterator<Item = String>) {
        self.unchecked.extend(names);
    }

    /// Names that are `is_busy` are left out, and must be checked again when their work has ended.
    pub(crate) fn take_due<'a>(
        &mut self,
        view: &'a Snapshot,
        plan: &WebPlan,
        now: Timestamp,
        is_busy: impl Fn(&str) -> bool,
    ) -> DueWork<'a> {
        self.unchecked.extend(std::iter::from_fn(|| self.timers.take_due(now)));
        let policy = plan.key_policy(view);
        let settings = view.web_settings();

        let mut work = DueWork::default();
        for name in std::mem::take(&mut self.unchecked) {
            self.orders.remove(&name);
            self.timers.set(name.clone(), None);
            let record = view.web_certificate(&name);
            let Some(wanted) = plan.certificates.get(&name) else {
                if let Some(record) = record.filter(|_| !plan.is_incomplete) {
                    // The timer also repeats a removal that fails.
                    let due = policy.removal_time(record);
                    self.timers.set(name, Some(due));
                    work.unused.extend((due <= now).then_some(record));
                }
                continue;
            };

            // The first attempt for any name only issues its temporary certificate.
            let is_order = *wanted == WantedCertificate::Acme && record.is_some();
            let due = policy.due(record, &wanted.request(&settings));
            match is_order {
                true if view.is_rehearsal() => {}
                _ if due > now => self.timers.set(name, Some(due)),
                _ if is_busy(&name) => {}
                true => _ = self.orders.insert(name),
                false => work.local.push(name),
            }
        }
        work
    }

    pub(crate) fn take_order(&mut self) -> Option<String> {
        self.orders.pop_first()
    }

    pub(crate) fn next_time(&self) -> Option<Timestamp> {
        self.timers.earliest()
    }
}
