//! Compiles a custom seccomp profile, in the JSON format of Docker's `--security-opt seccomp=FILE`.
//!
//! If a profile denies a system call whose name is unknown, the whole profile is rejected, so that
//! the call cannot slip through.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    Abi, Architecture, Instruction, JUMP_AT_LEAST, JUMP_EQUAL, NO_NUMBER, RETURN_ALLOW,
    RETURN_ENOSYS, argument_low, assemble, jump, load, ranges, ret, search, skip, table,
};
use crate::capability;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Profile {
    default_action: String,
    default_errno_ret: Option<u32>,
    syscalls: Vec<Rule>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Rule {
    /// Used by old profiles.
    name: String,
    names: Vec<String>,
    action: String,
    errno_ret: Option<u32>,
    args: Option<Vec<Argument>>,
    includes: Condition,
    excludes: Condition,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct Argument {
    index: u32,
    value: u64,
    value_two: u64,
    op: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Condition {
    caps: Vec<String>,
    arches: Vec<String>,
    min_kernel: String,
}

/// The machine and the container that a profile is compiled for.
#[derive(Clone, Copy)]
pub(crate) struct CompileTarget {
    pub(crate) machine: Architecture,
    pub(crate) capabilities: u64,
    pub(crate) kernel: (u32, u32),
}

impl CompileTarget {
    fn has_capability(&self, capability: &str) -> bool {
        let item = capability::resolve(&[capability.to_owned()], &["ALL".to_owned()]);
        item.is_ok_and(|bits| bits != 0 && self.capabilities & bits == bits)
    }

    fn has_arch(&self, arches: &[String]) -> bool {
        let own = match self.machine {
            Architecture::X86_64 => "amd64",
            Architecture::Aarch64 => "arm64",
        };
        arches.iter().any(|arch| arch == own)
    }

    fn has_kernel(&self, release: &str) -> bool {
        let mut parts = release.split('.').map(|part| part.parse::<u32>().unwrap_or_default());
        self.kernel >= (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
    }

    fn matches(&self, rule: &Rule) -> bool {
        let with = &rule.includes;
        let without = &rule.excludes;
        with.caps.iter().all(|cap| self.has_capability(cap))
            && (with.arches.is_empty() || self.has_arch(&with.arches))
            && (with.min_kernel.is_empty() || self.has_kernel(&with.min_kernel))
            && !without.caps.iter().any(|cap| self.has_capability(cap))
            && !self.has_arch(&without.arches)
            && (without.min_kernel.is_empty() || !self.has_kernel(&without.min_kernel))
    }
}

fn parse(text: &[u8]) -> Result<Profile, String> {
    let text = base::decode_verbatim(text).map_err(|error| format!("it {error}"))?;
    serde_json::from_str(&text).map_err(|error| error.to_string())
}

/// Converts a profile to the format of the OCI specification, whose rules have no conditions.
pub(super) fn to_oci(text: &[u8], host: CompileTarget) -> Result<Value, String> {
    let profile = parse(text)?;
    let convert = |rule: &Rule| {
        let old = (!rule.name.is_empty()).then_some(&rule.name);
        let names: Vec<&String> = rule.names.iter().chain(old).collect();
        let args = rule.args.as_deref().unwrap_or_default();
        let mut converted = json!({ "names": names, "action": rule.action, "args": args });
        if let Some(errno) = rule.errno_ret {
            converted["errnoRet"] = errno.into();
        }
        converted
    };

    let rules = profile.syscalls.iter().filter(|rule| host.matches(rule));
    let mut converted = json!({
        "defaultAction": profile.default_action,
        "architectures": super::oci::architectures(host.machine),
        "syscalls": rules.map(convert).collect::<Value>(),
    });
    if let Some(errno) = profile.default_errno_ret {
        converted["defaultErrnoRet"] = errno.into();
    }
    Ok(converted)
}

/// Compiles a profile. The error is a message that says what is wrong with it.
pub(crate) fn compile(text: &[u8], host: CompileTarget) -> Result<Vec<Instruction>, String> {
    let profile = parse(text)?;
    let default = action(&profile.default_action, profile.default_errno_ret)?;
    let mut calls: BTreeMap<&str, Vec<(&Rule, u32)>> = BTreeMap::new();
    for rule in profile.syscalls.iter().filter(|rule| host.matches(rule)) {
        let does = action(&rule.action, rule.errno_ret)?;
        let old = (!rule.name.is_empty()).then_some(&rule.name);
        for name in rule.names.iter().chain(old) {
            // A call that is missing from our table gets the default action, which must not allow
            // more.
            if numbers(name).is_none() && default == RETURN_ALLOW && does != RETURN_ALLOW {
                return Err(format!("unknown system call `{name}`"));
            }
            calls.entry(name).or_default().push((rule, does));
        }
    }
    let section = |abi: Abi| section(abi, &calls, default);
    let sections: Result<Vec<_>, String> = Abi::ALL.into_iter().map(section).collect();
    let sections = sections?;
    Ok(assemble(host.machine, |abi| sections[abi as usize].clone()))
}

fn section(
    abi: Abi,
    calls: &BTreeMap<&str, Vec<(&Rule, u32)>>,
    default: u32,
) -> Result<Vec<Instruction>, String> {
    let mut decided: BTreeMap<u32, Vec<Instruction>> = BTreeMap::new();
    for (name, rules) in calls {
        let Some(number) = numbers(name).map(|all| all[abi as usize]) else { continue };
        if number == NO_NUMBER {
            continue;
        }
        let plain = rules.iter().rev().find(|(rule, _)| conditions(rule).is_empty());
        let mut code = vec![ret(plain.map_or(default, |(_, does)| *does))];
        for (rule, does) in rules.iter().rev().filter(|(rule, _)| !conditions(rule).is_empty()) {
            let mut block = vec![ret(*does)];
            for argument in conditions(rule).iter().rev() {
                block = match_argument(argument, block)?;
            }
            block.append(&mut code);
            code = block;
        }
        decided.insert(number, code);
    }
    // Unnamed calls get the default action. Unless that allows everything, calls newer than the
    // table return ENOSYS, so that the C library falls back.
    for row in table::SYSCALLS {
        let number = row.numbers[abi as usize];
        if number != NO_NUMBER {
            decided.entry(number).or_insert_with(|| vec![ret(default)]);
        }
    }
    let newer = if default == RETURN_ALLOW { default } else { RETURN_ENOSYS };
    let all = ranges(decided.into_iter().collect(), &vec![ret(default)], &vec![ret(newer)]);
    Ok(search(&all, &|code: &Vec<Instruction>| code.clone()))
}

fn conditions(rule: &Rule) -> &[Argument] {
    rule.args.as_deref().unwrap_or_default()
}

/// Runs `then` if the argument matches, and skips it otherwise.
fn match_argument(argument: &Argument, then: Vec<Instruction>) -> Result<Vec<Instruction>, String> {
    if argument.index > 5 {
        return Err(format!("args: index {} is above 5", argument.index));
    }
    let low = argument_low(argument.index);
    let halves = |value: u64| ((value >> 32) as u32, value as u32);
    let (high_value, low_value) = halves(argument.value);
    // The last jump goes to the next instruction if the comparison fails, and otherwise skips it.
    // `greater` is the result when the upper half is greater, if that decides it. `unequal` is the
    // result when the upper half differs, or, if `greater` is set, when it is less.
    let compare = |greater: Option<u8>, unequal: u8, code: u16, holds: (u8, u8)| {
        let mut test = vec![load(low + 4)];
        test.extend(greater.map(|greater| jump(JUMP_GREATER, high_value, 3 + greater, 0)));
        test.push(jump(JUMP_EQUAL, high_value, 0, 2 + unequal));
        test.extend([load(low), jump(code, low_value, holds.0, holds.1)]);
        test
    };
    let mut test = match argument.op.as_str() {
        "SCMP_CMP_EQ" => compare(None, 0, JUMP_EQUAL, (1, 0)),
        "SCMP_CMP_NE" => compare(None, 1, JUMP_EQUAL, (0, 1)),
        "SCMP_CMP_GE" => compare(Some(1), 0, JUMP_AT_LEAST, (1, 0)),
        "SCMP_CMP_GT" => compare(Some(1), 0, JUMP_GREATER, (1, 0)),
        "SCMP_CMP_LE" => compare(Some(0), 1, JUMP_GREATER, (0, 1)),
        "SCMP_CMP_LT" => compare(Some(0), 1, JUMP_AT_LEAST, (0, 1)),
        "SCMP_CMP_MASKED_EQ" => {
            let (high_wanted, low_wanted) = halves(argument.value_two);
            let and = |value| Instruction { code: 0x54, jump_true: 0, jump_false: 0, value };
            vec![
                load(low + 4),
                and(high_value),
                jump(JUMP_EQUAL, high_wanted, 0, 3),
                load(low),
                and(low_value),
                jump(JUMP_EQUAL, low_wanted, 1, 0),
            ]
        }
        other => return Err(format!("args: unknown comparison `{other}`")),
    };
    test.push(skip(then.len()));
    test.extend(then);
    Ok(test)
}

fn action(name: &str, errno: Option<u32>) -> Result<u32, String> {
    let errno = errno.unwrap_or(EPERM);
    Ok(match name {
        "SCMP_ACT_ALLOW" => RETURN_ALLOW,
        "SCMP_ACT_ERRNO" => 0x0005_0000 | errno & 0xfff,
        "SCMP_ACT_KILL" | "SCMP_ACT_KILL_THREAD" => 0,
        "SCMP_ACT_KILL_PROCESS" => 0x8000_0000,
        "SCMP_ACT_TRAP" => 0x0003_0000,
        "SCMP_ACT_TRACE" => 0x7ff0_0000 | errno & 0xffff,
        "SCMP_ACT_LOG" => 0x7ffc_0000,
        other => return Err(format!("unknown action `{other}`")),
    })
}

fn numbers(name: &str) -> Option<&'static [u32; 5]> {
    let known = table::SYSCALLS.iter().find(|row| row.name == name).map(|row| &row.numbers);
    let other =
        || UNLISTED_SYSCALLS.iter().find(|(other, _)| *other == name).map(|(_, numbers)| numbers);
    known.or_else(other)
}

const EPERM: u32 = 1;
const JUMP_GREATER: u16 = 0x25;
const X32: u32 = 0x4000_0000;

/// The system calls that Docker's default never allows, with their numbers in the order of [`Abi`].
const UNLISTED_SYSCALLS: &[(&str, [u32; 5])] = &[
    ("add_key", [248, 286, X32 + 248, 217, 309]),
    ("io_uring_enter", [426, 426, X32 + 426, 426, 426]),
    ("io_uring_register", [427, 427, X32 + 427, 427, 427]),
    ("io_uring_setup", [425, 425, X32 + 425, 425, 425]),
    ("kexec_file_load", [320, NO_NUMBER, X32 + 320, 294, 401]),
    ("kexec_load", [246, 283, X32 + 528, 104, 347]),
    ("keyctl", [250, 288, X32 + 250, 219, 311]),
    ("nfsservctl", [180, 169, NO_NUMBER, 42, 169]),
    ("pivot_root", [155, 217, X32 + 155, 41, 218]),
    ("request_key", [249, 287, X32 + 249, 218, 310]),
    ("swapoff", [168, 115, X32 + 168, 225, 115]),
    ("swapon", [167, 87, X32 + 167, 224, 87]),
    ("uselib", [134, 86, NO_NUMBER, NO_NUMBER, 86]),
    ("userfaultfd", [323, 374, X32 + 323, 282, 388]),
    ("vm86", [NO_NUMBER, 166, NO_NUMBER, NO_NUMBER, NO_NUMBER]),
    ("vm86old", [NO_NUMBER, 113, NO_NUMBER, NO_NUMBER, NO_NUMBER]),
];
