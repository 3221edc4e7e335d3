//! One pass of the repair: compares the namespaces that have changed, and those being audited.
//!
//! A namespace or container that can't be repaired never keeps the others from being repaired.

use std::collections::BTreeSet;
use std::io;

use base::chain;
use linux_net::sysctl;
use netplan::NamespaceId;

use crate::audit::{AuditTarget, HOST};
use crate::namespace::handle::read_notifications;
use crate::state::DataPathState;

impl DataPathState {
    /// Returns `true` if a namespace needs a repair. It makes the same few system calls, however
    /// many networks there are.
    pub(super) fn notice_changes(&mut self) -> bool {
        read_notifications(self.handles.values_mut());
        self.host.may_have_changed() || self.handles.values().any(|it| it.needs_repair())
    }

    pub(super) fn all_targets(&self) -> BTreeSet<AuditTarget> {
        let containers = self.planner.containers().keys().cloned().map(AuditTarget::Container);
        self.scopes().into_iter().map(AuditTarget::Namespace).chain(containers).collect()
    }

    /// Repairs these targets and whatever has changed, and returns the number of differences.
    pub(crate) fn repair(&mut self, mut targets: BTreeSet<AuditTarget>) -> io::Result<usize> {
        let is_host_audited = targets.contains(&HOST);
        self.notice_changes();
        if is_host_audited {
            targets.extend(self.doubtful_targets());
        }

        let mut results = Vec::new();
        let is_host_due = is_host_audited || self.host.needs_repair();
        // The other namespaces depend on the host's addresses and MTU.
        let mut host = is_host_due.then(|| self.repair_host_settings(is_host_audited));
        for scope in self.scopes() {
            let target = AuditTarget::Namespace(scope);
            let is_due = self.handle(scope).is_none_or(|handle| handle.needs_repair());
            let earlier = host.take_if(|_| scope == NamespaceId::Host);
            if !is_due && earlier.is_none() && !targets.contains(&target) {
                continue;
            }

            let result = self.repair_outside_changes(scope);
            let result = earlier.into_iter().chain([result]).sum();
            self.record_repair(target, &result);
            results.push(result);
        }
        results.push(self.repair_tunnels(is_host_audited).map(|()| 0));

        let disconnected = self.disconnected_containers();
        results.push(Ok(disconnected.len()));
        targets.extend(disconnected.into_iter().map(AuditTarget::Container));
        for target in targets {
            let AuditTarget::Container(id) = &target else { continue };
            let result = self.repair_container(id);
            self.record_repair(target, &result);
            results.push(result);
        }
        results.into_iter().sum()
    }

    fn repair_tunnels(&mut self, is_audit: bool) -> io::Result<()> {
        let result = self.poll_tunnel(is_audit);
        match (&result, self.tunnel_failure()) {
            (Err(error), _) => self.repairs.tunnels.fail(chain(error)),
            (Ok(()), Some(failure)) => self.repairs.tunnels.fail(failure),
            (Ok(()), None) => self.repairs.tunnels.succeed(),
        }
        result
    }

    /// Returns what failed earlier, and the namespaces with changes that cause no notification.
    fn doubtful_targets(&mut self) -> Vec<AuditTarget> {
        if !self.repairs.targets.is_empty() {
            let existing = self.all_targets();
            self.repairs.targets.retain(|target, _| existing.contains(target));
        }

        let mut scopes = self.scopes();
        scopes.retain(|scope| {
            !self.sandbox_exists(*scope)
                || self.handle(*scope).is_none_or(|it| it.may_have_changed())
        });
        scopes.extend(self.failed_networks.keys().map(|network| self.scope_of(*network)));
        let failed = self.repairs.targets.keys().cloned();
        scopes.into_iter().map(AuditTarget::Namespace).chain(failed).collect()
    }

    /// Repairs the parts of the host that lie outside Shoal's own link and tables.
    fn repair_host_settings(&mut self, is_audit: bool) -> io::Result<usize> {
        if self.claim_forwarding()? {
            self.host.invalidate();
        }
        if is_audit {
            self.pool.check_sysctls()?;
        }

        let count = usize::from(self.refresh_host_info()?) + self.open_firewalls()?;
        Ok(count + self.repair_local_networks())
    }

    /// Repairs one namespace, and returns how much others had changed in it.
    fn repair_outside_changes(&mut self, scope: NamespaceId) -> io::Result<usize> {
        if scope != NamespaceId::Tunnel {
            let differing = self.repair_scope(scope)?;
            if let Some(handle) = self.handles.get(&scope) {
                self.sandboxes.enter(&Self::sandbox_name(scope), || {
                    sysctl::restore_router(handle.links().keys());
                    Ok(())
                })?;
            }
            return Ok(differing);
        }

        let before = self.handle(scope).map(|handle| handle.links().clone());
        let differing = self.repair_scope(scope)?;
        // A tunnel device was created or removed, so its routes must follow.
        let follows = self.handle(scope).map(|handle| handle.links()) != before.as_ref();
        Ok(if follows { 0 } else { differing })
    }
}
