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

/// Returns the platforms that have an emulator which also works inside containers.
pub(crate) fn platforms() -> Vec<ImagePlatform> {
    let is_usable = |name: &str| {
        let text = std::fs::read_to_string(format!("{REGISTRATIONS}/qemu-{name}"));
        // With the flag F, the kernel opens the emulator once, outside the container.
        let is_fixed = |line: &str| line.starts_with("flags:") && line.contains('F');
        text.is_ok_and(|text| text.starts_with("enabled") && text.lines().any(is_fixed))
    };
    let usable = EMULATORS.into_iter().filter(|(name, _)| is_usable(name));
    usable
        .filter_map(|(_, text)| ImagePlatform::parse(text, &ImagePlatform::default()).ok())
        .collect()
}

/// Returns advice for a program that the kernel couldn't execute, if it may be a foreign one.
pub(crate) fn hint(error: &str) -> Option<&'static str> {
    error.contains("exec format error").then_some(
        "To run programs of another platform, install an emulator on this node, such as the \
         package qemu-user-static.\n",
    )
}
