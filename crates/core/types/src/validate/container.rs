//! Validates the container spec of a service.
//!
//! Template placeholders are only expanded on the node, so their values can't be validated here.
//! Fields that older managers reject stay rejected until all managers are upgraded.

use std::collections::BTreeSet;

use base::Nanos;

use super::{
    needs_upgrade, network, validate_duration, validate_labels, validate_list, validate_text,
};
use crate::limits::{LIST_ENTRIES_MAX, MEMORY_BYTES_MIN};
use crate::replay::Gate;
use crate::{
    BindOptions, Capability, ContainerSpec, DeviceRequest, Fault, FileReference, Healthcheck,
    HostOptions, ImageName, Mount, MountKind, Privileges, TaskResources, Ulimit,
};

impl ContainerSpec {
    pub(super) fn validate(&self, level: u32) -> Result<(), Fault> {
        if self.image.trim().is_empty() {
            return Err(Fault::invalid("image", "must not be empty")
                .hint("specify an image, such as nginx:1"));
        }
        ImageName::parse(&self.image)?;
        validate_labels("--container-label", &self.labels)?;
        self.validate_sandbox(level)?;
        for (field, list) in [
            ("--entrypoint", &self.command),
            ("args", &self.args),
            ("--env", &self.env),
            ("--cap-add", &self.cap_add),
            ("--cap-drop", &self.cap_drop),
            ("--group", &self.groups),
        ] {
            validate_list(field, list)?;
        }
        for entry in &self.env {
            validate_env(entry)?;
        }
        for capability in self.cap_add.iter().chain(&self.cap_drop) {
            validate_capability(capability)?;
        }
        if !self.workdir.is_empty() && !self.workdir.starts_with('/') {
            return Err(Fault::invalid("--workdir", "must be an absolute path"));
        }
        validate_hostname(&self.hostname)?;
        validate_text("--user", &self.user)?;
        validate_signal(&self.stop_signal)?;
        validate_duration("--stop-grace-period", self.stop_grace())?;
        network::validate_extra_hosts(&self.hosts, level)?;
        self.dns.as_ref().map_or(Ok(()), network::validate_dns)?;
        self.validate_format_level(level)?;
        validate_mounts(&self.mounts)?;
        if !Gate::Csi.is_in(level) && self.has_csi_mounts() {
            return Err(needs_upgrade("--mount"));
        }
        if !Gate::Plugins.is_in(level) && self.mounts.iter().any(|it| it.plugin().is_some()) {
            return Err(needs_upgrade("--mount"));
        }
        self.healthcheck.as_ref().map_or(Ok(()), |check| validate_healthcheck(check, level))?;
        validate_files("secret", &self.secrets, level)?;
        validate_files("config", &self.configs, level)?;
        for (name, value) in &self.sysctls {
            validate_text("--sysctl", value)?;
            if !name.contains(['.', '/']) || name.contains(char::is_whitespace) {
                let message = format!("`{name}` is not a kernel parameter");
                return Err(Fault::invalid("--sysctl", message).hint("use net.core.somaxconn=512"));
            }
        }
        self.ulimits.iter().try_for_each(validate_ulimit)?;
        if !(-1_000..=1_000).contains(&self.oom_score_adj) {
            return Err(Fault::invalid("--oom-score-adj", "must be between -1000 and 1000"));
        }
        self.privileges.as_ref().map_or(Ok(()), validate_privileges)?;
        if !matches!(self.isolation.as_str(), "" | "default") {
            let message = format!(
                "`{}` is only supported on Windows, and Shoal nodes run Linux",
                self.isolation
            );
            return Err(Fault::invalid("--isolation", message));
        }
        validate_host_options(&self.host)
    }

    /// Rejects fields that managers of the first release don't support, if `level` is theirs.
    fn validate_format_level(&self, level: u32) -> Result<(), Fault> {
        let is_template = |text: &String| text.contains("{{");
        let newer = [
            (self.init.is_some(), "--init"),
            (!self.groups.is_empty(), "--group"),
            (self.tty, "--tty"),
            (self.open_stdin, "OpenStdin"),
            (!self.mounts.is_empty(), "--mount"),
            (self.healthcheck.is_some(), "--health-cmd"),
            (!self.secrets.is_empty(), "--secret"),
            (!self.configs.is_empty(), "--config"),
            (!self.sysctls.is_empty(), "--sysctl"),
            (!self.ulimits.is_empty(), "--ulimit"),
            (self.oom_score_adj != 0, "--oom-score-adj"),
            (self.privileges.is_some(), "--security-opt"),
            (!self.isolation.is_empty(), "--isolation"),
            (self.host != HostOptions::default(), "HostConfig"),
            (!self.registry_auth.0.is_empty(), "--with-registry-auth"),
            (is_template(&self.hostname), "--hostname"),
            (self.env.iter().any(is_template), "--env"),
        ];
        match newer.iter().find(|(present, _)| *present && !Gate::FullSpecs.is_in(level)) {
            Some((_, field)) => Err(needs_upgrade(field)),
            None => Ok(()),
        }
    }
}

fn validate_env(entry: &str) -> Result<(), Fault> {
    if entry.is_empty() || entry.starts_with('=') {
        return Err(Fault::invalid("--env", format!("`{entry}` has no name: use NAME=value")));
    }
    Ok(())
}

fn validate_hostname(hostname: &str) -> Result<(), Fault> {
    if hostname.contains("{{") {
        return validate_text("--hostname", hostname);
    }
    let label = |part: &str| {
        (1..=63).contains(&part.len())
            && part.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
    };
    if hostname.is_empty() || (hostname.len() <= 64 && hostname.split('.').all(label)) {
        return Ok(());
    }
    Err(Fault::invalid("--hostname", "must be DNS labels joined by dots, at most 64 characters"))
}

/// Managers of every release must agree on the result, so this can't be as exact as
/// [`crate::signal_number`].
fn validate_signal(signal: &str) -> Result<(), Fault> {
    let name = signal.trim_start_matches("SIG");
    let number = signal.parse::<u8>().is_ok_and(|n| (1..=64).contains(&n));
    let realtime = name.starts_with("RTMIN") || name.starts_with("RTMAX");
    if signal.is_empty() || number || realtime || crate::signal::NAMES.contains(&name) {
        return Ok(());
    }
    Err(Fault::invalid("--stop-signal", format!("`{signal}` is not a signal"))
        .hint("use a value such as SIGTERM, INT or 15"))
}

fn validate_capability(text: &str) -> Result<(), Fault> {
    match Capability::parse(text) {
        Some(_) => Ok(()),
        None => {
            Err(Fault::invalid("--cap-add or --cap-drop", format!("`{text}` is not a capability"))
                .hint("use a value such as NET_ADMIN, CAP_SYS_TIME or ALL"))
        }
    }
}

fn validate_mounts(mounts: &[Mount]) -> Result<(), Fault> {
    let wrong = |message: String| Fault::invalid("--mount", message);
    if mounts.len() > LIST_ENTRIES_MAX {
        return Err(wrong(format!("at most {LIST_ENTRIES_MAX} mounts are allowed")));
    }
    let mut targets = BTreeSet::new();
    for mount in mounts {
        validate_mount(mount)?;
        let target = mount.target.trim_end_matches('/');
        if target.is_empty() {
            return Err(wrong("target must not be /".into()));
        }
        if !targets.insert(target) {
            return Err(wrong(format!("ContainerSpec: duplicate mount point: {}", mount.target)));
        }
    }
    Ok(())
}

fn validate_mount(mount: &Mount) -> Result<(), Fault> {
    let wrong = |message: String| Err(Fault::invalid("--mount", message));
    for text in [&mount.source, &mount.target] {
        validate_text("--mount", text)?;
    }
    if !mount.target.starts_with('/') && !mount.target.starts_with("{{") {
        let text = format!("invalid mount target, must be an absolute path: {}", mount.target);
        return wrong(text);
    }
    let kind = mount.kind;
    for (given, of) in [
        (mount.bind.is_some(), MountKind::Bind),
        (mount.volume.is_some(), MountKind::Volume),
        (mount.image.is_some(), MountKind::Image),
        (mount.tmpfs.is_some(), MountKind::Tmpfs),
    ] {
        if given && of != kind {
            return wrong(format!("cannot mix options of {} with type {}", of.name(), kind.name()));
        }
    }
    match kind {
        MountKind::Bind if !mount.source.starts_with('/') && !mount.source.starts_with("{{") => {
            wrong(format!("invalid bind mount source, must be an absolute path: {}", mount.source))
        }
        MountKind::Bind => validate_bind(mount.bind.as_ref().unwrap_or(&BindOptions::default())),
        MountKind::Volume => validate_volume(mount),
        MountKind::Tmpfs if !mount.source.is_empty() => {
            wrong("a tmpfs mount cannot have a source: remove it".into())
        }
        MountKind::Tmpfs => match mount.tmpfs.as_ref().map_or(0, |options| options.mode) {
            0..=0o7777 => Ok(()),
            mode => wrong(format!("tmpfs-mode {mode:o} is not a mode: use a value such as 1770")),
        },
        MountKind::Image if mount.source.is_empty() => {
            wrong("specify the image: type=image,source=IMAGE,target=PATH".into())
        }
        MountKind::Image => ImageName::parse(&mount.source).map(drop),
        MountKind::Cluster => mount.validate_csi_source(),
    }
}

fn validate_bind(options: &BindOptions) -> Result<(), Fault> {
    let known = ["", "private", "rprivate", "shared", "rshared", "slave", "rslave"];
    if known.contains(&options.propagation.as_str()) {
        return Ok(());
    }
    let message = format!("`{}` is not a valid bind-propagation", options.propagation);
    Err(Fault::invalid("--mount", message)
        .hint("use rprivate, private, rshared, shared, rslave or slave"))
}

fn validate_volume(mount: &Mount) -> Result<(), Fault> {
    let options = mount.volume.clone().unwrap_or_default();
    validate_labels("--mount", &options.labels)?;
    if let Some(name) = mount.plugin() {
        crate::validate_plugin_name("--mount", name)?;
    }
    if options.subpath.split('/').any(|part| part == "..") || options.subpath.starts_with('/') {
        return Err(Fault::invalid(
            "--mount",
            "volume-subpath must be a directory inside the volume",
        ));
    }
    match mount.source.is_empty() || mount.source.contains("{{") {
        true => Ok(()),
        false => validate_volume_name("--mount", &mount.source),
    }
}

/// Rejects an invalid volume name.
pub fn validate_volume_name(field: &str, name: &str) -> Result<(), Fault> {
    let inner = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let begins_well = name.bytes().next().is_some_and(|first| first.is_ascii_alphanumeric());
    if begins_well && name.len() > 1 && name.len() <= 255 && name.bytes().all(inner) {
        return Ok(());
    }
    let message = match name.len() {
        0 | 1 => "volume name is too short, names should be at least two alphanumeric \
                  characters"
            .to_owned(),
        256.. => "volume name is too long, at most 255 characters".to_owned(),
        _ => format!(
            "\"{name}\" includes invalid characters for a local volume name, only \
             \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are allowed"
        ),
    };
    Err(Fault::invalid(field, message).hint("to mount a host path, use type=bind"))
}

fn validate_healthcheck(check: &Healthcheck, level: u32) -> Result<(), Fault> {
    validate_list("--health-cmd", &check.test)?;
    let times = [
        ("--health-interval", check.interval),
        ("--health-timeout", check.timeout),
        ("--health-start-period", check.start_period),
        ("--health-start-interval", check.start_interval),
    ];
    for (field, length) in times {
        validate_duration(field, length.as_millis())?;
        if !Gate::ExactSpecs.is_in(level) && length.split().1 > 0 {
            return Err(needs_upgrade(field));
        }
    }
    let words: Vec<&str> = check.test.iter().map(String::as_str).collect();
    match words.as_slice() {
        [] | ["" | "CMD", _, ..] | ["CMD-SHELL", _] => Ok(()),
        ["NONE"] if check.retries == 0 && times.iter().all(|(_, time)| *time == Nanos::ZERO) => {
            Ok(())
        }
        ["NONE"] => Err(Fault::invalid(
            "--no-healthcheck",
            "--no-healthcheck conflicts with --health-* options",
        )),
        [first, ..] => {
            let message = format!("a test cannot start with `{first}`");
            Err(Fault::invalid("--health-cmd", message)
                .hint("use CMD followed by a command, CMD-SHELL followed by one string, or NONE"))
        }
    }
}

fn validate_files(kind: &str, files: &[FileReference], level: u32) -> Result<(), Fault> {
    let field = format!("--{kind}");
    if files.len() > LIST_ENTRIES_MAX {
        return Err(Fault::invalid(field, format!("at most {LIST_ENTRIES_MAX} are allowed")));
    }
    let mut targets: Vec<(&str, &str)> = Vec::new();
    for file in files {
        let target = file.target.as_str();
        validate_text(&field, target)?;
        let last = target.rsplit('/').next().unwrap_or_default();
        if ["", ".", ".."].contains(&last) {
            let message = format!("`{target}` is not a valid file name");
            return Err(Fault::invalid(field, message));
        }
        // It stays in the container, whose root has nothing above it.
        if !Gate::ExactSpecs.is_in(level) && target.split('/').any(|part| part == "..") {
            return Err(needs_upgrade(&field));
        }
        for (what, number) in [("uid", &file.uid), ("gid", &file.gid)] {
            if number.parse::<u32>().is_err() {
                let message = format!("{what} `{number}` must be a number");
                return Err(Fault::invalid(field, message));
            }
        }
        if file.mode > 0o7777 {
            let message = format!("mode {:o} is not a mode: use a value such as 0440", file.mode);
            return Err(Fault::invalid(field, message));
        }
        if let Some((other, _)) = targets.iter().find(|(_, taken)| *taken == target) {
            let message = format!(
                "{kind} references '{other}' and '{}' have a conflicting target: '{target}'",
                file.name
            );
            return Err(Fault::invalid(field, message));
        }
        targets.push((&file.name, target));
    }
    Ok(())
}

fn validate_ulimit(limit: &Ulimit) -> Result<(), Fault> {
    let wrong = |message| Err(Fault::invalid("--ulimit", message));
    if !ULIMITS.contains(&limit.name.as_str()) {
        return wrong(format!("invalid ulimit type: {}", limit.name));
    }
    if limit.soft < -1 || limit.hard < -1 {
        return wrong(format!("{}: the lowest value is -1, which means unlimited", limit.name));
    }
    if limit.hard != -1 && (limit.soft == -1 || limit.soft > limit.hard) {
        return wrong(format!(
            "ulimit soft limit must be less than or equal to hard limit: {} > {}",
            limit.soft, limit.hard
        ));
    }
    Ok(())
}

fn validate_privileges(privileges: &Privileges) -> Result<(), Fault> {
    let wrong = |message: String| Err(Fault::invalid("--security-opt", message));
    match (privileges.seccomp_mode.as_str(), privileges.seccomp_profile.is_empty()) {
        ("" | "default" | "unconfined", true) | ("custom", false) => {}
        ("custom", true) => return wrong("seccomp mode custom requires a profile".into()),
        ("" | "default" | "unconfined", false) => {
            return wrong("a seccomp profile requires the mode custom".into());
        }
        (mode, _) => {
            return wrong(format!("seccomp: mode `{mode}`: use default, unconfined or custom"));
        }
    }
    if privileges.seccomp_profile.len() > SECCOMP_BYTES_MAX {
        return wrong(format!("a seccomp profile must be at most {SECCOMP_BYTES_MAX} bytes"));
    }
    match (privileges.apparmor_mode.as_str(), privileges.apparmor_profile.is_empty()) {
        ("" | "default" | "disabled", true) | ("custom", false) => Ok(()),
        (mode, _) => wrong(format!(
            "apparmor: mode `{mode}`: use default, disabled, or custom with the name of a profile"
        )),
    }
}

fn validate_host_options(host: &HostOptions) -> Result<(), Fault> {
    for device in &host.devices {
        let paths = [&device.path_on_host, &device.path_in_container];
        let letters = &device.cgroup_permissions;
        if !device.path_on_host.starts_with('/')
            || paths.iter().any(|path| path.contains('\0'))
            || !letters.chars().all(|letter| "rwm".contains(letter))
        {
            let message = format!("`{}` is not a device", device.path_on_host);
            return Err(Fault::invalid("--device", message).hint("use /dev/x:/dev/y:rwm"));
        }
    }
    for rule in &host.device_cgroup_rules {
        if !is_device_rule(rule) {
            let message = format!("invalid device cgroup format '{rule}'");
            return Err(Fault::invalid("--device-cgroup-rule", message).hint("use c 10:200 rwm"));
        }
    }
    host.device_requests.iter().try_for_each(DeviceRequest::validate)?;
    for (field, mode, known) in [
        ("--pid", &host.pid_mode, &["", "host"][..]),
        ("--ipc", &host.ipc_mode, &["", "private", "shareable", "none", "host"]),
        ("--uts", &host.uts_mode, &["", "host"]),
    ] {
        if !known.contains(&mode.as_str()) {
            let message = format!("`{mode}` is not a mode: use {}", known[1..].join(", "));
            return Err(Fault::invalid(field, message));
        }
    }
    for (field, list) in
        [("--cpuset-cpus", &host.cpuset_cpus), ("--cpuset-mems", &host.cpuset_mems)]
    {
        let fits = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            matches!((first.parse::<u32>(), last.parse::<u32>()), (Ok(a), Ok(b)) if a <= b)
        };
        if !list.is_empty() && !list.split(',').all(fits) {
            return Err(Fault::invalid(field, format!("`{list}` is not a list such as 0-2,7")));
        }
    }
    if let Some(key) = host.storage_opt.keys().find(|key| *key != "size") {
        return Err(Fault::invalid("--storage-opt", format!("`{key}`: only size is supported")));
    }
    host.layer_size()?;
    match host.shm_size {
        0 | 4_096..=0x1000_0000_0000 => Ok(()),
        size => Err(Fault::invalid("--shm-size", format!("{size} bytes: must be at least 4096"))
            .hint(if size < 4_096 { crate::small_size_hint(size) } else { String::new() })),
    }
}

fn is_device_rule(rule: &str) -> bool {
    let words: Vec<&str> = rule.split(' ').collect();
    let [kind, numbers, access] = words.as_slice() else { return false };
    let number = |text: &str| text == "*" || text.parse::<u32>().is_ok();
    matches!(*kind, "a" | "b" | "c")
        && numbers.split_once(':').is_some_and(|(major, minor)| number(major) && number(minor))
        && !access.is_empty()
        && access.chars().all(|letter| "rwm".contains(letter))
}

pub(super) fn validate_swap(resources: &TaskResources, level: u32) -> Result<(), Fault> {
    let limit = resources.limits.memory_bytes;
    let swap = resources.swap_bytes;
    if !Gate::FullSpecs.is_in(level) && (swap.is_some() || resources.memory_swappiness.is_some()) {
        return Err(needs_upgrade("--memory-swap"));
    }
    if swap.is_some_and(|swap| swap < -1) {
        return Err(Fault::invalid("--memory-swap", "must be a size, or -1 for unlimited"));
    }
    if swap.is_some_and(|swap| swap != 0) && limit < MEMORY_BYTES_MIN {
        let message = "memory swap provided, but no memory-limit was set: add --limit-memory";
        return Err(Fault::invalid("--memory-swap", message));
    }
    if resources.memory_swappiness.is_some_and(|value| !(-1..=100).contains(&value)) {
        return Err(Fault::invalid("--memory-swappiness", "must be between 0 and 100"));
    }
    Ok(())
}

const ULIMITS: [&str; 15] = [
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];

/// Docker's own profile has 13 kB.
const SECCOMP_BYTES_MAX: usize = 256 * 1024;
