//! The rules that `apply` has gained with each released format level.
//!
//! A log may begin with entries of any level, and each must have the result that it had when it was
//! written. That includes the entries that validation has rejected. Nothing is decided below
//! [`crate::limits::OLDEST_PEER_LEVEL`], so only validation and the `state` crate may use this
//! module, which `cargo xtask tidy` checks.

macro_rules! gates {
    ($($level:literal => { $($(#[$doc:meta])* $name:ident,)+ })+) => {
        /// A rule that only applies from some format level on. Its level never changes.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Gate {
            $($($(#[$doc])* $name,)+)+
        }

        impl Gate {
            /// The first format level that has the rule.
            #[must_use]
            pub const fn level(self) -> u32 {
                match self {
                    $($(Self::$name)|+ => $level,)+
                }
            }
        }
    };
}

gates! {
    2 => {
        /// Jobs, update settings, log drivers and the other fields of Docker's service specs.
        FullSpecs,
        /// The `shoal.*` labels of services.
        ServiceLabels,
        SecretsAndConfigs,
        /// The store records when a task started, and when a node's availability changed.
        ChangeTimes,
    }
    3 => {
        ExternalEndpoints,
        /// Specs keep every value that Docker accepts.
        ExactSpecs,
        /// The options of log drivers for buffering, filtering and TLS.
        LogOptions,
        /// The content of a secret or config has a version.
        ContentVersions,
        /// A task that is stopping on a lost node doesn't keep its networks from being removed.
        LostTaskNetworks,
    }
    4 => {
        /// The store records whether a manager or a worker named an image.
        ImageTrust,
        /// Services have version histories.
        History,
        /// A node reports when a silent port starts to listen.
        Monitoring,
        /// Specs may name plugins.
        Plugins,
        /// Labels define routes of the proxy.
        Web,
        /// Aliases and host entries need not be valid DNS names.
        FreeNames,
        /// A service on the host's network may list its ports.
        HostNetworkPorts,
        /// The `cache-*` options of log drivers.
        LogCache,
    }
    5 => {
        /// The store records which sources of a stack's bind mounts existed.
        BindSources,
        /// Every change to a service replaces its finished update status.
        UpdateStatus,
        /// User namespaces and other OCI runtimes.
        Sandbox,
        SecretDrivers,
        Csi,
        /// Held updates, autoscaling and sleep.
        Delivery,
        /// One-off commands.
        OneOff,
    }
    6 => {
        /// A replaced revision keeps its mesh ports.
        RevisionPorts,
        /// The cluster remembers the removed stacks that have left volumes behind.
        RemovedStacks,
    }
    7 => {
        /// A pre-deploy command is prepared before it may run.
        PreparedUpdates,
        /// A service keeps the revision of its baseline.
        VersionOutcomes,
    }
    8 => {
        /// The leader decides every step of a rollout, also for jobs and removals.
        DecidedRollouts,
        /// An unhealthy task isn't ready, although it is reported as running until it has exited.
        UnhealthyTasks,
        /// The cluster remembers deleted tasks and services whose containers may still be running.
        Removals,
        /// The store records which data each slot has.
        SlotData,
        /// A service's history counts the crashes of each version.
        CrashCounts,
        /// What a live task or an unfinished update needs can't be removed.
        NeededObjects,
        /// A removed service keeps its versions while its stack's history has it.
        RemovedVersions,
        /// A job's run records when the one before it completed.
        PreviousRun,
        /// Workers can't name images, unless the cluster's setting is `on`.
        WorkerImagesOff,
        /// The store records the ports and sites that an upgrade or an import leaves open.
        Exemptions,
    }
}

impl Gate {
    /// `true` if entries at this format level follow the rule.
    #[must_use]
    pub const fn is_in(self, level: u32) -> bool {
        level >= self.level()
    }
}

#[cfg(test)]
mod tests {
    use super::Gate::*;

    #[test]
    fn released_levels_keep_their_rules() {
        let released = [
            &[FullSpecs, ServiceLabels, SecretsAndConfigs, ChangeTimes][..],
            &[ExternalEndpoints, ExactSpecs, LogOptions, ContentVersions, LostTaskNetworks],
            &[ImageTrust, History, Monitoring, Plugins, Web, FreeNames, HostNetworkPorts, LogCache],
            &[BindSources, UpdateStatus, Sandbox, SecretDrivers, Csi, Delivery, OneOff],
            &[RevisionPorts, RemovedStacks],
            &[PreparedUpdates, VersionOutcomes],
        ];
        for (level, gates) in (2..).zip(released) {
            gates.iter().for_each(|gate| assert_eq!(gate.level(), level, "{gate:?}"));
        }
    }
}
