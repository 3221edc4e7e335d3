//! The variants of a multi-platform image that nodes share without a registry.
//!
//! The ID is always computed from the variants and never taken from a message. Otherwise a node
//! could pass off its own images under a digest that a service has pinned.

use sha2::{Digest, Sha256};

use crate::{Fault, ImageName, Platform};

/// The most platforms that one shared image can have.
const VARIANTS_MAX: usize = 64;
const PLATFORM_PART_BYTES_MAX: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageVariant {
    /// The digest of the variant's configuration.
    pub id: String,
    pub platform: Platform,
}

#[derive(Clone, Debug)]
pub struct ImageIndex {
    id: String,
    variants: Vec<ImageVariant>,
}

impl PartialEq for ImageIndex {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

impl Eq for ImageIndex {}

impl ImageIndex {
    /// Returns `None` for fewer than two variants. Their order doesn't affect the ID.
    ///
    /// # Errors
    ///
    /// Fails if there are too many variants, or if one has a malformed ID or platform.
    pub fn new(variants: Vec<ImageVariant>) -> Result<Option<Self>, Fault> {
        if variants.len() < 2 {
            return Ok(None);
        }
        if variants.len() > VARIANTS_MAX {
            return Err(Fault::invalid("image", format!("has more than {VARIANTS_MAX} platforms")));
        }
        let mut lines = variants.iter().map(ImageVariant::line).collect::<Result<Vec<_>, _>>()?;
        lines.sort();
        // The first line keeps the ID apart from the digest of any manifest or configuration.
        let digest = Sha256::digest(format!("shoal image index\n{}", lines.concat()));
        Ok(Some(Self { id: format!("sha256:{}", hex::encode(digest)), variants }))
    }

    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    #[must_use]
    pub fn variants(&self) -> &[ImageVariant] {
        &self.variants
    }

    /// Returns the best variant for a node with this platform.
    #[must_use]
    pub fn variant_for(&self, node: &Platform) -> Option<&ImageVariant> {
        let ranked = self.variants.iter().filter_map(|it| Some((node.rank(&it.platform)?, it)));
        ranked.min_by_key(|(rank, _)| *rank).map(|(_, variant)| variant)
    }
}

impl ImageVariant {
    fn line(&self) -> Result<String, Fault> {
        ImageName::parse(&format!("image@{}", self.id))?;
        let Platform { os, architecture, variant } = &self.platform;
        let is_plain = |part: &String| {
            part.len() <= PLATFORM_PART_BYTES_MAX
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        };
        if ![os, architecture, variant].into_iter().all(is_plain) {
            return Err(Fault::invalid("image", "has a variant with a malformed platform"));
        }
        Ok(format!("{os}/{architecture}/{variant} {}\n", self.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variant(digit: &str, architecture: &str, variant: &str) -> ImageVariant {
        let platform = Platform {
            architecture: architecture.into(),
            os: "linux".into(),
            variant: variant.into(),
        };
        ImageVariant { id: format!("sha256:{}", digit.repeat(64)), platform }
    }

    fn index(variants: &[&ImageVariant]) -> ImageIndex {
        ImageIndex::new(variants.iter().copied().cloned().collect()).unwrap().unwrap()
    }

    #[test]
    fn the_id_depends_on_every_variant_but_not_on_their_order() {
        let amd = variant("a", "amd64", "");
        let arm = variant("b", "arm64", "");
        assert_eq!(index(&[&amd, &arm]), index(&[&arm, &amd]));
        assert_ne!(index(&[&amd, &arm]), index(&[&amd, &variant("c", "arm64", "")]));
        assert_ne!(index(&[&amd, &arm]), index(&[&amd, &variant("b", "s390x", "")]));
        assert!(ImageIndex::new(vec![amd.clone(), variant("x", "arm64", "")]).is_err());
        assert!(ImageIndex::new(vec![amd, variant("b", "arm64\n", "")]).is_err());
    }

    #[test]
    fn a_node_gets_a_variant_that_its_cpu_runs() {
        let variants = [
            variant("a", "amd64", "v3"),
            variant("b", "amd64", ""),
            variant("c", "arm", "v7"),
            variant("d", "arm", "v6"),
        ];
        let index = index(&variants.each_ref());
        for (architecture, level, expected) in [
            ("x86_64", "v4", Some(0)),
            ("x86_64", "v2", Some(1)),
            ("x86_64", "", Some(1)),
            ("armv7l", "", Some(2)),
            ("armv6l", "", Some(3)),
            ("aarch64", "", None),
        ] {
            let node = variant("e", architecture, level).platform;
            assert_eq!(index.variant_for(&node), expected.map(|at| &variants[at]), "{node:?}");
        }
    }
}
