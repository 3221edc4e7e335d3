//! Detects which images this machine can run, and picks among the entries of an index.
//!
//! As in Docker, the newest variant that the CPU supports is best, and an x86-64 machine falls back
//! to a 32-bit image.

use crate::manifest::{Descriptor, Platform};

/// Returns this machine's architecture as images name it, such as `amd64`.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}

/// Returns this machine's platform. On x86-64, its variant is the CPU's level.
#[must_use]
pub fn host() -> types::Platform {
    linux(architecture(), cpu_level())
}

/// Ranks an image's platform for this machine. Lower is better, and `None` means that it can't run.
#[must_use]
pub fn rank_here(image: &Platform) -> Option<u32> {
    rank_with_fallback(&host(), image)
}

/// Returns the best entry for the `wanted` platform, or else for this machine.
pub fn choose_entry<'a>(
    entries: &'a [Descriptor],
    wanted: Option<&Platform>,
) -> Option<&'a Descriptor> {
    choose_on(&host(), entries, wanted)
}

/// Returns the best entry for this machine, followed by the older variants of its architecture.
pub(crate) fn runnable_entries(entries: &[Descriptor]) -> Vec<&Descriptor> {
    let mut all = sorted(entries, rank_here);
    let architecture_of = |entry: &Descriptor| Some(entry.platform.as_ref()?.architecture.clone());
    let best = all.first().and_then(|entry| architecture_of(entry));
    all.retain(|entry| architecture_of(entry) == best);
    all
}

fn choose_on<'a>(
    host: &types::Platform,
    entries: &'a [Descriptor],
    wanted: Option<&Platform>,
) -> Option<&'a Descriptor> {
    let Some(Platform { architecture, variant, .. }) = wanted else {
        return sorted(entries, |image| rank_with_fallback(host, image)).first().copied();
    };
    // Plain `linux/amd64` means the baseline, so that a build's result runs on every node.
    let baseline = if architecture == "amd64" { "v1" } else { "" };
    let machine = linux(architecture, variant.as_deref().unwrap_or(baseline));
    sorted(entries, |image| rank(&machine, image)).first().copied().or_else(|| {
        let may_be_newer = variant.is_none() && *architecture == host.architecture;
        sorted(entries, |image| rank(host, image)).pop().filter(|_| may_be_newer)
    })
}

/// Returns the first entry of each rank, best first. An entry without a platform comes last.
fn sorted(entries: &[Descriptor], rank: impl Fn(&Platform) -> Option<u32>) -> Vec<&Descriptor> {
    let rank = |entry: &Descriptor| entry.platform.as_ref().map_or(Some(u32::MAX), &rank);
    let mut ranked = Vec::from_iter(entries.iter().filter_map(|it| Some((rank(it)?, it))));
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.dedup_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, entry)| entry).collect()
}

fn rank_with_fallback(machine: &types::Platform, image: &Platform) -> Option<u32> {
    let as_32_bit = || rank(&linux("386", ""), image).filter(|_| machine.architecture == "amd64");
    rank(machine, image).or_else(|| Some(FALLBACK_RANK + as_32_bit()?))
}

fn rank(machine: &types::Platform, image: &Platform) -> Option<u32> {
    let variant = image.variant.as_deref().unwrap_or_default();
    // Only plain levels can be compared, and an empty architecture would match every machine.
    let is_known = matches!(variant.as_bytes(), [] | [b'v', b'0'..=b'9']);
    if image.os != "linux" || image.architecture.is_empty() {
        return None;
    }
    if !is_known && variant != machine.variant {
        return None;
    }
    machine.rank(&linux(&image.architecture, variant))
}

fn linux(architecture: &str, variant: &str) -> types::Platform {
    types::Platform {
        os: "linux".into(),
        architecture: architecture.into(),
        variant: variant.into(),
    }
}

/// Returns the highest level of the x86-64 psABI that both the CPU and the kernel support.
#[cfg(target_arch = "x86_64")]
fn cpu_level() -> &'static str {
    macro_rules! has {
        ($($feature:tt)*) => { $(std::arch::is_x86_feature_detected!($feature))&&* };
    }
    if !has!("cmpxchg16b" "popcnt" "sse3" "sse4.1" "sse4.2" "ssse3") {
        "v1"
    } else if !has!("avx" "avx2" "bmi1" "bmi2" "f16c" "fma" "lzcnt" "movbe" "xsave") {
        "v2"
    } else if !has!("avx512f" "avx512bw" "avx512cd" "avx512dq" "avx512vl") {
        "v3"
    } else {
        "v4"
    }
}

/// An unknown level selects the oldest variant.
#[cfg(not(target_arch = "x86_64"))]
fn cpu_level() -> &'static str {
    ""
}

/// Worse than the rank of any variant of the machine's own architecture.
const FALLBACK_RANK: u32 = 100;

#[cfg(test)]
mod tests {
    use super::*;

    fn platform(name: &str) -> Platform {
        let mut parts = name.split('/').map(str::to_owned);
        let architecture = parts.next().unwrap();
        Platform { os: "linux".into(), architecture, variant: parts.next() }
    }

    fn entries(names: &str) -> Vec<Descriptor> {
        let entry = |name: &str| Descriptor {
            digest: name.into(),
            platform: Some(platform(name)),
            ..Descriptor::default()
        };
        names.split(' ').map(entry).collect()
    }

    #[test]
    fn the_best_entry_that_the_machine_runs_is_chosen() {
        for (host, wanted, offered, expected) in [
            ("amd64/v2", None, "arm64/v8 unknown amd64", "amd64"),
            ("amd64/v2", None, "amd64 amd64/v3 amd64/v2", "amd64/v2"),
            ("amd64/v4", None, "386 amd64 amd64/v2 amd64/v3", "amd64/v3"),
            ("amd64/v2", None, "amd64/v3 amd64/v10 amd64/new", ""),
            ("amd64/v1", None, "amd64/v2 386", "386"),
            ("arm64", None, "386 amd64 arm64/v9 arm64/v8", "arm64/v8"),
            ("arm64", None, "386", ""),
            ("amd64/v3", Some("amd64"), "amd64/v3 amd64", "amd64"),
            ("amd64/v3", Some("amd64"), "amd64/v3 amd64/v2 386", "amd64/v2"),
            ("amd64/v3", Some("amd64/v2"), "amd64/v3", ""),
            ("amd64/v1", Some("amd64/v3"), "amd64 amd64/v3", "amd64/v3"),
            ("amd64/v3", Some("arm/v7"), "arm/v5 arm/v6 arm/v8 amd64", "arm/v6"),
            ("amd64/v3", Some("arm64"), "amd64", ""),
        ] {
            let Platform { architecture, variant, .. } = platform(host);
            let host = linux(&architecture, &variant.unwrap_or_default());
            let entries = entries(offered);
            let chosen = choose_on(&host, &entries, wanted.map(platform).as_ref());
            assert_eq!(chosen.map_or("", |it| &it.digest), expected, "{host:?} {offered}");
        }
    }

    #[test]
    fn another_operating_system_is_never_chosen() {
        assert_eq!(rank_here(&Platform { os: "windows".into(), ..platform(architecture()) }), None);
    }

    /// Every x86-64 CPU that can build Shoal in a reasonable time has level 2.
    #[cfg(target_arch = "x86_64")]
    #[test]
    fn older_variants_are_runnable_but_other_architectures_are_not() {
        let entries = entries("386 amd64 amd64/v2 amd64/v9");
        let runnable = runnable_entries(&entries).into_iter().map(|entry| entry.digest.as_str());
        assert_eq!(Vec::from_iter(runnable), ["amd64/v2", "amd64"]);
    }
}
