//! The causes that code acts on. A message is for people, and its cause is for programs.
//!
//! Each cause has a number for protobuf and a name for JSON, and neither may change. Zero or an
//! empty name means that the sender states no causes, in which case [`crate::legacy_text`] derives
//! one. A cause that only a later release knows is read as `Other`.

macro_rules! causes {
    ($(#[$doc:meta])* $kind:ident {
        $($(#[$note:meta])* $cause:ident = $number:literal, $name:literal;)+
    }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub enum $kind {
            /// None of the causes that get special treatment.
            #[default]
            Other = 1,
            $($(#[$note])* $cause = $number,)+
        }

        impl $kind {
            pub const ALL: &[Self] = &[Self::Other, $(Self::$cause),+];

            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    Self::Other => "other",
                    $(Self::$cause => $name,)+
                }
            }

            /// Returns `None` if no cause is stated.
            #[must_use]
            pub fn from_name(name: &str) -> Option<Self> {
                match name {
                    "" => None,
                    $($name => Some(Self::$cause),)+
                    _ => Some(Self::Other),
                }
            }

            /// Returns `None` if no cause is stated.
            #[must_use]
            pub const fn from_number(number: u32) -> Option<Self> {
                match number {
                    0 => None,
                    $($number => Some(Self::$cause),)+
                    _ => Some(Self::Other),
                }
            }
        }
    };
}

causes! {
    /// Why a task has its status.
    TaskCause {
        NodeRestarted = 2, "node-restarted";
        /// The container is gone, and its exit status is unknown.
        ContainerLost = 3, "container-lost";
        /// The node no longer has a record of the task.
        TaskLost = 4, "task-lost";
        DiskFull = 5, "disk-full";
        /// The task is running, but a published port has no listener.
        NotListening = 6, "not-listening";
        /// The status message has the check's result and output. Until the task is `Failed`, its
        /// node is still stopping it.
        HealthCheckFailed = 7, "health-check-failed";
        /// The registry wants credentials, or has rejected them.
        RegistryDenied = 8, "registry-denied";
        /// The node is waiting for the task's secrets. This asks the leader to call their drivers,
        /// and the status has an error while a driver fails.
        AwaitsSecrets = 9, "awaits-secrets";
        /// The task has no node yet, but a trial has shown that its secrets can be fetched.
        SecretsAvailable = 10, "secrets-available";
        /// The task's image is on its node, but its predecessor still has its host ports.
        AwaitsPorts = 11, "awaits-ports";
        /// Neither the node nor the registry has the image.
        ImageMissing = 12, "image-missing";
        /// The image can't be fetched for another reason, such as an unreachable registry.
        PullFailed = 13, "pull-failed";
        /// The command is missing, or can't be executed.
        InvalidCommand = 14, "invalid-command";
        /// The image doesn't know the user or group.
        InvalidUser = 15, "invalid-user";
        InvalidWorkdir = 16, "invalid-workdir";
        /// A mount can't be set up, usually because the node lacks a bind mount's source.
        InvalidMount = 17, "invalid-mount";
        /// Another container still writes to the task's data, but is being stopped.
        AwaitsWriter = 18, "awaits-writer";
        /// Another container holds the task's data, and stays until the user intervenes.
        DataHeld = 19, "data-held";
        /// The task would not find its slot's data. Its error names the ways forward.
        WithoutData = 20, "without-data";
    }
}

causes! {
    /// Why an update is in its state.
    UpdateCause {
        /// New tasks failed or didn't start in time.
        TasksFailed = 2, "tasks-failed";
    }
}

causes! {
    /// Why a held update was accepted, rejected or paused.
    HoldCause {
        /// The conditions were met without a judgement: for example, the command succeeded.
        Ready = 2, "ready";
        /// The new tasks were judged for the whole period.
        Passed = 3, "passed";
        Promoted = 4, "promoted";
        Superseded = 5, "superseded";
        Cancelled = 6, "cancelled";
        DependencyFailed = 7, "dependency-failed";
        CommandFailed = 8, "command-failed";
        CommandLost = 9, "command-lost";
        DeadlineExceeded = 10, "deadline-exceeded";
        TaskFailed = 11, "task-failed";
        ErrorRate = 12, "error-rate";
    }
}

causes! {
    /// Why a service that scales or sleeps has its replica count.
    ScaleCause {
        Deploy = 2, "deploy";
        HighLoad = 3, "high-load";
        LowLoad = 4, "low-load";
        Idle = 5, "idle";
        Request = 6, "request";
        /// A volume's `shoal.backup-before` command needs a running task.
        Backup = 7, "backup";
    }
}

causes! {
    /// Why a volume's data was retained.
    RetainCause {
        /// The primary's data no longer continues this copy, which may therefore be newer.
        RolledBack = 2, "rolled-back";
    }
}

causes! {
    /// Tells apart the faults with one [`crate::ErrorCode`] that callers handle differently.
    FaultCause {
        /// The hint is the leader's address.
        NotLeader = 2, "not-leader";
        /// The calling node has been removed from the cluster.
        NodeRemoved = 3, "node-removed";
        ConnectionLost = 4, "connection-lost";
        /// The node lacks the image, or its variant for the requested platform.
        ImageMissing = 5, "image-missing";
        /// The subject is a network that a service names, but the cluster doesn't have.
        ServiceNetworkMissing = 6, "service-network-missing";
        LocalNetworkExists = 7, "local-network-exists";
        CommandNotFound = 8, "command-not-found";
        CommandNotExecutable = 9, "command-not-executable";
        /// A file other than the command, such as a device, is missing.
        FileNotFound = 10, "file-not-found";
        FileNotAccessible = 11, "file-not-accessible";
        /// The host has several addresses, and the request chooses none.
        AmbiguousAddress = 12, "ambiguous-address";
        /// The leader and a new manager can't reach each other.
        ManagerUnreachable = 13, "manager-unreachable";
        DiskFull = 14, "disk-full";
        /// The registry has responded that it has no such tag.
        TagMissing = 15, "tag-missing";
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_cause_differs_from_an_unstated_one() {
        assert_eq!(TaskCause::from_number(0), None);
        assert_eq!(TaskCause::from_name(""), None);
        assert_eq!(TaskCause::from_number(999), Some(TaskCause::Other));
        assert_eq!(TaskCause::from_name("flooded"), Some(TaskCause::Other));
    }
}
