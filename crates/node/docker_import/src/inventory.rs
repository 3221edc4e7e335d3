//! Describes Docker's volumes, containers, images and secrets on this host, and reads a secret.
//!
//! Docker's API doesn't return secrets, but each running task has its own in a tmpfs below Docker's
//! data root.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use replication::LocalCopy;
use runtime::ContainerRuntime;
use serde_json::Value as Json;
use swarm_import::json::{id_of, items, name_of, text};
use swarm_import::{DockerContainer, DockerVolume, NodeInventory};
use types::{Fault, SensitiveBytes};

use crate::directories::VolumeDirectories;
use crate::{blocking, dockerd, failed};

pub async fn observe_inventory(runtime: ContainerRuntime) -> Result<NodeInventory, Fault> {
    let info = dockerd::get("/info").await?;
    let containers = dockerd::get("/containers/json").await?;
    let volumes = dockerd::get("/volumes").await?;
    let images = dockerd::get("/images/json").await?;

    blocking(move || {
        let root = text(&info["DockerRootDir"]);
        let volumes = items(&volumes["Volumes"]);
        let directories = VolumeDirectories::resolve(volumes);
        let own = runtime.volumes().list().map_err(|error| failed(error.to_string()))?;
        let socket = runtime.options().run_dir.join(runtime::API_SOCKET);

        Ok(NodeInventory {
            swarm_node: text(&info["Swarm"]["NodeID"]).to_owned(),
            docker_root: root.to_owned(),
            shoal_socket: socket.display().to_string(),
            docker_free_bytes: free_bytes(&Path::new(root).join("volumes"))?,
            shoal_free_bytes: free_bytes(runtime.volumes().dir())?,
            remaps_users: Some(
                items(&info["SecurityOptions"]).iter().any(|it| it == "name=userns"),
            ),
            volumes: volumes.iter().filter_map(|it| describe_volume(it, &directories)).collect(),
            shoal_volumes: own.into_iter().map(|volume| volume.name).collect(),
            containers: items(&containers).iter().map(|it| describe(it, &directories)).collect(),
            secrets: secret_files(&info, &containers).into_keys().collect(),
            images: items(&images).iter().flat_map(image_names).collect(),
        })
    })
    .await
}

/// Unlike the inventory, this measures no volumes, so it is fast enough for polling.
pub async fn observe_containers() -> Result<Vec<DockerContainer>, Fault> {
    let containers = dockerd::get("/containers/json").await?;
    Ok(items(&containers).iter().map(|it| describe(it, &VolumeDirectories::default())).collect())
}

/// Returns the IDs of Shoal's tasks that have an anonymous volume, even an empty one.
pub async fn find_anonymous_data(runtime: ContainerRuntime) -> Result<Vec<String>, Fault> {
    blocking(move || {
        let store = runtime.volumes();
        let volumes = store.list().map_err(|error| failed(error.to_string()))?;
        let names: Vec<String> =
            volumes.into_iter().filter(|it| it.anonymous).map(|it| it.name).collect();

        let mut containers = runtime.containers();
        containers.retain(|it| it.task_volumes.iter().any(|volume| names.contains(&volume.name)));
        Ok(containers
            .into_iter()
            .filter_map(|mut it| it.labels.remove("com.docker.swarm.task.id"))
            .collect())
    })
    .await
}

/// Reads the Swarm secret with this ID from a running task.
pub async fn read_secret(id: String) -> Result<SensitiveBytes, Fault> {
    let info = dockerd::get("/info").await?;
    let containers = dockerd::get("/containers/json").await?;

    blocking(move || {
        let missing = || failed("no running task has the secret").hint("supply it with --secret");
        let path = secret_files(&info, &containers).remove(&id).ok_or_else(missing)?;
        read_file(&path).map_err(|error| failed(format!("{}: {error}", path.display())))
    })
    .await
}

fn read_file(path: &Path) -> io::Result<SensitiveBytes> {
    let file = safefs::open_regular(safefs::open(path)?, OFlag::empty())?;
    let mut content = SensitiveBytes::default();
    file.take(SECRET_READ_BYTES_MAX).read_to_end(&mut content.0)?;
    Ok(content)
}

/// Returns a file for each secret's ID.
fn secret_files(info: &Json, containers: &Json) -> BTreeMap<String, PathBuf> {
    let root = Path::new(text(&info["DockerRootDir"])).join("containers");
    let directories =
        items(containers).iter().map(|it| root.join(id_of(it)).join("mounts/secrets"));
    let files = directories.flat_map(fs::read_dir).flatten().flatten();
    files.map(|file| (file.file_name().to_string_lossy().into_owned(), file.path())).collect()
}

/// Returns each name of an image, with the image's ID.
fn image_names(image: &Json) -> Vec<(String, String)> {
    let names = items(&image["RepoTags"]).iter().chain(items(&image["RepoDigests"]));
    // With the containerd image store, `RepoTags` also has names such as `NAME:TAG@sha256:…`.
    let names = names.chain([&image["Id"]]).map(text);
    let names = names.map(|name| name.find('@').map_or(name, |at| &name[at..]));
    names.map(|name| (name.to_owned(), id_of(image).to_owned())).collect()
}

/// Leaves out a volume whose directory is missing.
fn describe_volume(
    volume: &Json,
    directories: &VolumeDirectories,
) -> Option<(String, DockerVolume)> {
    let name = name_of(volume);
    let directory = directories.get(name);
    let mut described = DockerVolume {
        is_from_plugin: volume["Driver"] != "local",
        has_options: dockerd::has_options(volume),
        options: Some(dockerd::string_map(&volume["Options"])),
        directory: directory.map(|it| it.display().to_string()).unwrap_or_default(),
        ..DockerVolume::default()
    };
    if dockerd::is_plain(volume) {
        described.has_own_disk = safefs::mount::is_mounted(directory?);
        described.bytes = safefs::size_without_holes(directory?);
        described.copy_obstacle = match directories.mount_inside(directory?) {
            Some(point) => Some(format!("a file system is mounted on {}", point.display())),
            None => LocalCopy::find_obstacle(directory?),
        };
    }
    Some((name.to_owned(), described))
}

fn describe(container: &Json, directories: &VolumeDirectories) -> DockerContainer {
    let networks = container["NetworkSettings"]["Networks"].as_object();
    let names = items(&container["Mounts"]).iter().filter_map(|it| it["Name"].as_str());
    let reached_volumes = directories.reached_by(container);

    DockerContainer {
        name: dockerd::container_name(container).to_owned(),
        service: text(&container["Labels"]["com.docker.swarm.service.name"]).to_owned(),
        volumes: names.map(str::to_owned).chain(reached_volumes.iter().cloned()).collect(),
        reached_volumes,
        missing_sources: directories.missing_sources(container),
        networks: networks.into_iter().flat_map(|all| all.keys().cloned()).collect(),
    }
}

fn free_bytes(directory: &Path) -> Result<u64, Fault> {
    replication::free_bytes(directory)
        .map_err(|error| failed(format!("cannot measure {}: {error}", directory.display())))
}

/// This is more than a secret may have, so the leader rejects a file that was cut short.
const SECRET_READ_BYTES_MAX: u64 = 2 << 20;
