//! Compares the compiled filter with Docker's profile, for every system call.

use super::*;

/// Data of a system call that the kernel shows to a seccomp filter.
#[derive(Clone, Copy)]
struct Call {
    number: u32,
    arch: u32,
    argument0: u64,
}

/// Runs a filter as the kernel would.
fn evaluate(program: &[Instruction], call: Call) -> u32 {
    let word = |offset| match offset {
        0 => call.number,
        4 => call.arch,
        16 => call.argument0 as u32,
        20 => (call.argument0 >> 32) as u32,
        other => panic!("load of {other}"),
    };
    let mut at = 0usize;
    let mut accumulator = 0u32;
    loop {
        let instruction = program[at];
        at += 1;
        let matched = match instruction.code {
            0x20 => {
                accumulator = word(instruction.value);
                continue;
            }
            0x05 => {
                at += instruction.value as usize;
                continue;
            }
            0x06 => return instruction.value,
            0x54 => {
                accumulator &= instruction.value;
                continue;
            }
            0x25 => accumulator > instruction.value,
            JUMP_EQUAL => accumulator == instruction.value,
            JUMP_AT_LEAST => accumulator >= instruction.value,
            JUMP_ANY_BIT => accumulator & instruction.value != 0,
            code => panic!("instruction {code:#x}"),
        };
        at += usize::from(if matched { instruction.jump_true } else { instruction.jump_false });
    }
}

/// One rule of Docker's profile.
#[derive(Debug, Default, serde::Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct DockerRule {
    names: Vec<String>,
    action: String,
    errno_ret: Option<u32>,
    args: Vec<Argument>,
    includes: Condition,
    excludes: Condition,
    #[serde(rename = "comment")]
    _comment: String,
}

#[derive(Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Argument {
    index: u32,
    value: u64,
    op: String,
}

#[derive(Debug, Default, serde::Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct Condition {
    arches: Vec<String>,
    caps: Vec<String>,
    /// All are older than the oldest kernel that Shoal runs on.
    #[serde(rename = "minKernel")]
    _min_kernel: String,
}

/// `seccomp/default.json` of moby/profiles, release seccomp/v0.2.3.
fn docker_profile() -> Vec<DockerRule> {
    #[derive(serde::Deserialize)]
    struct Profile {
        syscalls: Vec<DockerRule>,
    }
    let text = include_str!("../../tests/data/seccomp-default.json");
    serde_json::from_str::<Profile>(text).unwrap().syscalls
}

/// The architectures whose calls the table knows.
fn is_supported_arch(rule: &DockerRule) -> bool {
    let ours = ["amd64", "arm64"];
    let arches = &rule.includes.arches;
    arches.is_empty() || arches.iter().any(|arch| ours.contains(&arch.as_str()))
}

impl DockerRule {
    fn applies(&self, host: &str, capabilities: u64, argument: u64) -> bool {
        let has = |cap: &String| capabilities & cap_bit(cap) != 0;
        let on = |condition: &Condition| condition.arches.iter().any(|arch| arch == host);
        let matches = |argument0: &Argument| {
            assert_eq!(argument0.index, 0);
            match argument0.op.as_str() {
                "SCMP_CMP_LT" => argument < argument0.value,
                "SCMP_CMP_EQ" => argument == argument0.value,
                "SCMP_CMP_GT" => argument > argument0.value,
                "SCMP_CMP_MASKED_EQ" => argument & argument0.value == 0,
                other => panic!("{other}"),
            }
        };
        (self.includes.arches.is_empty() || on(&self.includes))
            && self.includes.caps.iter().all(has)
            && !on(&self.excludes)
            && !self.excludes.caps.iter().any(has)
            && self.args.iter().all(matches)
    }
}

fn cap_bit(name: &str) -> u64 {
    capability::bit(name.strip_prefix("CAP_").unwrap())
}

/// Returns the seccomp action that libseccomp derives from the profile for one system call.
fn docker_action(
    rules: &[DockerRule],
    name: &str,
    (machine, abi): (Architecture, Abi),
    capabilities: u64,
    argument: u64,
) -> u32 {
    let host = if machine == Architecture::X86_64 { "amd64" } else { "arm64" };
    // The only difference: Docker's filter compares 64 bits of the family, the kernel uses 32.
    let is_narrow = abi.has_32_bit_arguments() || name == "socket";
    let argument = if is_narrow { argument & 0xffff_ffff } else { argument };
    let mut errno = None;
    for rule in rules.iter().filter(|rule| rule.names.iter().any(|n| n == name)) {
        match (rule.applies(host, capabilities, argument), rule.action.as_str()) {
            (false, _) => {}
            (true, "SCMP_ACT_ALLOW") => return RETURN_ALLOW,
            (true, "SCMP_ACT_ERRNO") => errno = Some(0x0005_0000 | rule.errno_ret.unwrap()),
            (true, other) => panic!("{other}"),
        }
    }
    errno.unwrap_or(RETURN_EPERM)
}

const ARGUMENTS: &[u64] = &[
    0,
    1,
    8,
    9,
    17,
    37,
    38,
    39,
    40,
    41,
    0x2_0000,
    0x2_0008,
    0xffff_ffff,
    0x1000_0000,
    0x0200_0000,
    0x7e02_0000,
    0x0002_0000,
    0x11,
    0x0100_0011,
    0x1_0000_0000,
    0x1_0000_0026,
    0x1_0000_0028,
    0xffff_ffff_ffff_ffff,
];

const TARGETS: [(Architecture, Abi, u32); 5] = [
    (Architecture::X86_64, Abi::X86_64, AUDIT_ARCH_X86_64),
    (Architecture::X86_64, Abi::X86, AUDIT_ARCH_I386),
    (Architecture::X86_64, Abi::X32, AUDIT_ARCH_X86_64),
    (Architecture::Aarch64, Abi::Aarch64, AUDIT_ARCH_AARCH64),
    (Architecture::Aarch64, Abi::Arm, AUDIT_ARCH_ARM),
];

/// None, all, Docker's default, and each capability that a rule requires.
fn capability_sets() -> Vec<u64> {
    let mut sets = vec![0, u64::MAX, 0xa804_25fb];
    for rule in docker_profile() {
        sets.extend(rule.includes.caps.iter().map(|cap| cap_bit(cap)));
    }
    sets.sort_unstable();
    sets.dedup();
    sets
}

#[test]
fn every_call_gets_dockers_action() {
    let rules = docker_profile();
    let mut compared = 0u32;
    for capabilities in capability_sets() {
        for (machine, abi, arch) in TARGETS {
            let program = compile(machine, capabilities);
            let rows = table::SYSCALLS.iter().filter(|r| r.numbers[abi as usize] != NO_NUMBER);
            for row in rows {
                let number = row.numbers[abi as usize];
                for argument0 in ARGUMENTS {
                    let call = Call { number, arch, argument0: *argument0 };
                    let expected =
                        docker_action(&rules, row.name, (machine, abi), capabilities, *argument0);
                    assert_eq!(
                        evaluate(&program, call),
                        expected,
                        "{} of {abi:?} with capabilities {capabilities:#x}, {argument0:#x}",
                        row.name
                    );
                    compared += 1;
                }
            }
        }
    }
    assert!(compared > 400 * 5 * 10, "{compared} comparisons");
}

#[test]
fn every_number_that_is_not_listed_is_refused() {
    for (machine, abi, arch) in TARGETS {
        let program = compile(machine, u64::MAX);
        let listed: Vec<u32> = table::SYSCALLS.iter().map(|r| r.numbers[abi as usize]).collect();
        let base = if abi == Abi::X32 { X32_BIT } else { 0 };
        let newest = listed.iter().copied().filter(|n| *n < base + 0xf_0000).max().unwrap();
        for number in (base..base + 2_000).filter(|number| !listed.contains(number)) {
            let expected = if number > newest { RETURN_ENOSYS } else { RETURN_EPERM };
            let call = Call { number, arch, argument0: 0 };
            assert_eq!(evaluate(&program, call), expected, "{number} of {abi:?}");
        }
        for number in [u32::MAX, 0x7fff_ffff, base + 0x2fff_ffff] {
            let call = Call { number, arch, argument0: 0 };
            assert_eq!(evaluate(&program, call), RETURN_ENOSYS, "{number:#x} of {abi:?}");
        }
    }
}

#[test]
fn calls_of_a_foreign_architecture_kill_the_process() {
    for (machine, foreign) in
        [(Architecture::X86_64, AUDIT_ARCH_AARCH64), (Architecture::Aarch64, AUDIT_ARCH_X86_64)]
    {
        let call = Call { number: 0, arch: foreign, argument0: 0 };
        assert_eq!(evaluate(&compile(machine, u64::MAX), call), RETURN_KILL);
    }
}

#[test]
fn programs_fit_the_kernels_limit_and_only_jump_inside() {
    for capabilities in capability_sets() {
        for machine in [Architecture::X86_64, Architecture::Aarch64] {
            let program = compile(machine, capabilities);
            assert!(program.len() <= 4096, "{} instructions", program.len());
            for (at, instruction) in program.iter().enumerate() {
                let farthest = match instruction.code {
                    0x05 => instruction.value as usize,
                    _ => usize::from(instruction.jump_true.max(instruction.jump_false)),
                };
                assert!(at + 1 + farthest <= program.len());
            }
        }
    }
}

#[test]
fn the_table_knows_every_call_of_the_profile() {
    for rule in docker_profile().iter().filter(|rule| is_supported_arch(rule)) {
        for name in &rule.names {
            let known = table::SYSCALLS.iter().any(|row| row.name == name);
            // The only call that neither x86 nor arm has.
            assert!(known || name == "riscv_hwprobe", "{name}");
        }
    }
}

const KERNEL: (u32, u32) = (6, 1);

#[test]
fn dockers_profile_as_a_file_gives_the_same_filter() {
    let text = include_bytes!("../../tests/data/seccomp-default.json");
    for capabilities in [0, u64::MAX, 0xa804_25fb] {
        for (machine, abi, arch) in TARGETS {
            let host = profile::CompileTarget { machine, capabilities, kernel: KERNEL };
            let own = compile(machine, capabilities);
            let written = profile::compile(text, host);
            let written = written.unwrap();
            for row in table::SYSCALLS.iter().filter(|r| r.numbers[abi as usize] != NO_NUMBER) {
                for argument0 in ARGUMENTS.iter().copied().filter(|value| *value <= 0xffff_ffff) {
                    let call = Call { number: row.numbers[abi as usize], arch, argument0 };
                    let same = evaluate(&own, call) == evaluate(&written, call);
                    assert!(same, "{} of {abi:?}, {capabilities:#x}, {argument0:#x}", row.name);
                }
            }
            let call = Call { number: 1_999, arch, argument0: 0 };
            assert_eq!(evaluate(&written, call), RETURN_ENOSYS);
        }
    }
}

#[test]
fn arguments_are_compared_as_whole_numbers() {
    let host =
        profile::CompileTarget { machine: Architecture::X86_64, capabilities: 0, kernel: KERNEL };
    let values = [0, 1, 5, 6, 0xffff_ffff, 0x1_0000_0005, 0x2_0000_0000, u64::MAX];
    type Holds = fn(u64, u64) -> bool;
    let comparisons: [(&str, Holds); 6] = [
        ("EQ", |a, b| a == b),
        ("NE", |a, b| a != b),
        ("LT", |a, b| a < b),
        ("LE", |a, b| a <= b),
        ("GT", |a, b| a > b),
        ("GE", |a, b| a >= b),
    ];
    for (name, holds) in comparisons {
        for wanted in values {
            let text = format!(
                r#"{{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{{"names": ["read"],
                   "action": "SCMP_ACT_ERRNO", "errnoRet": 5,
                   "args": [{{"index": 0, "value": {wanted}, "op": "SCMP_CMP_{name}"}}]}}]}}"#
            );
            let program = profile::compile(text.as_bytes(), host).unwrap();
            for argument0 in values {
                let call = Call { number: 0, arch: AUDIT_ARCH_X86_64, argument0 };
                let expected = if holds(argument0, wanted) { 0x0005_0005 } else { RETURN_ALLOW };
                assert_eq!(evaluate(&program, call), expected, "{argument0:#x} {name} {wanted:#x}");
            }
        }
    }
}

#[test]
fn a_profile_that_would_let_something_through_is_refused() {
    let host =
        profile::CompileTarget { machine: Architecture::X86_64, capabilities: 0, kernel: KERNEL };
    let rejection = |text: &str| profile::compile(text.as_bytes(), host).unwrap_err();
    let deny = |name: &str| {
        format!(
            r#"{{"defaultAction": "SCMP_ACT_ALLOW",
                 "syscalls": [{{"names": ["{name}"], "action": "SCMP_ACT_ERRNO"}}]}}"#
        )
    };
    assert!(rejection(&deny("no_such_call")).contains("unknown system call `no_such_call`"));
    assert!(profile::compile(deny("keyctl").as_bytes(), host).is_ok());
    assert!(rejection(r#"{"defaultAction": "ALLOW"}"#).contains("unknown action `ALLOW`"));
    assert!(rejection("{}").contains("unknown action"));
    assert!(rejection("[").contains("line 1"));
}
