//! Works out what a project's files declare about sharing each service's writable data.

use std::collections::{BTreeMap, BTreeSet};

use types::Labels;
use types::writable_data::{Audience, DataName, DataSharing, Sharing, SharingOrigin};

use crate::node::Origin;
use crate::{Project, YamlNode};

/// One writable mount of a service.
struct DataMount<'a> {
    /// The path, or the volume's full name.
    source: &'a str,
    /// The data, whichever source leads to it.
    name: DataName,
    audience: Audience,
}

impl Project {
    /// The declarations of each service that has writable data. `prefix` turns a key in the files
    /// into the service's name.
    ///
    /// Services that mount the same data share it. An `external` volume and an absolute path are
    /// also shared with other stacks and projects.
    ///
    /// A service with a profile or without replicas declares its sharing itself. For example, `pg`
    /// may be listed beside `db` in that way, and later replace it. `db` must not still name it.
    #[must_use]
    pub fn data_sharing(&self, prefix: &str) -> BTreeMap<&str, DataSharing> {
        self.declarations(prefix, |_| true)
    }

    /// The declarations of one service of a Compose project.
    pub(crate) fn data_sharing_of(&self, service: &str) -> Option<DataSharing> {
        self.declarations("", |key| key == service).into_values().next()
    }

    fn declarations(
        &self,
        prefix: &str,
        is_wanted: impl Fn(&str) -> bool,
    ) -> BTreeMap<&str, DataSharing> {
        let services = self.services().chain(self.disabled.entries());
        let services = Vec::from_iter(services.map(|(key, it)| (key, self.data_mounts(it))));
        let mut writers = BTreeMap::<&DataName, BTreeSet<&str>>::new();
        for (key, mounts) in &services {
            for mount in mounts {
                writers.entry(&mount.name).or_default().insert(key);
            }
        }

        let is_optional = |key: &str| {
            !self.any_service(key)["profiles"].items().is_empty() || self.replicas(key) == Some(0)
        };
        let mut declared = BTreeMap::<&str, DataSharing>::new();
        for (key, mounts) in services.iter().filter(|(key, _)| is_wanted(key)) {
            for DataMount { source, name, audience } in mounts {
                let entry = declared.entry(key).or_default().entry((*source).to_owned());
                let origin = SharingOrigin::Files;
                let sharing =
                    entry.or_insert(Sharing { origin, audience: *audience, ..Sharing::default() });
                let is_named =
                    |peer: &&&str| *peer != key && (is_optional(key) || !is_optional(peer));
                let peers = writers[name].iter().filter(is_named);
                sharing.peers.extend(peers.map(|peer| format!("{prefix}{peer}")));
            }
        }
        declared
    }

    /// The writable data that the project's containers share with nothing outside it.
    pub fn unshared_data(&self) -> impl Iterator<Item = DataName> {
        let is_shared = |service: &YamlNode| {
            types::parse_switch(service["labels"][types::labels::SHARED_DATA].text()) == Some(true)
        };
        let services = self.services().filter(move |(_, service)| !is_shared(service));
        let mounts = services.flat_map(|(_, service)| self.data_mounts(service));
        mounts.filter(|mount| mount.audience == Audience::Peers).map(|mount| mount.name)
    }

    fn data_mounts<'a>(&'a self, service: &'a YamlNode) -> Vec<DataMount<'a>> {
        let mut all = Vec::new();
        // `volumes_from` gives a container the mounts of other services, and of theirs in turn.
        let mut pending = vec![service];
        let mut seen = BTreeSet::new();
        while let Some(service) = pending.pop() {
            let mounts = service["volumes"].items().iter().filter(|it| !it["read_only"].is_set());
            all.extend(mounts.filter_map(|mount| self.data_mount(mount)));
            let others = service["volumes_from"].texts().filter_map(|it| it.split(':').next());
            let others = others.filter(|other| seen.insert(*other));
            pending.extend(others.map(|other| self.any_service(other)));
        }
        all
    }

    fn data_mount<'a>(&'a self, mount: &'a YamlNode) -> Option<DataMount<'a>> {
        let key = Some(mount["source"].text()).filter(|it| !it.is_empty())?;
        let audience = |is_open| if is_open { Audience::Outsiders } else { Audience::Peers };
        match mount["type"].text() {
            "bind" => Some(DataMount {
                source: key,
                name: DataName::Directory(crate::path::clean(key)),
                audience: audience(mount["source"].origin != Origin::RelativePath),
            }),
            "volume" => {
                let volume = &self.root["volumes"][key];
                let source = volume["name"].text();
                let options = volume["driver_opts"].entries();
                let options: Labels = options.map(|(k, v)| (k.into(), v.text().into())).collect();
                let behind = DataName::behind_volume(&options, "");
                Some(DataMount {
                    source,
                    name: behind.unwrap_or_else(|| DataName::of_volume(source, "")),
                    audience: audience(volume["external"].is_set()),
                })
            }
            _ => None,
        }
    }
}
