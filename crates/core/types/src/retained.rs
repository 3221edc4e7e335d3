//! Why volumes are retained, and their names, which have the form `NAME.kept-YYYYMMDD-HHMMSS`.

use base::Timestamp;

use crate::RetainCause;

/// Why a volume's data was set aside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetainReason {
    pub cause: RetainCause,
    pub text: String,
}

impl RetainReason {
    /// The reason that a standby records when the primary's directory no longer continues its copy.
    #[must_use]
    pub fn rolled_back() -> Self {
        let text = "was the copy before the primary's data was replaced or rolled back";
        Self { cause: RetainCause::RolledBack, text: text.to_owned() }
    }

    /// Reads a reason from a record or report. Older releases state no cause.
    #[must_use]
    pub fn from_parts(text: String, stated: Option<RetainCause>) -> Self {
        Self { cause: stated.unwrap_or_else(|| crate::legacy_text::retain_cause(&text)), text }
    }
}

impl From<&str> for RetainReason {
    fn from(text: &str) -> Self {
        Self { cause: RetainCause::Other, text: text.to_owned() }
    }
}

const SEPARATOR: &str = ".kept-";

/// Leaves room for the suffix within the 255 bytes of a file name.
const STEM_BYTES_MAX: usize = 234;

/// The name for the data of `volume` that is retained at this time.
#[must_use]
pub fn name(volume: &str, at: Timestamp) -> String {
    let stem = &volume[..volume.floor_char_boundary(STEM_BYTES_MAX)];
    format!("{stem}{SEPARATOR}{}", at.civil().strftime("%Y%m%d-%H%M%S"))
}

/// The name of the volume that the retained data came from.
#[must_use]
pub fn origin(name: &str) -> Option<&str> {
    name.rsplit_once(SEPARATOR).map(|(volume, _)| volume)
}

/// The time at which the data was retained, in whole seconds.
#[must_use]
pub fn time(name: &str) -> Option<Timestamp> {
    let (_, time) = name.rsplit_once(SEPARATOR)?;
    let [year, month, day, hour, minute, second] =
        [0..4, 4..6, 6..8, 9..11, 11..13, 13..15].map(|part| time.get(part).unwrap_or_default());
    let text = format!("{year}-{month}-{day}T{hour}:{minute}:{second}Z");
    Some(Timestamp(base::time::parse_rfc3339_ns(&text)? / 1_000_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_its_volume_and_its_time() {
        let retained = name("a.kept-b", Timestamp(90_061_500));
        assert_eq!(retained, "a.kept-b.kept-19700102-010101");
        assert_eq!(origin(&retained), Some("a.kept-b"));
        assert_eq!(time(&retained), Some(Timestamp(90_061_000)));
        assert_eq!(time("a.kept-b"), None);
        assert_eq!(name(&"x".repeat(255), Timestamp(0)).len(), 255);
    }
}
