//! Conversions of shared image records.

use types::{Fault, ImageIndex, ImageOrigin, ImageVariant, NodeRole, SharedImage};

use super::{id, ids, malformed};
use crate::{id_bytes, v1};

impl From<&SharedImage> for v1::SharedImage {
    fn from(image: &SharedImage) -> Self {
        let variants = image.index.iter().flat_map(ImageIndex::variants);
        let variants = variants.map(|variant| v1::ImageVariant {
            id: variant.id.clone(),
            platform: Some((&variant.platform).into()),
        });
        Self {
            variants: variants.collect(),
            name: image.name.clone(),
            id: image.id.clone(),
            built: image.origin == ImageOrigin::Built,
            architecture: image.architecture.clone(),
            node: id_bytes(image.node.0),
            current: image.is_current,
            keepers: image.replicas.iter().map(|node| id_bytes(node.0)).collect(),
            named_by: image.named_by.map_or(0, |role| role as i32),
            version: image.version,
            pruned_by: image.pruned_by.iter().map(|node| id_bytes(node.0)).collect(),
        }
    }
}

impl TryFrom<v1::SharedImage> for SharedImage {
    type Error = Fault;

    fn try_from(image: v1::SharedImage) -> Result<Self, Fault> {
        let variants = image.variants.into_iter().map(|variant| ImageVariant {
            id: variant.id,
            platform: variant.platform.unwrap_or_default().into(),
        });
        Ok(Self {
            index: ImageIndex::new(variants.collect())?,
            name: image.name,
            id: image.id,
            origin: if image.built { ImageOrigin::Built } else { ImageOrigin::Loaded },
            architecture: image.architecture,
            node: id(&image.node, "node")?,
            is_current: image.current,
            replicas: ids(&image.keepers, "keepers")?,
            named_by: match image.named_by {
                0 => None,
                1 => Some(NodeRole::Worker),
                2 => Some(NodeRole::Manager),
                _ => return Err(malformed("named_by", "is not known to this version")),
            },
            version: image.version,
            pruned_by: ids(&image.pruned_by, "pruned_by")?,
        })
    }
}
