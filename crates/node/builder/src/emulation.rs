//! Finds out which foreign programs the kernel can run through binfmt_misc.

use dockerfile::ImagePlatform;

const REGISTRATIONS: &str = "/proc/sys/fs/binfmt_misc";
/// QEMU's name for an architecture, and the platform of its images.
const EMULATORS: [(&str, &str); 7] = [
    ("x86_64", "linux/amd64"),
    ("aarch64", "linux/arm64"),
    ("arm", "linux/arm/v7"),
    ("riscv64", "linux/riscv64"),
    ("ppc64le", "linux/ppc64le"),
    ("s390x", "linux/s390x"),
    ("loongarch64", "linux/loong64"),
];

/// Returns the platforms that the CPU also runs, or that have an emulator which works in
/// containers.
pub(crate) fn platforms() -> Vec<ImagePlatform> {
    let is_usable = |name: &str| {
        let text = std::fs::read_to_string(format!("{REGISTRATIONS}/qemu-{name}"));
        // With the flag F, the kernel opens the emulator once, outside the container.
        let is_fixed = |line: &str| line.starts_with("flags:") && line.contains('F');
        text.is_ok_and(|text| text.starts_with("enabled") && text.lines().any(is_fixed))
    };
    let emulated = EMULATORS.into_iter().filter(|(name, _)| is_usable(name));
    let compatible = cfg!(target_arch = "x86_64").then_some("linux/386");
    let all = compatible.into_iter().chain(emulated.map(|(_, text)| text));
    all.filter_map(|text| ImagePlatform::parse(text, &ImagePlatform::default()).ok()).collect()
}
