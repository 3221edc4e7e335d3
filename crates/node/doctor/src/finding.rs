//! The results of the checks, and their text and JSON forms.

use std::fmt::{self, Display, Formatter};

use serde::{Deserialize, Serialize};

/// The subject of a finding. Scripts and the setting `accepted_findings` rely on these names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Check {
    Configuration,
    Daemon,
    Hooks,
    KernelVersion,
    KernelFeatures,
    Encryption,
    Ipv6,
    Cgroups,
    CgroupCpu,
    CgroupCpuset,
    CgroupIo,
    CgroupMemory,
    CgroupPids,
    Storage,
    DiskSpace,
    RaftStore,
    Firewall,
    Forwarding,
    Ports,
    Clock,
    Apparmor,
    Selinux,
    UserNamespace,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    Ok,
    Accepted,
    Unchecked,
    Advice,
    /// Shoal runs, but one of its features doesn't work properly.
    Warning,
    /// Shoal doesn't work.
    Error,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Finding {
    pub check: Check,
    pub severity: Severity,
    pub message: String,
    /// Empty only if the check passed.
    pub fix: String,
}

impl Check {
    pub fn ok(self, message: impl Display) -> Finding {
        self.finding(Severity::Ok, message, "")
    }

    pub fn unchecked(self, message: impl Display, fix: impl Display) -> Finding {
        self.finding(Severity::Unchecked, message, fix)
    }

    pub fn needs_root(self, action: &str) -> Finding {
        self.unchecked(format!("only root can {action}"), "run `sudo shoal doctor`")
    }

    pub fn advice(self, message: impl Display, fix: impl Display) -> Finding {
        self.finding(Severity::Advice, message, fix)
    }

    pub fn warning(self, message: impl Display, fix: impl Display) -> Finding {
        self.finding(Severity::Warning, message, fix)
    }

    pub fn error(self, message: impl Display, fix: impl Display) -> Finding {
        self.finding(Severity::Error, message, fix)
    }

    pub(crate) fn finding(
        self,
        severity: Severity,
        message: impl Display,
        fix: impl Display,
    ) -> Finding {
        // A message may quote a process name, which any user can choose.
        let message = message.to_string().trim().replace(char::is_control, " ");
        Finding { check: self, severity, message, fix: fix.to_string() }
    }
}

impl Display for Check {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.pad(serde_json::json!(self).as_str().unwrap_or_default())
    }
}

impl Display for Severity {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.pad(serde_json::json!(self).as_str().unwrap_or_default())
    }
}

/// Lists the findings with their fixes, and ends with a verdict.
#[must_use]
pub fn describe(findings: &[Finding]) -> String {
    let mut lines = Vec::new();
    for Finding { check, severity, message, fix } in findings {
        lines.push(format!("{severity:<10} {check:<16} {message}"));
        if *severity > Severity::Accepted {
            lines.push(format!("{:28}fix: {fix}", ""));
        }
    }

    let has = |severity: Severity| findings.iter().any(|it| it.severity == severity);
    let verdict = if has(Severity::Error) {
        "Shoal can't work on this host until you fix the errors."
    } else if has(Severity::Unchecked) {
        "Found no errors, but some checks couldn't run."
    } else if has(Severity::Warning) {
        "This host can run Shoal, but see the warnings."
    } else {
        "This host can run Shoal."
    };
    format!("{}\n\n{verdict}", lines.join("\n"))
}
