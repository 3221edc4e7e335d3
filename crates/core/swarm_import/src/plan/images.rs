//! Plans how each host gets a service's image. It arrives before the task stops, so that no
//! download adds to the downtime.

use types::ImageName;

use super::{Host, Planner, Replica};
use crate::json::{image_of, is_docker_id};
use crate::{ImageSource, ImportedImage, ImportedService};

impl Planner<'_> {
    pub(super) fn add_image(&mut self, service: &mut ImportedService, replicas: &[Replica<'_>]) {
        let name = image_of(&service.spec).to_owned();
        let is_deleted = self.input.deleted_images.contains(&name);
        let keys = match name.find('@') {
            Some(at) if is_deleted => vec![name[at..].to_owned()],
            Some(_) => Vec::new(),
            None if is_id(&name) => vec![format!("sha256:{}", name.trim_start_matches("sha256:"))],
            None => vec![name.clone(), format!("{name}:latest")],
        };
        // A loaded image has no digest, and its ID depends on Docker's image store.
        service.renamed_image = (is_deleted || is_id(&name)).then(|| new_name(&name));

        let hosts = self.hosts;
        let mut needs_source = true;
        for host in hosts {
            let key = keys.iter().find(|key| host.inventory.images.contains_key(key.as_str()));
            let runs_it = replicas.iter().any(|(_, other)| other.node == host.node);
            if runs_it && service.renamed_image.is_some() && host.inventory.is_incomplete() {
                return self.block_on_release(host, &format!("load image {name} from Docker"));
            }
            let is_source =
                needs_source && key.is_some() && (host.node.is_manager || replicas.is_empty());
            if runs_it && (key.is_some() || service.renamed_image.is_none()) || is_source {
                needs_source = false;
                self.add_image_on(service, host, key, replicas);
            }
        }

        match &service.renamed_image {
            Some(_) if needs_source => self.block(format!(
                "neither a registry nor Docker has image {name}: update {}",
                service.name
            )),
            Some(renamed) => self.note(format!(
                "image {name} can't be pulled, so {} uses Docker's copy, as {renamed}",
                service.name
            )),
            None => {}
        }
    }

    /// `key` names the image in the host's inventory, if it is to be loaded from Docker.
    fn add_image_on(
        &mut self,
        service: &ImportedService,
        host: &Host<'_>,
        key: Option<&String>,
        replicas: &[Replica<'_>],
    ) {
        let name = image_of(&service.spec);
        let id = key.and_then(|key| host.inventory.images.get(key));
        let node = &host.node.hostname;

        // Shoal shares a manager's image, which could start an old version on current data.
        if let Some(tag) = key.filter(|_| !replicas.is_empty() && service.renamed_image.is_none())
            && replicas.iter().all(|(_, other)| other.inventory.images.get(tag) != id)
        {
            self.block(format!(
                "image {tag} on {node} is not the one that {} runs: remove it from Docker",
                service.name
            ));
        }
        if key.is_some() && !host.node.is_manager {
            self.note(format!("image {name} is loaded on worker {node}"));
        }

        if id.is_none() && self.input.denied_images.contains(name) {
            self.block(format!(
                "the registry denies access to image {name}: run `shoal login`, and add \
                 --with-registry-auth"
            ));
        }

        let image = ImportedImage {
            name: service.renamed_image.as_ref().or(key).map_or(name, String::as_str).to_owned(),
            node: host.node.clone(),
            source: match id {
                Some(id) if service.renamed_image.is_some() => ImageSource::DockerId(id.clone()),
                Some(_) => ImageSource::DockerName,
                None => ImageSource::Registry,
            },
        };
        if !self.plan.record.images.contains(&image) {
            self.plan.record.images.push(image);
        }
    }
}

fn is_id(image: &str) -> bool {
    is_docker_id(image.strip_prefix("sha256:").unwrap_or(image))
}

/// Builds a tag from the digest or the ID, so that no existing tag is replaced.
fn new_name(image: &str) -> String {
    let pinned = ImageName::parse(image).ok().and_then(|it| Some((it.repository(), it.digest?)));
    let (repository, digest) =
        pinned.unwrap_or_else(|| (UNNAMED_REPOSITORY.to_owned(), image.to_owned()));
    let digits: String = digest.rsplit(':').next().unwrap_or_default().chars().take(12).collect();
    format!("{repository}:imported-{digits}")
}

/// A node that lacks the image must not look for it on Docker Hub.
const UNNAMED_REPOSITORY: &str = "localhost/unnamed";
