//! Tells which platform an image is for, and picks among the variants of a multi-platform image.

pub use dockerfile::ImagePlatform;
use registry::manifest::{Platform, architecture};

/// Returns this machine's platform.
#[must_use]
pub fn native() -> ImagePlatform {
    ImagePlatform {
        os: "linux".into(),
        architecture: architecture().into(),
        variant: String::new(),
    }
}

/// Returns the platform in an image's configuration, in its usual spelling.
#[must_use]
pub fn of_config(config_json: &str) -> ImagePlatform {
    let document = serde_json::from_str(config_json).unwrap_or_default();
    let written = ImagePlatform::from_image_config(&document);
    ImagePlatform::parse(&written.to_string(), &native()).unwrap_or(written)
}

/// Returns the item that is for exactly this platform, or else one with the same architecture.
pub fn choose<'a, T>(
    items: &'a [T],
    wanted: &ImagePlatform,
    config_json: impl Fn(&T) -> &str,
) -> Option<&'a T> {
    let ranked = items.iter().filter_map(|item| {
        let platform = of_config(config_json(item));
        platform.matches_ignoring_variant(wanted).then_some((platform != *wanted, item))
    });
    ranked.min_by_key(|(differs, _)| *differs).map(|(_, item)| item)
}

/// Converts a platform for the registry client, which takes `None` for this machine's.
#[must_use]
pub fn for_registry(platform: &ImagePlatform) -> Option<Platform> {
    (*platform != native()).then(|| Platform {
        os: platform.os.clone(),
        architecture: platform.architecture.clone(),
        variant: Some(platform.variant.clone()).filter(|variant| !variant.is_empty()),
    })
}
