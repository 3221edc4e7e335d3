//! Parses `--mount`, `--secret`, `--device`, `--gpus` and `--ulimit` in Docker's syntax. An unknown
//! key is an error.

use types::{
    BindOptions, DeviceMapping, DeviceRequest, FileReference, ImageOptions, Mount, MountKind,
    SecretOrConfigId, TmpfsOptions, Ulimit,
};

use crate::flags::values::parse_bytes;

/// Splits at commas, except within quotes.
pub(crate) fn fields(text: &str) -> Result<Vec<String>, String> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut quoted = false;
    for c in text.chars() {
        match c {
            '"' => quoted = !quoted,
            ',' if !quoted => fields.push(std::mem::take(&mut field)),
            c => field.push(c),
        }
    }
    if quoted {
        return Err(format!("`{text}` has an unclosed quote"));
    }
    fields.push(field);
    Ok(fields)
}

fn flag(key: &str, value: Option<&str>) -> Result<bool, String> {
    match value {
        None | Some("1" | "true" | "on") => Ok(true),
        Some("0" | "false" | "off") => Ok(false),
        Some(other) => Err(format!("invalid value for {key}: {other}")),
    }
}

fn octal(key: &str, text: &str) -> Result<u32, String> {
    u32::from_str_radix(text, 8).map_err(|_| format!("invalid value for {key}: {text}"))
}

/// Converts the `SOURCE:TARGET` of `--volume`.
fn long_form(short: &str) -> Option<String> {
    let mut parts = short.split(':');
    let source = parts.next()?;
    let target = parts.next()?;
    let kind = if source.starts_with(['/', '.']) { "type=bind," } else { "" };
    let access = if parts.next() == Some("ro") { ",readonly" } else { "" };
    Some(format!("{kind}source={source},target={target}{access}"))
}

/// `type=bind,source=/a,target=/b,readonly`.
pub(crate) fn parse_mount(text: &str) -> Result<Mount, String> {
    let mut mount = Mount::default();
    for field in fields(text)? {
        let (key, value) = match field.split_once('=') {
            Some((key, value)) => (key.to_ascii_lowercase(), Some(value)),
            None => (field.to_ascii_lowercase(), None),
        };
        if apply_flag(&mut mount, &key, value)? {
            continue;
        }
        let Some(value) = value else {
            let example = long_form(&field).map(|it| format!(": use {it}"));
            let example = example.unwrap_or_default();
            return Err(format!("invalid field '{field}' must be a key=value pair{example}"));
        };
        apply(&mut mount, &key, value)?;
    }
    if mount.target.is_empty() {
        return Err("target is required".into());
    }
    Ok(mount)
}

/// Applies a key that needs no value. Returns `false` for any other key.
fn apply_flag(mount: &mut Mount, key: &str, value: Option<&str>) -> Result<bool, String> {
    match key {
        "readonly" | "ro" => mount.read_only = flag(key, value)?,
        "volume-nocopy" => mount.volume.get_or_insert_default().no_copy = flag(key, value)?,
        "bind-nonrecursive" => mount.bind.get_or_insert_default().non_recursive = flag(key, value)?,
        "bind-create-src" => {
            mount.bind.get_or_insert_default().create_mountpoint = flag(key, value)?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn apply(mount: &mut Mount, key: &str, value: &str) -> Result<(), String> {
    let pair = || {
        let (name, value) = value.split_once('=').unwrap_or((value, ""));
        (name.to_owned(), value.to_owned())
    };
    match key {
        "type" => {
            mount.kind = MountKind::from_name(&value.to_ascii_lowercase()).ok_or_else(|| {
                format!("type `{value}`: use volume, bind, tmpfs, image or cluster")
            })?;
        }
        "source" | "src" => mount.source = value.to_owned(),
        "target" | "dst" | "destination" => mount.target = value.to_owned(),
        "consistency" => mount.consistency = value.to_ascii_lowercase(),
        "bind-propagation" => {
            mount.bind.get_or_insert_default().propagation = value.to_ascii_lowercase();
        }
        "bind-recursive" => recursive(mount.bind.get_or_insert_default(), value)?,
        "volume-subpath" => mount.volume.get_or_insert_default().subpath = value.to_owned(),
        "volume-label" => {
            mount.volume.get_or_insert_default().labels.extend([pair()]);
        }
        "volume-driver" => {
            let driver = mount.volume.get_or_insert_default().driver.get_or_insert_default();
            driver.name = value.to_owned();
        }
        "volume-opt" => {
            let driver = mount.volume.get_or_insert_default().driver.get_or_insert_default();
            driver.options.extend([pair()]);
        }
        "image-subpath" => mount.image = Some(ImageOptions { subpath: value.to_owned() }),
        "tmpfs-size" => {
            let tmpfs: &mut TmpfsOptions = mount.tmpfs.get_or_insert_default();
            tmpfs.size_bytes = parse_bytes(value)?;
        }
        "tmpfs-mode" => mount.tmpfs.get_or_insert_default().mode = octal(key, value)?,
        _ => return Err(format!("unexpected key '{key}' in '{key}={value}'")),
    }
    Ok(())
}

fn recursive(bind: &mut BindOptions, value: &str) -> Result<(), String> {
    match value {
        "enabled" => {}
        "disabled" => bind.non_recursive = true,
        "writable" => bind.read_only_non_recursive = true,
        "readonly" => bind.read_only_force_recursive = true,
        _ => {
            return Err(format!(
                "invalid value for bind-recursive: {value}: use enabled, disabled, writable or \
                 readonly"
            ));
        }
    }
    Ok(())
}

/// Parses a secret or config reference. Its ID is looked up later.
pub(crate) fn parse_file(text: &str) -> Result<FileReference, String> {
    file_from_fields(text, &fields(text)?)
}

pub(super) fn file_from_fields(text: &str, fields: &[String]) -> Result<FileReference, String> {
    let mut file = FileReference {
        id: PLACEHOLDER_ID,
        name: String::new(),
        target: String::new(),
        uid: "0".into(),
        gid: "0".into(),
        mode: 0o444,
        in_place: false,
    };
    if let [name] = fields
        && !name.contains('=')
    {
        file.name.clone_from(name);
    } else {
        for field in fields {
            match field.split_once('=').unwrap_or((field, "")) {
                ("source" | "src", value) => file.name = value.to_owned(),
                ("target", value) => file.target = value.to_owned(),
                ("uid", value) => file.uid = value.to_owned(),
                ("gid", value) => file.gid = value.to_owned(),
                ("mode", value) => file.mode = octal("mode", value)?,
                ("in-place", _) => file.in_place = true,
                (key, _) => return Err(format!("invalid field in `{text}`: {key}")),
            }
        }
    }
    if file.name.is_empty() {
        return Err("source is required".into());
    }
    if file.target.is_empty() {
        file.target.clone_from(&file.name);
    }
    Ok(file)
}

/// Stands in for an ID that has yet to be looked up.
pub(crate) const PLACEHOLDER_ID: SecretOrConfigId = SecretOrConfigId::MIN;

/// `nofile=1024:2048`.
pub(crate) fn parse_ulimit(text: &str) -> Result<Ulimit, String> {
    let wrong = || format!("invalid ulimit argument: {text}: use a value such as nofile=1024:2048");
    let (name, amounts) = text.split_once('=').ok_or_else(wrong)?;
    let (soft, hard) = amounts.split_once(':').unwrap_or((amounts, amounts));
    let number = |text: &str| text.parse::<i64>().map_err(|_| wrong());
    Ok(Ulimit { name: name.to_owned(), soft: number(soft)?, hard: number(hard)? })
}

/// A device of the host, or one that a driver describes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Device {
    Path(DeviceMapping),
    Named(DeviceRequest),
}

/// `/dev/x:/dev/y:rwm`, or `vendor.com/class=name`.
pub(crate) fn parse_device(text: &str) -> Result<Device, String> {
    if !text.starts_with('/') && text.contains('=') {
        return Ok(Device::Named(DeviceRequest {
            driver: "cdi".into(),
            device_ids: vec![text.to_owned()],
            ..DeviceRequest::default()
        }));
    }
    let is_access = |text: &str| !text.is_empty() && text.chars().all(|c| "rwm".contains(c));
    let parts: Vec<&str> = text.split(':').collect();
    let (host, inside, access) = match parts.as_slice() {
        [host] => (*host, *host, "rwm"),
        [host, access] if is_access(access) => (*host, *host, *access),
        [host, inside] => (*host, *inside, "rwm"),
        [host, inside, access] if is_access(access) => (*host, *inside, *access),
        _ => return Err(format!("invalid device specification: {text}")),
    };
    Ok(Device::Path(DeviceMapping {
        path_on_host: host.to_owned(),
        path_in_container: inside.to_owned(),
        cgroup_permissions: access.to_owned(),
    }))
}

/// As `docker run --gpus`: `all`, `2`, `device=0,1`, with `driver=` and `capabilities=` on request.
pub(crate) fn parse_gpus(text: &str) -> Result<DeviceRequest, String> {
    let wrong = || {
        format!("`{text}` is not a valid GPU request: use all, a count such as 2, or device=0,1")
    };
    let mut request =
        DeviceRequest { capabilities: vec![vec!["gpu".into()]], ..DeviceRequest::default() };
    let mut key = "count";
    for part in text.replace('"', "").split(',') {
        // Devices are separated by the same sign as the fields.
        let value = match part.split_once('=') {
            Some((name, value)) => {
                key = name.trim();
                value
            }
            None => part,
        };
        match key {
            "count" if value == "all" => request.count = -1,
            "count" => request.count = value.parse().map_err(|_| wrong())?,
            "device" => request.device_ids.push(value.to_owned()),
            "driver" => request.driver = value.to_owned(),
            "capabilities" => request.capabilities[0].push(value.to_owned()),
            _ => return Err(wrong()),
        }
    }
    // Docker's default.
    if request.count == 0 && request.device_ids.is_empty() {
        request.count = 1;
    }
    Ok(request)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_are_read_as_dockers() {
        let mount = parse_mount("type=bind,src=/a,dst=/b,ro,bind-propagation=rslave").unwrap();
        assert_eq!(
            (mount.kind, mount.source.as_str(), mount.read_only),
            (MountKind::Bind, "/a", true)
        );
        assert_eq!(mount.bind.unwrap().propagation, "rslave");
        let text = "source=d,target=/d,volume-nocopy,volume-label=a=b,\"volume-opt=o=addr=1,rw\"";
        let volume = parse_mount(text).unwrap().volume.unwrap();
        assert_eq!((volume.no_copy, volume.labels["a"].as_str()), (true, "b"));
        assert_eq!(volume.driver.unwrap().options["o"], "addr=1,rw");
        let tmpfs = parse_mount("type=tmpfs,target=/t,tmpfs-size=1m,tmpfs-mode=1770").unwrap();
        assert_eq!(
            tmpfs.tmpfs.unwrap(),
            TmpfsOptions { size_bytes: 1 << 20, mode: 0o1770, options: vec![] }
        );
        for (text, words) in [
            ("type=bind,source=/a", "target is required"),
            ("type=npipe,target=/a", "use volume, bind"),
            ("target=/a,smell=x", "unexpected key 'smell'"),
            ("target=/a,source", "must be a key=value pair"),
            ("/srv:/data:ro", "use type=bind,source=/srv,target=/data,readonly"),
            ("target=/a,ro=maybe", "invalid value for ro"),
        ] {
            assert!(parse_mount(text).unwrap_err().contains(words), "{text}");
        }
    }

    #[test]
    fn secrets_have_a_short_and_a_long_form() {
        let short = parse_file("key").unwrap();
        assert_eq!((short.name.as_str(), short.target.as_str(), short.mode), ("key", "key", 0o444));
        let long = parse_file("source=key,target=/etc/k,uid=1,gid=2,mode=0400,in-place").unwrap();
        assert_eq!((long.target.as_str(), long.uid.as_str(), long.mode), ("/etc/k", "1", 0o400));
        assert!(long.in_place);
        assert!(parse_file("target=x").is_err() && parse_file("source=a,x=1").is_err());
    }

    #[test]
    fn limits_and_devices() {
        assert_eq!(parse_ulimit("nofile=5").unwrap().hard, 5);
        assert!(parse_ulimit("nofile").is_err() && parse_ulimit("nofile=x").is_err());
        let path = |text: &str| match parse_device(text) {
            Ok(Device::Path(device)) => (device.path_in_container, device.cgroup_permissions),
            other => panic!("{text}: {other:?}"),
        };
        assert_eq!(path("/dev/a:r"), ("/dev/a".into(), "r".into()));
        assert_eq!(path("/dev/a:/dev/b"), ("/dev/b".into(), "rwm".into()));
        assert!(parse_device("/a:/b:x").is_err());
        assert!(matches!(parse_device("vendor.com/gpu=0"), Ok(Device::Named(_))));
        for (text, count, ids) in [
            ("all", -1, &[][..]),
            ("2", 2, &[]),
            ("device=0,1", 0, &["0", "1"]),
            ("\"device=GPU-7\",driver=nvidia", 0, &["GPU-7"]),
            ("driver=nvidia", 1, &[]),
        ] {
            let request = parse_gpus(text).unwrap();
            assert_eq!(
                (request.count, &request.device_ids[..]),
                (count, &ids.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>()[..]),
                "{text}"
            );
        }
        assert!(parse_gpus("many").is_err() && parse_gpus("size=3").is_err());
    }
}
