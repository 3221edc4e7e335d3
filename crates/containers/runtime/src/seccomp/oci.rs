//! Describes the default seccomp filter in the format of the OCI specification, for other runtimes.

use serde_json::{Value, json};

use super::{
    AF_ALG, AF_VSOCK, Architecture, CLONE_NAMESPACES, PERSONALITIES, Verdict, table, verdict,
};

const ALLOW: &str = "SCMP_ACT_ALLOW";
const FAIL: &str = "SCMP_ACT_ERRNO";

/// Returns the profile with the same effect as [`super::compile`].
pub(super) fn default_profile(machine: Architecture, capabilities: u64) -> Value {
    let mut allowed = Vec::new();
    let mut rules = Vec::new();
    for row in table::SYSCALLS {
        let allow_if = |op: &str, value: u32| {
            let argument = json!({ "index": 0, "op": op, "value": value });
            json!({ "names": [row.name], "action": ALLOW, "args": [argument] })
        };
        match verdict(row, machine, capabilities) {
            Verdict::Allow => allowed.push(row.name),
            Verdict::NotPermitted => {}
            Verdict::NotImplemented => {
                rules
                    .push(json!({ "names": [row.name], "action": FAIL, "errnoRet": libc::ENOSYS }));
            }
            Verdict::Clone => rules.push(allow_if("SCMP_CMP_MASKED_EQ", CLONE_NAMESPACES)),
            Verdict::Personality => {
                rules.extend(PERSONALITIES.map(|it| allow_if("SCMP_CMP_EQ", it)))
            }
            // The kernel ignores the upper half of the family, so an open range would let the
            // denied ones through.
            Verdict::Socket => {
                let others = (AF_ALG..FAMILIES_END).filter(|it| ![AF_ALG, AF_VSOCK].contains(it));
                rules.push(allow_if("SCMP_CMP_LT", AF_ALG));
                rules.extend(others.map(|family| allow_if("SCMP_CMP_EQ", family)));
            }
        }
    }

    rules.push(json!({ "names": allowed, "action": ALLOW }));
    json!({
        "defaultAction": FAIL,
        "defaultErrnoRet": libc::EPERM,
        "architectures": architectures(machine),
        "syscalls": rules,
    })
}

/// Returns the ABIs that a machine can run.
pub(super) fn architectures(machine: Architecture) -> &'static [&'static str] {
    match machine {
        Architecture::X86_64 => &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"],
        Architecture::Aarch64 => &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"],
    }
}

/// Above every address family that Linux has.
const FAMILIES_END: u32 = 64;
