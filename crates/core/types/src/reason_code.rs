//! The kinds of [`crate::ServiceReason`]. Deciders, verdicts and diagnoses match on them.
//!
//! The store and the API hold a kind's name, which therefore never changes.

use std::fmt;

macro_rules! codes {
    ($($(#[$doc:meta])* $code:ident = $name:literal;)+) => {
        /// Why a service has not converged, or can't be reached.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum ReasonCode {
            $($(#[$doc])* $code,)+
            /// Another release wrote it. All managers must store the same state, so the name stays.
            Unknown(Box<str>),
        }

        impl ReasonCode {
            #[must_use]
            pub fn name(&self) -> &str {
                self.known_name().unwrap_or_else(|name| name)
            }

            /// The name for a decider's note, which takes only constants.
            #[must_use]
            pub fn static_name(&self) -> &'static str {
                self.known_name().unwrap_or("unknown")
            }

            fn known_name(&self) -> Result<&'static str, &str> {
                match self {
                    $(Self::$code => Ok($name),)+
                    Self::Unknown(name) => Err(name),
                }
            }
        }

        impl From<&str> for ReasonCode {
            fn from(name: &str) -> Self {
                match name {
                    $($name => Self::$code,)+
                    _ => Self::Unknown(name.into()),
                }
            }
        }
    };
}

codes! {
    TaskFailing = "task-failing";
    UpdatePaused = "update-paused";
    /// A dependency, a job or a pre-deploy command has to get further first.
    WaitsForService = "waits-for-service";
    /// The wait ends when a task has exited, or when its isolation timeout has expired.
    WaitsForExit = "waits-for-exit";
    /// A task that is leaving may still write to the service's data.
    WaitsForWriter = "waits-for-writer";
    /// Another service keeps the data, and isn't declared to share it. Only the user can end this.
    DataHeld = "data-held";
    /// A task that must exit first has outlived its grace period. Only the user can end this.
    ExitOverdue = "exit-overdue";

    NoSuitableNode = "no-suitable-node";

    PortTaken = "port-taken";
    NoPort = "no-port";
    NoIngress = "no-ingress";
    NoNetwork = "no-network";
    NoSubnet = "no-subnet";
    NetworkFull = "network-full";
    AddressTaken = "address-taken";

    /// An internal error keeps changes to the service from taking effect.
    SetAside = "set-aside";
    StillSentTo = "still-sent-to";
    NotListening = "not-listening";
    BadPath = "bad-path";
    RequestsFailing = "requests-failing";
    TagRolledBack = "tag-rolled-back";
    TagCheckFailed = "tag-check-failed";
    RouteNotServed = "route-not-served";
    LabelIgnored = "label-ignored";
    CertificateFailed = "certificate-failed";
}

impl ReasonCode {
    /// `true` if a change to another service, or to one of its tasks, may end the wait.
    #[must_use]
    pub fn awaits_other_task(&self) -> bool {
        matches!(
            self,
            Self::WaitsForExit | Self::WaitsForWriter | Self::DataHeld | Self::ExitOverdue
        )
    }
}

impl fmt::Display for ReasonCode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_of_another_release_keeps_its_name() {
        assert_eq!(ReasonCode::from("network-full"), ReasonCode::NetworkFull);
        assert_eq!(ReasonCode::from("flooded").name(), "flooded");
    }
}
