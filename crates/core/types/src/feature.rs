//! The features that need a format level, in one table.
//!
//! A cluster's level is the lowest that its managers support, and each node also reports its own.
//! Code asks whether a level supports a [`Feature`], and never compares it with a number. Once a
//! level is released, its features keep that level, because every manager must apply old entries
//! in the same way.

use crate::{ErrorCode, Fault};

macro_rules! features {
    ($($level:literal => { $($(#[$doc:meta])* $name:ident,)+ })+) => {
        /// Something that earlier releases can't store, or would treat differently.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature {
            $($($(#[$doc])* $name,)+)+
        }

        impl Feature {
            pub const ALL: &[Self] = &[$($(Self::$name,)+)+];

            /// The first format level that has the feature.
            #[must_use]
            pub const fn level(self) -> u32 {
                match self {
                    $($(Self::$name)|+ => $level,)+
                }
            }
        }
    };
}

features! {
    2 => {
        /// Jobs, update settings, log drivers and the other fields of Docker's service specs.
        FullSpecs,
        /// The `shoal.*` labels of services.
        ServiceLabels,
        SecretsAndConfigs,
        /// Services keep their registry credentials.
        RegistryCredentials,
        /// The store rolls services back, and ties an update's status to a version of the spec.
        Rollbacks,
        /// Autolock, CA rotation and the remaining Raft settings.
        ClusterSettings,
        /// Nodes report their devices, generic resources, platform variant and trusted CAs.
        NodeResources,
        /// The store records when a task started, and when a node's availability changed.
        ChangeTimes,
    }
    3 => {
        /// Nodes send data to each other, such as images and volumes.
        Peers,
        /// The log records who made each change.
        Callers,
        ExternalEndpoints,
        /// Specs keep every value that Docker accepts, and remember which fields were omitted.
        ExactSpecs,
        /// The options of log drivers for buffering, filtering and TLS.
        LogOptions,
        /// A node's description includes its own format level.
        NodeLevels,
        /// The content of a secret or config has a version.
        ContentVersions,
        /// A task that is stopping on a lost node doesn't keep its networks from being removed.
        LostTaskNetworks,
    }
    4 => {
        /// The store records whether a manager or a worker named an image.
        ImageTrust,
        /// The record of a shared image lists its variants for all platforms.
        ImageIndex,
        /// The store records a volume's loss guard and the state of its backups.
        VolumeSafety,
        /// Version histories, and job runs that a user starts.
        History,
        /// Alerts, the volume names of nodes, and the conditions from `DiskLow` to `ShuttingDown`.
        Monitoring,
        /// Specs may name plugins, and nodes report theirs.
        Plugins,
        /// The proxy, API tokens and followed tags.
        Web,
        Sites,
        /// Managers repeat a write that was redirected.
        RedirectedWrites,
        /// Aliases and host entries need not be valid DNS names.
        FreeNames,
        /// A service on the host's network may list its ports.
        HostNetworkPorts,
        /// The `cache-*` options of log drivers.
        LogCache,
    }
    5 => {
        /// The store records a cluster's lineage, and what its backup covers.
        Recovery,
        /// The store records the writes that a volume has lost.
        WriteLoss,
        /// Task and update statuses have causes.
        Causes,
        /// The store records which sources of a stack's bind mounts existed.
        BindSources,
        /// Every change to a service replaces its finished update status.
        UpdateStatus,
        /// The cluster has a default log driver.
        TaskDefaults,
        /// User-supplied and external CAs.
        CustomCa,
        /// User namespaces and other OCI runtimes.
        Sandbox,
        SecretDrivers,
        Csi,
        /// The node condition `HostFindings`.
        HostFindings,
        /// The node condition `LoopFailing`.
        FailingLoops,
        /// Access restrictions in the proxy, and private keys that stay on the managers.
        WebSafety,
        /// Held updates, autoscaling, sleep and secrets in variables.
        Delivery,
        FloatingIps,
        /// One-off commands. Older nodes would start their container without a client.
        OneOff,
        /// Stack records, stack patterns and quotas.
        Stacks,
    }
    6 => {
        /// The node conditions from `StoreDamaged` to `UnlockKeyStale`.
        StoreHealth,
        /// The node condition `Awaited`, and prepared replacements for isolated tasks.
        ReturningNodes,
        /// The node condition `NetworkFailed`.
        FailedNetworks,
        /// The store records whether a task has closed its connections.
        ClosedConnections,
        /// A replaced revision keeps its mesh ports.
        RevisionPorts,
        /// The leader decides the steps of rollouts, and services have a baseline.
        Rollout,
        /// The cluster remembers the removed stacks that have left volumes behind.
        RemovedStacks,
        /// Several volume records can have the same name.
        Namesakes,
        /// A volume can fail over to a standby that is being replaced.
        FormerStandby,
        /// Labels accept days, `off` and both pairs of words for a switch.
        LabelSpellings,
    }
    7 => {
        /// A stop-first update keeps the old task until the new one is prepared. An older leader
        /// could start the new task beside it.
        PreparedUpdates,
        /// A service records which of its versions failed, or were replaced before they had served.
        VersionOutcomes,
        /// A spec records whether the user gave its update order.
        GivenOrder,
        /// A job is listed among the services of the volumes that it mounts.
        JobVolumes,
        /// A volume's record names the node that is being filled to replace its standby.
        StandbySuccessor,
        /// A loss says whether its copy was verified, and a deploy from Git keeps its warnings.
        DataWarnings,
        /// A stack's record has its earlier deploys, and the variables and env files of each.
        StackHistory,
        /// The causes of a task that can't start, from [`crate::TaskCause::ImageMissing`] on.
        StartCauses,
    }
}

impl Feature {
    /// `true` if a cluster or a node at this format level has the feature.
    #[must_use]
    pub const fn is_in(self, level: u32) -> bool {
        level >= self.level()
    }

    /// Rejects `usage`, such as a flag, in a cluster whose format level lacks the feature.
    pub fn require(self, level: u32, usage: &str) -> Result<(), Fault> {
        if self.is_in(level) {
            return Ok(());
        }
        let message = format!("upgrade all managers before you use {usage}");
        Err(Fault::new(ErrorCode::FailedPrecondition, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::FORMAT_LEVEL;

    #[test]
    fn every_feature_is_refused_below_its_level() {
        for feature in Feature::ALL {
            for level in 0..=FORMAT_LEVEL {
                let is_refused = feature.require(level, "it").is_err();
                assert_eq!(is_refused, level < feature.level(), "{feature:?} at {level}");
            }
            assert!(!feature.is_in(1) && feature.is_in(FORMAT_LEVEL), "{feature:?}");
        }
    }

    #[test]
    fn released_levels_keep_their_features() {
        let released = [
            "FullSpecs ServiceLabels SecretsAndConfigs RegistryCredentials Rollbacks \
             ClusterSettings NodeResources ChangeTimes",
            "Peers Callers ExternalEndpoints ExactSpecs LogOptions NodeLevels ContentVersions \
             LostTaskNetworks",
            "ImageTrust ImageIndex VolumeSafety History Monitoring Plugins Web Sites \
             RedirectedWrites FreeNames HostNetworkPorts LogCache",
            "Recovery WriteLoss Causes BindSources UpdateStatus TaskDefaults CustomCa Sandbox \
             SecretDrivers Csi HostFindings FailingLoops WebSafety Delivery FloatingIps OneOff \
             Stacks",
            "StoreHealth ReturningNodes FailedNetworks ClosedConnections RevisionPorts Rollout \
             RemovedStacks Namesakes FormerStandby LabelSpellings",
        ];
        for (level, names) in (2..).zip(released) {
            let found = Feature::ALL.iter().filter(|it| it.level() == level);
            assert_eq!(found.map(|it| format!("{it:?}")).collect::<Vec<_>>().join(" "), names);
        }
    }
}
