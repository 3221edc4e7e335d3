//! Tells which platform an image is for, and picks among the variants of a multi-platform image.

pub use dockerfile::ImagePlatform;
use registry::manifest::Platform;
pub use registry::platform::host;
use registry::platform::{architecture, rank_here};

/// Returns the baseline of this machine's architecture, which builds target by default.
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

/// Returns the item that runs best on this machine, or else one with its architecture.
pub fn choose_for_host<T>(items: &[T], config_json: impl Fn(&T) -> &str) -> Option<&T> {
    let ranked = items.iter().filter_map(|item| Some((rank(config_json(item))?, item)));
    let best = ranked.min_by_key(|(rank, _)| *rank).map(|(_, item)| item);
    best.or_else(|| choose(items, &native(), config_json))
}

/// Returns `true` if this machine can run an image without an emulator.
#[must_use]
pub fn runs_here(config_json: &str) -> bool {
    rank(config_json).is_some()
}

/// Converts a platform for the registry client.
#[must_use]
pub fn for_registry(platform: &ImagePlatform) -> Platform {
    Platform {
        os: platform.os.clone(),
        architecture: platform.architecture.clone(),
        variant: Some(platform.variant.clone()).filter(|variant| !variant.is_empty()),
    }
}

fn rank(config_json: &str) -> Option<u32> {
    // Hand-written configurations may leave out the operating system.
    rank_here(&Platform { os: "linux".into(), ..for_registry(&of_config(config_json)) })
}
