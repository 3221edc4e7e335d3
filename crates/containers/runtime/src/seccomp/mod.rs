//! Compiles the default seccomp filter, which has the same effect as Docker's.
//!
//! The output is classic BPF for this machine's architecture and for those that it can also run:
//! i386 and x32 on x86_64, and arm on aarch64. The shim loads it inside the container.
//!
//! Every path through a filter ends in a return, and jumps only go forward. A system call that is
//! not in the table fails with EPERM, or with ENOSYS if it is newer than all known ones, so that a
//! C library can fall back to an older call.

pub(crate) mod files;
mod oci;
pub(crate) mod profile;
mod table;

use crate::capability;

/// A system call and the rule that allows it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Syscall {
    pub(crate) name: &'static str,
    pub(crate) rule: Rule,
    /// In the order of [`Abi`].
    pub(crate) numbers: [u32; 5],
}

/// When a call is allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    Always,
    /// Allowed with any capability of this set.
    AnyCapability(u64),
    X86Host,
    ArmHost,
    /// Allowed without namespace flags. With SYS_ADMIN, any flags are allowed.
    Clone,
    /// Returns ENOSYS so that libraries fall back to clone: a filter can't read flags in memory.
    Clone3,
    /// Allows all families except AF_ALG (kernel crypto) and AF_VSOCK (reaches the hypervisor).
    Socket,
    /// Allows the harmless personalities, and querying the current one.
    Personality,
}

/// Marks a system call that an architecture does not have.
pub(crate) const NO_NUMBER: u32 = u32::MAX;

/// The host's CPU architecture.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Architecture {
    X86_64,
    Aarch64,
}

impl Architecture {
    /// Returns the architecture that this binary was built for, or `None` if it has no filter.
    #[must_use]
    pub fn current() -> Option<Self> {
        match std::env::consts::ARCH {
            "x86_64" => Some(Self::X86_64),
            "aarch64" => Some(Self::Aarch64),
            _ => None,
        }
    }
}

/// One instruction of classic BPF.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Instruction {
    pub code: u16,
    pub jump_true: u8,
    pub jump_false: u8,
    pub value: u32,
}

/// Compiles the filter for a container with these capabilities.
#[must_use]
pub fn compile(machine: Architecture, capabilities: u64) -> Vec<Instruction> {
    assemble(machine, |abi| section(machine, abi, capabilities))
}

/// Combines the code for each ABI that the machine runs into one filter. Each part starts with the
/// system call number in the accumulator.
fn assemble(machine: Architecture, compiled: impl Fn(Abi) -> Vec<Instruction>) -> Vec<Instruction> {
    let mut program = vec![load(OFFSET_ARCH)];
    match machine {
        Architecture::X86_64 => {
            let native = compiled(Abi::X86_64);
            let x32 = compiled(Abi::X32);
            let mut both = vec![load(OFFSET_NUMBER)];
            both.extend(branch_at_least(X32_BIT, native, x32));
            program.extend(branch_equal(AUDIT_ARCH_X86_64, both));
            let mut compat = vec![load(OFFSET_NUMBER)];
            compat.extend(compiled(Abi::X86));
            program.extend(branch_equal(AUDIT_ARCH_I386, compat));
        }
        Architecture::Aarch64 => {
            for (abi, arch) in [(Abi::Aarch64, AUDIT_ARCH_AARCH64), (Abi::Arm, AUDIT_ARCH_ARM)] {
                let mut all = vec![load(OFFSET_NUMBER)];
                all.extend(compiled(abi));
                program.extend(branch_equal(arch, all));
            }
        }
    }
    program.push(ret(RETURN_KILL));
    program
}

/// Serializes a filter for the shim, with eight bytes per instruction in native byte order.
#[must_use]
pub fn to_bytes(program: &[Instruction]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(program.len() * 8);
    for instruction in program {
        bytes.extend(instruction.code.to_ne_bytes());
        bytes.extend([instruction.jump_true, instruction.jump_false]);
        bytes.extend(instruction.value.to_ne_bytes());
    }
    bytes
}

/// A system call ABI, which determines the numbers and the width of arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Abi {
    X86_64,
    X86,
    X32,
    Aarch64,
    Arm,
}

impl Abi {
    const ALL: [Self; 5] = [Self::X86_64, Self::X86, Self::X32, Self::Aarch64, Self::Arm];

    fn has_32_bit_arguments(self) -> bool {
        matches!(self, Self::X86 | Self::Arm)
    }
}

/// The filter's decision on a system call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Allow,
    NotPermitted,
    NotImplemented,
    Clone,
    Socket,
    Personality,
}

fn verdict(row: &Syscall, machine: Architecture, capabilities: u64) -> Verdict {
    let allow_if = |allowed| if allowed { Verdict::Allow } else { Verdict::NotPermitted };
    let is_admin = capabilities & capability::bit("SYS_ADMIN") != 0;
    match row.rule {
        Rule::Always => Verdict::Allow,
        Rule::AnyCapability(set) => allow_if(capabilities & set != 0),
        Rule::X86Host => allow_if(machine == Architecture::X86_64),
        Rule::ArmHost => allow_if(machine == Architecture::Aarch64),
        Rule::Clone | Rule::Clone3 if is_admin => Verdict::Allow,
        Rule::Clone => Verdict::Clone,
        Rule::Clone3 => Verdict::NotImplemented,
        Rule::Socket => Verdict::Socket,
        Rule::Personality => Verdict::Personality,
    }
}

/// Compiles the code for one ABI. It expects the system call number in the accumulator.
fn section(machine: Architecture, abi: Abi, capabilities: u64) -> Vec<Instruction> {
    let mut calls: Vec<(u32, Verdict)> = table::SYSCALLS
        .iter()
        .filter(|row| row.numbers[abi as usize] != NO_NUMBER)
        .map(|row| (row.numbers[abi as usize], verdict(row, machine, capabilities)))
        .collect();
    calls.sort_unstable_by_key(|(number, _)| *number);
    calls.dedup_by_key(|(number, _)| *number);
    let ranges = ranges(calls, &Verdict::NotPermitted, &Verdict::NotImplemented);
    search(&ranges, &|verdict| leaf(abi, *verdict))
}

/// Groups sorted calls into ranges of numbers with the same decision. Gaps get `otherwise`, and
/// numbers above the last call get `newer`.
fn ranges<V: Clone + PartialEq>(calls: Vec<(u32, V)>, otherwise: &V, newer: &V) -> Vec<(u32, V)> {
    let newest = calls.iter().map(|(n, _)| *n).filter(|n| !is_private(*n)).max().unwrap_or(0);
    let mut ranges: Vec<(u32, V)> = Vec::new();
    let mut next = 0;
    for (number, verdict) in calls {
        if number > next && next <= newest {
            ranges.push((next, otherwise.clone()));
        }
        if number > next && number > newest + 1 {
            ranges.push((next.max(newest + 1), newer.clone()));
        }
        ranges.push((number, verdict));
        next = number + 1;
    }
    ranges.push((next, newer.clone()));
    ranges.dedup_by(|later, earlier| later.1 == earlier.1);
    ranges
}

/// Returns `true` for arm's private numbers, which say nothing about the kernel's age.
fn is_private(number: u32) -> bool {
    number & !X32_BIT >= 0xf_0000
}

/// Builds a balanced tree of comparisons that finds the range.
fn search<V>(ranges: &[(u32, V)], leaf: &dyn Fn(&V) -> Vec<Instruction>) -> Vec<Instruction> {
    match ranges {
        [] => vec![ret(RETURN_EPERM)],
        [(_, verdict)] => leaf(verdict),
        _ => {
            let (below, from) = ranges.split_at(ranges.len() / 2);
            branch_at_least(from[0].0, search(below, leaf), search(from, leaf))
        }
    }
}

/// Every path through the result ends in a return.
fn leaf(abi: Abi, verdict: Verdict) -> Vec<Instruction> {
    match verdict {
        Verdict::Allow => vec![ret(RETURN_ALLOW)],
        Verdict::NotPermitted => vec![ret(RETURN_EPERM)],
        Verdict::NotImplemented => vec![ret(RETURN_ENOSYS)],
        Verdict::Clone => vec![
            load(argument_low(0)),
            jump(JUMP_ANY_BIT, CLONE_NAMESPACES, 0, 1),
            ret(RETURN_EPERM),
            ret(RETURN_ALLOW),
        ],
        // The kernel uses only the low 32 bits of the family, so the filter must ignore the rest.
        Verdict::Socket => vec![
            load(argument_low(0)),
            jump(JUMP_EQUAL, AF_ALG, 1, 0),
            jump(JUMP_EQUAL, AF_VSOCK, 0, 1),
            ret(RETURN_EPERM),
            ret(RETURN_ALLOW),
        ],
        Verdict::Personality => {
            let mut rest = vec![load(argument_low(0))];
            for (at, value) in PERSONALITIES.iter().enumerate() {
                let to_allow = (PERSONALITIES.len() - at) as u8;
                rest.push(jump(JUMP_EQUAL, *value, to_allow, 0));
            }
            rest.extend([ret(RETURN_EPERM), ret(RETURN_ALLOW)]);
            high_word(abi, RETURN_EPERM, &rest)
        }
    }
}

/// On a 64-bit ABI, returns `otherwise` for an argument whose upper half is not zero.
fn high_word(abi: Abi, otherwise: u32, rest: &[Instruction]) -> Vec<Instruction> {
    if abi.has_32_bit_arguments() {
        return rest.to_vec();
    }
    let mut all = vec![load(argument_low(0) + 4), jump(JUMP_EQUAL, 0, 1, 0), ret(otherwise)];
    all.extend_from_slice(rest);
    all
}

/// Runs `from` if the accumulator is at least `value`, and `below` otherwise.
fn branch_at_least(
    value: u32,
    below: Vec<Instruction>,
    from: Vec<Instruction>,
) -> Vec<Instruction> {
    let mut all = vec![jump(JUMP_AT_LEAST, value, 0, 1), skip(below.len())];
    all.extend(below);
    all.extend(from);
    all
}

/// Runs `then` if the accumulator equals `value`, and skips it otherwise.
fn branch_equal(value: u32, then: Vec<Instruction>) -> Vec<Instruction> {
    let mut all = vec![jump(JUMP_EQUAL, value, 1, 0), skip(then.len())];
    all.extend(then);
    all
}

const fn load(offset: u32) -> Instruction {
    Instruction { code: 0x20, jump_true: 0, jump_false: 0, value: offset }
}

const fn ret(value: u32) -> Instruction {
    Instruction { code: 0x06, jump_true: 0, jump_false: 0, value }
}

const fn jump(code: u16, value: u32, jump_true: u8, jump_false: u8) -> Instruction {
    Instruction { code, jump_true, jump_false, value }
}

/// An unconditional jump. Conditional ones can skip only 255 instructions.
fn skip(instructions: usize) -> Instruction {
    Instruction { code: 0x05, jump_true: 0, jump_false: 0, value: instructions as u32 }
}

/// Offset of the lower half of an argument in `struct seccomp_data`, little-endian.
const fn argument_low(index: u32) -> u32 {
    16 + 8 * index
}

const OFFSET_NUMBER: u32 = 0;
const OFFSET_ARCH: u32 = 4;

const JUMP_EQUAL: u16 = 0x15;
const JUMP_AT_LEAST: u16 = 0x35;
const JUMP_ANY_BIT: u16 = 0x45;

const RETURN_ALLOW: u32 = 0x7fff_0000;
const RETURN_EPERM: u32 = 0x0005_0001;
const RETURN_ENOSYS: u32 = 0x0005_0026;
const RETURN_KILL: u32 = 0x8000_0000;

const AUDIT_ARCH_X86_64: u32 = 0xc000_003e;
const AUDIT_ARCH_I386: u32 = 0x4000_0003;
const AUDIT_ARCH_AARCH64: u32 = 0xc000_00b7;
const AUDIT_ARCH_ARM: u32 = 0x4000_0028;

const X32_BIT: u32 = 0x4000_0000;

/// NEWNS, NEWCGROUP, NEWUTS, NEWIPC, NEWUSER, NEWPID, NEWNET.
const CLONE_NAMESPACES: u32 = 0x7e02_0000;

const AF_ALG: u32 = 38;
const AF_VSOCK: u32 = 40;

/// Linux and Linux32 (8), each also with UNAME26 (0x20000), and the value that only queries.
const PERSONALITIES: [u32; 5] = [0, 8, 0x2_0000, 0x2_0008, 0xffff_ffff];

#[cfg(test)]
mod tests;
