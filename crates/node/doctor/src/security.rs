//! Checks AppArmor and SELinux, and whether the host is itself an unprivileged container.

use runtime::AppArmorStatus;
use runtime::host::{SelinuxState, is_in_user_namespace, selinux_state};

use crate::{Check, Finding, is_root};

pub(crate) fn modules() -> Vec<Finding> {
    let status = AppArmorStatus::dry_run();
    let profile = match is_root() || status == AppArmorStatus::Disabled {
        true => apparmor(&status),
        false => Check::Apparmor.needs_root("list the AppArmor profiles"),
    };
    let selinux = Check::Selinux.ok(match selinux_state() {
        SelinuxState::Disabled => "SELinux is disabled",
        SelinuxState::Permissive => "SELinux is permissive",
        SelinuxState::Enforcing => "SELinux is enforcing, and containers get the daemon's label",
    });

    let mut found = vec![profile, selinux];
    if is_in_user_namespace() {
        found.push(Check::UserNamespace.advice(
            "this host is an unprivileged container, which restricts devices and user IDs",
            "if your containers need them, use a virtual machine",
        ));
    }
    found
}

pub(crate) fn apparmor(status: &AppArmorStatus) -> Finding {
    let check = Check::Apparmor;
    let message = status.warning().unwrap_or_default();
    match status {
        AppArmorStatus::Disabled => check.ok("AppArmor is disabled"),
        AppArmorStatus::Loaded => check.ok("AppArmor accepts the default profile"),
        AppArmorStatus::Outdated(_) | AppArmorStatus::Unavailable(_) => {
            check.advice(message, "install the apparmor package, and let this host load profiles")
        }
        AppArmorStatus::Failed(_) => check.error(message, "reinstall the apparmor package"),
    }
}
