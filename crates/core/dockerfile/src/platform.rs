//! Parses image platforms: `os/architecture/variant` and their aliases.

use std::fmt;

use types::Platform;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImagePlatform {
    pub os: String,
    pub architecture: String,
    pub variant: String,
}

impl ImagePlatform {
    /// Missing parts are those of `host`.
    ///
    /// # Errors
    /// It is no platform.
    pub fn parse(text: &str, host: &Self) -> Result<Self, String> {
        let lower = text.to_lowercase();
        let parts: Vec<&str> = lower.split('/').collect();
        let (os, architecture, variant) = match parts[..] {
            _ if parts.contains(&"") => return Err(malformed(text)),
            [os @ ("linux" | "windows")] => (os, host.architecture.as_str(), ""),
            [item] if ARCHITECTURES.split(' ').any(|known| known == item) => {
                (host.os.as_str(), item, "")
            }
            [_] => return Err(format!("{text:?}: unknown operating system or architecture")),
            [os, architecture] => (os, architecture, ""),
            [os, architecture, variant] => (os, architecture, variant),
            _ => return Err(malformed(text)),
        };

        let (architecture, variant) =
            match (Platform::normalize_architecture(architecture), variant) {
                ("amd64" | "x86-64", "" | "v1") => ("amd64", ""),
                ("arm64", "" | "8" | "v8" | "v8.0") => ("arm64", ""),
                ("arm64", "9" | "9.0" | "v9.0") => ("arm64", "v9"),
                ("arm", "") if architecture.starts_with("armv5") => ("arm", "v5"),
                ("arm", "") if architecture.starts_with("armv6") => ("arm", "v6"),
                ("arm", "5") => ("arm", "v5"),
                ("arm", "6") | ("armel", _) => ("arm", "v6"),
                ("arm", "" | "7") | ("armhf", _) => ("arm", "v7"),
                ("arm", "8") => ("arm", "v8"),
                ("386", _) => ("386", ""),
                _ => (architecture, variant),
            };
        Ok(Self { os: os.into(), architecture: architecture.into(), variant: variant.into() })
    }

    /// Variants of one architecture count as the same.
    #[must_use]
    pub fn matches_ignoring_variant(&self, other: &Self) -> bool {
        self.os == other.os && self.architecture == other.architecture
    }

    /// Makes this the platform in an image's configuration. Without a variant of its own, it keeps
    /// that of an image for the same architecture.
    pub(crate) fn write_to(&self, document: &mut serde_json::Value) {
        let is_same = self.matches_ignoring_variant(&Self::from_image_config(document));
        document["os"] = self.os.as_str().into();
        document["architecture"] = self.architecture.as_str().into();
        if !self.variant.is_empty() {
            document["variant"] = self.variant.as_str().into();
        } else if let Some(fields) = document.as_object_mut().filter(|_| !is_same) {
            fields.remove("variant");
        }
    }

    /// The platform in an image's configuration.
    #[must_use]
    pub fn from_image_config(document: &serde_json::Value) -> Self {
        let text = |key| document[key].as_str().unwrap_or_default().to_owned();
        Self { os: text("os"), architecture: text("architecture"), variant: text("variant") }
    }
}

impl fmt::Display for ImagePlatform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.variant.is_empty() { "" } else { "/" };
        write!(f, "{}/{}{slash}{}", self.os, self.architecture, self.variant)
    }
}

fn malformed(text: &str) -> String {
    format!("{text:?}: cannot parse platform specifier: invalid argument")
}

const ARCHITECTURES: &str =
    "amd64 x86_64 arm64 aarch64 arm armel armhf 386 i386 ppc64le s390x riscv64 loong64";
