//! The cluster's record of an image that was built or loaded on a node, under one of its names.
//!
//! A name has at most one current record.

use serde::{Deserialize, Serialize};

use crate::{ImageIndex, ImageName, NodeId, NodeRole, Platform};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageOrigin {
    /// By a build, a commit or an import: the name counts before any registry's.
    Built,
    /// From an archive: the name counts where no registry has it.
    Loaded,
}

/// The fully qualified name with its tag, and the image ID.
pub type ImageKey = (String, String);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedImage {
    /// Whole, with its tag.
    pub name: String,
    /// The digest of the configuration. For a multi-platform image, the managers store the ID of
    /// the index here, and each node replaces it with the ID of its own variant.
    pub id: String,
    pub origin: ImageOrigin,
    pub architecture: String,
    /// The node that built or loaded it.
    pub node: NodeId,
    /// `false`: the name has gone or moved on, and the record stays for services that pin it.
    pub is_current: bool,
    /// Nodes that keep a copy, whether or not they run a task of it.
    pub replicas: Vec<NodeId>,
    /// The role that named the image. `None` in records below format level 4.
    pub named_by: Option<NodeRole>,
    /// The Raft index at which the name was given, which orders builds across a restore. Zero in
    /// records below format level 4.
    pub version: u64,
    /// Nodes that have pruned their copy, and so are not asked to keep one again.
    pub pruned_by: Vec<NodeId>,
    /// The variants of a multi-platform image. Always `None` below format level 4.
    pub index: Option<ImageIndex>,
}

impl SharedImage {
    #[must_use]
    pub fn key(&self) -> ImageKey {
        (self.name.clone(), self.id.clone())
    }

    /// `true` if a worker gave the name. Such an image ranks below a registry's.
    #[must_use]
    pub fn is_from_worker(&self) -> bool {
        self.named_by == Some(NodeRole::Worker)
    }

    /// `true` if the reference pins this image, or is its current name.
    #[must_use]
    pub fn matches_reference(&self, reference: &ImageName) -> bool {
        match &reference.digest {
            Some(digest) => digest == self.pinned_id(),
            None => self.is_current && reference.to_string() == self.name,
        }
    }

    /// The digest that services pin, since there is no manifest without a registry.
    #[must_use]
    pub fn pinned_id(&self) -> &str {
        self.index.as_ref().map_or(&self.id, ImageIndex::id)
    }

    /// The IDs of all images that a replica has to store.
    pub fn image_ids(&self) -> impl Iterator<Item = &str> {
        let variants = self.index.iter().flat_map(ImageIndex::variants);
        let single = self.index.is_none().then_some(self.id.as_str());
        variants.map(|variant| variant.id.as_str()).chain(single)
    }

    /// `true` if `id` is this image or one of its variants.
    #[must_use]
    pub fn has_image(&self, id: &str) -> bool {
        self.image_ids().any(|own| own == id)
    }

    #[must_use]
    pub fn runs_on(&self, node: &Platform) -> bool {
        match &self.index {
            Some(index) => index.variant_for(node).is_some(),
            None => {
                Platform::normalize_architecture(&node.architecture)
                    == Platform::normalize_architecture(&self.architecture)
            }
        }
    }

    /// Returns the record with the ID of the variant that a node with this platform uses. A node
    /// that can run none of them gets the first.
    #[must_use]
    pub fn for_platform(mut self, node: &Platform) -> Self {
        if let Some(index) = &self.index
            && let Some(variant) = index.variant_for(node).or(index.variants().first())
        {
            self.id.clone_from(&variant.id);
            self.architecture.clone_from(&variant.platform.architecture);
        }
        self
    }
}
