//! Tracks whether a manager is reachable, for the parts of the network that otherwise decide on
//! their own.
//!
//! Contact is lost after the same silence that makes a manager suspect a node, even if the session
//! is still open.

use base::Millis;
use interfaces::network::PathLinks;
use types::limits::SUSPICION_PERIOD;

/// Publishes whether a manager is reachable.
pub(super) struct ManagerContact {
    pub(super) links: PathLinks,
    heard: Millis,
}

impl ManagerContact {
    /// A node that has just started gets the same grace period.
    pub(super) fn new(links: PathLinks, now: Millis) -> Self {
        links.contact.send_replace(true);
        Self { links, heard: now }
    }

    pub(super) fn heard(&mut self, now: Millis) {
        self.heard = now;
        self.links.contact.send_if_modified(|known| !std::mem::replace(known, true));
    }

    /// Returns when to call [`ManagerContact::expire`].
    pub(super) fn deadline(&self) -> Millis {
        match *self.links.contact.borrow() {
            true => Millis(self.heard.0 + SUSPICION_PERIOD.0),
            false => Millis::MAX,
        }
    }

    pub(super) fn expire(&mut self, now: Millis) {
        if self.deadline() <= now {
            self.links.contact.send_replace(false);
        }
    }
}

impl Drop for ManagerContact {
    /// Resets the flag, because a node outside a cluster has no manager to lose.
    fn drop(&mut self) {
        self.links.contact.send_replace(true);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::watch;

    use super::*;

    #[test]
    fn contact_is_lost_after_a_silence_and_returns_with_the_next_message() {
        let (_bad, bad) = watch::channel(Vec::new());
        let contact = watch::Sender::new(false);
        let reported = contact.subscribe();
        let links = PathLinks {
            bad,
            failed_requests: watch::channel(Vec::new()).1,
            used_services: watch::channel(Vec::new()).1,
            load: Default::default(),
            contact,
            floating: Default::default(),
        };
        let mut known = ManagerContact::new(links, Millis(1_000));
        assert!(*reported.borrow());
        known.expire(Millis(3_999));
        assert!(*reported.borrow());
        known.expire(known.deadline());
        assert!(!*reported.borrow());
        assert_eq!(known.deadline(), Millis::MAX);
        known.heard(Millis(9_000));
        assert!(*reported.borrow());
        known.expire(Millis(12_000));
        assert!(!*reported.borrow());
        drop(known);
        assert!(*reported.borrow());
    }
}
