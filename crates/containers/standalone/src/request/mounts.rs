//! Merges `-v`, `--mount`, `--tmpfs`, `--volumes-from` and the image's volumes into one list, in
//! which each target appears once.

use std::collections::BTreeSet;

use docker_api::object::create::{ContainerCreateConfig, HostConfig};
use types::{BindOptions, Fault, Mount, MountKind, TmpfsOptions, VolumeOptions};

use crate::MountPoint;
use crate::errors::{check_rules, failed, invalid};

/// Merges mounts. The container's own override `inherited` ones, which override the image's
/// volumes. Anonymous volumes have no name yet.
pub(crate) fn resolve(
    config: &ContainerCreateConfig,
    host: &HostConfig,
    inherited: Vec<MountPoint>,
) -> Result<Vec<MountPoint>, Fault> {
    let mut all = host.binds.iter().map(|text| parse_bind(text)).collect::<Result<Vec<_>, _>>()?;
    for mount in &host.mounts {
        check(mount)?;
        all.push(point(mount.clone(), if mount.kind == MountKind::Volume { "z" } else { "" }));
    }
    host.tmpfs.keys().try_for_each(|target| check_target(target))?;
    let mut targets = BTreeSet::new();
    for target in host.tmpfs.keys().chain(all.iter().map(|item| &item.mount.target)) {
        if !targets.insert(clean(target)) {
            return Err(invalid(format!("Duplicate mount point: {target}")));
        }
    }
    all.extend(
        inherited.into_iter().rev().filter(|item| targets.insert(item.mount.target.clone())),
    );
    for target in config.volumes.keys().map(|path| clean(path)) {
        check_target(&target)?;
        if targets.insert(target.clone()) {
            all.push(point(Mount { target, ..Mount::default() }, ""));
        }
    }
    check_rules(&[(targets.len() > MOUNTS_MAX, &format!("at most {MOUNTS_MAX} mounts"))])?;
    for item in all.iter().filter(|item| item.mount.kind == MountKind::Volume) {
        check_volume(&item.mount, &host.volume_driver)?;
    }
    Ok(all)
}

fn point(mount: Mount, mode: &str) -> MountPoint {
    let anonymous = mount.kind == MountKind::Volume && mount.source.is_empty();
    let mount = Mount { target: clean(&mount.target), ..mount };
    MountPoint { mount, mode: mode.to_owned(), anonymous }
}

/// Returns the mounts requested with `--tmpfs`.
pub(crate) fn tmpfs(host: &HostConfig) -> impl Iterator<Item = Mount> {
    host.tmpfs.iter().map(|(target, text)| {
        let words = text.split(',').filter(|word| !word.is_empty());
        let options = words.map(|word| word.splitn(2, '=').map(str::to_owned).collect()).collect();
        let tmpfs = Some(TmpfsOptions { options, ..TmpfsOptions::default() });
        Mount { kind: MountKind::Tmpfs, target: clean(target), tmpfs, ..Mount::default() }
    })
}

/// Parses `[SOURCE:]TARGET[:OPTIONS]`.
fn parse_bind(text: &str) -> Result<MountPoint, Fault> {
    let wrong = format!("invalid volume specification: '{text}'");
    let (source, target, mode) = match text.split(':').collect::<Vec<_>>()[..] {
        ["", ..] => return Err(failed(wrong)),
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, mode] => (source, target, mode),
        _ => return Err(failed(wrong)),
    };
    let words = parse_mode(mode).ok_or_else(|| failed(format!("invalid mode: {mode}")))?;
    let propagation = words.iter().find(|word| PROPAGATIONS.contains(word));
    let is_path = source.starts_with('/');
    let mount = Mount {
        kind: if is_path { MountKind::Bind } else { MountKind::Volume },
        source: if is_path { clean(source) } else { source.to_owned() },
        target: target.to_owned(),
        read_only: words.contains(&"ro"),
        bind: (is_path || propagation.is_some()).then(|| BindOptions {
            propagation: propagation.copied().unwrap_or_default().to_owned(),
            create_mountpoint: true,
            ..BindOptions::default()
        }),
        volume: (words.contains(&"nocopy"))
            .then(|| VolumeOptions { no_copy: true, ..VolumeOptions::default() }),
        ..Mount::default()
    };
    check(&mount).map_err(|reason| failed(format!("{wrong}: {reason}")))?;
    Ok(point(mount, if mode.is_empty() && !is_path { "z" } else { mode }))
}

/// Parses mount options. Each kind of option may appear once.
fn parse_mode(mode: &str) -> Option<Vec<&str>> {
    let kinds: [&[&str]; 5] = [
        &["ro", "rw"],
        &["z", "Z"],
        &["nocopy"],
        &["consistent", "cached", "delegated"],
        &PROPAGATIONS,
    ];
    let mut seen = BTreeSet::new();
    let words = mode.split_terminator(',').map(|word| {
        seen.insert(kinds.iter().position(|kind| kind.contains(&word))?).then_some(word)
    });
    words.collect()
}

/// Parses `CONTAINER[:ro]`. The flag is `true` for read-only.
pub(crate) fn parse_volumes_from(text: &str) -> Result<(&str, bool), Fault> {
    check_rules(&[(text.is_empty(), "volumes-from specification cannot be an empty string")])?;
    let (name, mode) = text.split_once(':').unwrap_or((text, ""));
    let words = parse_mode(mode).filter(|words| !words.contains(&"nocopy"));
    let words = words.ok_or_else(|| invalid(format!("invalid mode: {mode}")))?;
    Ok((name, words.contains(&"ro")))
}

pub(crate) fn invalid_mount(mount: &Mount, reason: &str) -> Fault {
    invalid(format!("invalid mount config for type \"{}\": {reason}", mount.kind.name()))
}

fn check(mount: &Mount) -> Result<(), Fault> {
    use MountKind::{Bind, Cluster, Image, Tmpfs, Volume};
    let Mount { kind, source, .. } = mount;
    let propagation = mount.bind.as_ref().map_or("", |bind| &bind.propagation);
    let of_image = mount.image.as_ref().map(|image| &image.subpath);
    let subpath = mount.volume.as_ref().map(|volume| &volume.subpath).or(of_image);
    let leaves = |path: &String| path.starts_with('/') || path.split('/').any(|part| part == "..");
    let rules = [
        (*kind == Cluster, "only services can mount cluster volumes"),
        (mount.bind.is_some() && *kind != Bind, "field BindOptions must not be specified"),
        (mount.volume.is_some() && *kind != Volume, "field VolumeOptions must not be specified"),
        (mount.image.is_some() && *kind != Image, "field ImageOptions must not be specified"),
        (mount.tmpfs.is_some() && *kind != Tmpfs, "field TmpfsOptions must not be specified"),
        (matches!(kind, Bind | Image) && source.is_empty(), "field Source must not be empty"),
        (*kind == Tmpfs && !source.is_empty(), "field Source must not be specified"),
        (*kind == Bind && !source.starts_with('/'), &relative(source)),
        (
            !propagation.is_empty() && !PROPAGATIONS.contains(&propagation),
            &format!("invalid propagation mode: {propagation}"),
        ),
        (subpath.is_some_and(leaves), "subpath must be a relative path within the volume"),
    ];
    check_target(&mount.target)
        .and(check_rules(&rules))
        .map_err(|reason| invalid_mount(mount, &reason.message))
}

fn check_target(target: &str) -> Result<(), Fault> {
    check_rules(&[
        (target.is_empty(), "field Target must not be empty"),
        (!target.starts_with('/'), &relative(target)),
        (clean(target) == "/", "invalid specification: destination can't be '/'"),
    ])
}

fn relative(path: &str) -> String {
    format!("invalid mount path: '{path}' mount path must be absolute")
}

fn check_volume(mount: &Mount, default_driver: &str) -> Result<(), Fault> {
    let name = &mount.source;
    let driver = mount.volume.as_ref().and_then(|volume| volume.driver.as_ref());
    let driver = driver.map_or(default_driver, |driver| &driver.name);
    if let Some(plugin) = types::volume_plugin(driver) {
        types::validate_plugin_name("--volume-driver", plugin)?;
    }
    match types::validate_volume_name("", name) {
        Err(reason) if !name.is_empty() => Err(invalid(format!(
            "create {name}: {reason}. If you intended to pass a host directory, use absolute path"
        ))),
        _ => Ok(()),
    }
}

/// Normalizes a path to its shortest absolute form.
fn clean(path: &str) -> String {
    base::path::clean(&format!("/{path}"))
}

const PROPAGATIONS: [&str; 6] = ["private", "rprivate", "shared", "rshared", "slave", "rslave"];
const MOUNTS_MAX: usize = 1_024;
