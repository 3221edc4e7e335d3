//! Conversions of `ContainerSpec` and everything in it.

use base::{Millis, Nanos};
use types::{
    BindOptions, ContainerSpec, DeviceMapping, DeviceRequest, DnsConfig, Fault, FileReference,
    Healthcheck, HostOptions, ImageOptions, Mount, MountKind, Privileges, RedactedString, Selinux,
    TmpfsOptions, Ulimit, VolumeDriver, VolumeOptions,
};

use super::id;
use crate::{id_bytes, v1};

impl From<&ContainerSpec> for v1::ContainerSpec {
    fn from(spec: &ContainerSpec) -> Self {
        Self {
            image: spec.image.clone(),
            labels: spec.labels.clone(),
            command: spec.command.clone(),
            args: spec.args.clone(),
            hostname: spec.hostname.clone(),
            env: spec.env.clone(),
            workdir: spec.workdir.clone(),
            user: spec.user.clone(),
            groups: spec.groups.clone(),
            read_only: spec.read_only,
            stop_signal: spec.stop_signal.clone(),
            stop_grace_ms: spec.stop_grace.map(|grace| grace.0),
            cap_add: spec.cap_add.clone(),
            cap_drop: spec.cap_drop.clone(),
            tty: spec.tty,
            open_stdin: spec.open_stdin,
            init: spec.init,
            mounts: spec.mounts.iter().map(Into::into).collect(),
            healthcheck: spec.healthcheck.as_ref().map(Into::into),
            hosts: spec.hosts.clone(),
            dns: spec.dns.as_ref().map(|dns| v1::DnsConfig {
                nameservers: dns.nameservers.clone(),
                search: dns.search.clone(),
                options: dns.options.clone(),
            }),
            secrets: spec.secrets.iter().map(Into::into).collect(),
            configs: spec.configs.iter().map(Into::into).collect(),
            sysctls: spec.sysctls.clone(),
            ulimits: spec.ulimits.iter().map(Into::into).collect(),
            oom_score_adj: spec.oom_score_adj,
            privileges: spec.privileges.as_ref().map(Into::into),
            isolation: spec.isolation.clone(),
            registry_auth: spec.registry_auth.0.clone(),
            host: (spec.host != HostOptions::default()).then(|| (&spec.host).into()),
        }
    }
}

impl TryFrom<v1::ContainerSpec> for ContainerSpec {
    type Error = Fault;

    fn try_from(spec: v1::ContainerSpec) -> Result<Self, Fault> {
        Ok(Self {
            image: spec.image,
            labels: spec.labels,
            command: spec.command,
            args: spec.args,
            hostname: spec.hostname,
            env: spec.env,
            workdir: spec.workdir,
            user: spec.user,
            groups: spec.groups,
            read_only: spec.read_only,
            stop_signal: spec.stop_signal,
            stop_grace: spec.stop_grace_ms.map(Millis),
            cap_add: spec.cap_add,
            cap_drop: spec.cap_drop,
            tty: spec.tty,
            open_stdin: spec.open_stdin,
            init: spec.init,
            mounts: spec.mounts.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            healthcheck: spec.healthcheck.map(Into::into),
            hosts: spec.hosts,
            dns: spec.dns.map(|dns| DnsConfig {
                nameservers: dns.nameservers,
                search: dns.search,
                options: dns.options,
            }),
            secrets: spec.secrets.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            configs: spec.configs.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            sysctls: spec.sysctls,
            ulimits: spec.ulimits.into_iter().map(Into::into).collect(),
            oom_score_adj: spec.oom_score_adj,
            privileges: spec.privileges.map(Into::into),
            isolation: spec.isolation,
            registry_auth: RedactedString(spec.registry_auth),
            host: spec.host.map(Into::into).unwrap_or_default(),
        })
    }
}

same!(Ulimit: name, soft, hard);
same!(BindOptions: propagation, non_recursive, create_mountpoint, read_only_non_recursive,
    read_only_force_recursive);
same!(VolumeDriver: name, options);
same!(ImageOptions: subpath);
same!(Selinux: disable, user, role, kind, level);
same!(DeviceMapping: path_on_host, path_in_container, cgroup_permissions);

impl From<&Healthcheck> for v1::Healthcheck {
    fn from(check: &Healthcheck) -> Self {
        let (interval_ms, interval_ns) = check.interval.split();
        let (timeout_ms, timeout_ns) = check.timeout.split();
        let (start_period_ms, start_period_ns) = check.start_period.split();
        let (start_interval_ms, start_interval_ns) = check.start_interval.split();
        Self {
            test: check.test.clone(),
            interval_ms,
            timeout_ms,
            retries: check.retries,
            start_period_ms,
            start_interval_ms,
            interval_ns,
            timeout_ns,
            start_period_ns,
            start_interval_ns,
        }
    }
}

impl From<v1::Healthcheck> for Healthcheck {
    fn from(check: v1::Healthcheck) -> Self {
        Self {
            test: check.test,
            interval: Nanos::from_parts(check.interval_ms, check.interval_ns),
            timeout: Nanos::from_parts(check.timeout_ms, check.timeout_ns),
            retries: check.retries,
            start_period: Nanos::from_parts(check.start_period_ms, check.start_period_ns),
            start_interval: Nanos::from_parts(check.start_interval_ms, check.start_interval_ns),
        }
    }
}

impl From<&Mount> for v1::Mount {
    fn from(mount: &Mount) -> Self {
        Self {
            kind: mount.kind.name().to_owned(),
            source: mount.source.clone(),
            target: mount.target.clone(),
            read_only: mount.read_only,
            consistency: mount.consistency.clone(),
            bind: mount.bind.as_ref().map(Into::into),
            volume: mount.volume.as_ref().map(Into::into),
            image: mount.image.as_ref().map(Into::into),
            tmpfs: mount.tmpfs.as_ref().map(Into::into),
        }
    }
}

impl TryFrom<v1::Mount> for Mount {
    type Error = Fault;

    fn try_from(mount: v1::Mount) -> Result<Self, Fault> {
        let kind = MountKind::from_name(&mount.kind).ok_or_else(|| {
            let message = format!("type `{}` is not known to this version", mount.kind);
            Fault::invalid("--mount", message)
        })?;
        Ok(Self {
            kind,
            source: mount.source,
            target: mount.target,
            read_only: mount.read_only,
            consistency: mount.consistency,
            bind: mount.bind.map(Into::into),
            volume: mount.volume.map(Into::into),
            image: mount.image.map(Into::into),
            tmpfs: mount.tmpfs.map(Into::into),
        })
    }
}

impl From<&VolumeOptions> for v1::VolumeOptions {
    fn from(options: &VolumeOptions) -> Self {
        Self {
            no_copy: options.no_copy,
            labels: options.labels.clone(),
            driver: options.driver.as_ref().map(Into::into),
            subpath: options.subpath.clone(),
        }
    }
}

impl From<v1::VolumeOptions> for VolumeOptions {
    fn from(options: v1::VolumeOptions) -> Self {
        Self {
            no_copy: options.no_copy,
            labels: options.labels,
            driver: options.driver.map(Into::into),
            subpath: options.subpath,
        }
    }
}

fn to_words(lists: &[Vec<String>]) -> Vec<v1::Words> {
    lists.iter().map(|words| v1::Words { words: words.clone() }).collect()
}

fn from_words(lists: Vec<v1::Words>) -> Vec<Vec<String>> {
    lists.into_iter().map(|list| list.words).collect()
}

impl From<&TmpfsOptions> for v1::TmpfsOptions {
    fn from(options: &TmpfsOptions) -> Self {
        let TmpfsOptions { size_bytes, mode, options } = options;
        Self { size_bytes: *size_bytes, mode: *mode, options: to_words(options) }
    }
}

impl From<v1::TmpfsOptions> for TmpfsOptions {
    fn from(options: v1::TmpfsOptions) -> Self {
        let v1::TmpfsOptions { size_bytes, mode, options } = options;
        Self { size_bytes, mode, options: from_words(options) }
    }
}

impl From<&DeviceRequest> for v1::DeviceRequest {
    fn from(request: &DeviceRequest) -> Self {
        Self {
            driver: request.driver.clone(),
            count: request.count,
            device_ids: request.device_ids.clone(),
            capabilities: to_words(&request.capabilities),
        }
    }
}

impl From<v1::DeviceRequest> for DeviceRequest {
    fn from(request: v1::DeviceRequest) -> Self {
        Self {
            driver: request.driver,
            count: request.count,
            device_ids: request.device_ids,
            capabilities: from_words(request.capabilities),
        }
    }
}

impl From<&HostOptions> for v1::HostOptions {
    fn from(host: &HostOptions) -> Self {
        Self {
            privileged: host.privileged,
            devices: host.devices.iter().map(Into::into).collect(),
            device_cgroup_rules: host.device_cgroup_rules.clone(),
            device_requests: host.device_requests.iter().map(Into::into).collect(),
            shm_size: host.shm_size,
            pid_mode: host.pid_mode.clone(),
            ipc_mode: host.ipc_mode.clone(),
            uts_mode: host.uts_mode.clone(),
            cpuset_cpus: host.cpuset_cpus.clone(),
            cpuset_mems: host.cpuset_mems.clone(),
            cpu_shares: host.cpu_shares,
            storage_opt: host.storage_opt.clone(),
        }
    }
}

impl From<v1::HostOptions> for HostOptions {
    fn from(host: v1::HostOptions) -> Self {
        Self {
            privileged: host.privileged,
            devices: host.devices.into_iter().map(Into::into).collect(),
            device_cgroup_rules: host.device_cgroup_rules,
            device_requests: host.device_requests.into_iter().map(Into::into).collect(),
            shm_size: host.shm_size,
            pid_mode: host.pid_mode,
            ipc_mode: host.ipc_mode,
            uts_mode: host.uts_mode,
            cpuset_cpus: host.cpuset_cpus,
            cpuset_mems: host.cpuset_mems,
            cpu_shares: host.cpu_shares,
            storage_opt: host.storage_opt,
        }
    }
}

impl From<&FileReference> for v1::FileReference {
    fn from(file: &FileReference) -> Self {
        Self {
            id: id_bytes(file.id.0),
            name: file.name.clone(),
            target: file.target.clone(),
            uid: file.uid.clone(),
            gid: file.gid.clone(),
            mode: file.mode,
            in_place: file.in_place,
        }
    }
}

impl TryFrom<v1::FileReference> for FileReference {
    type Error = Fault;

    fn try_from(file: v1::FileReference) -> Result<Self, Fault> {
        Ok(Self {
            id: id(&file.id, "secret or config")?,
            name: file.name,
            target: file.target,
            uid: file.uid,
            gid: file.gid,
            mode: file.mode,
            in_place: file.in_place,
        })
    }
}

impl From<&Privileges> for v1::Privileges {
    fn from(privileges: &Privileges) -> Self {
        Self {
            seccomp_mode: privileges.seccomp_mode.clone(),
            seccomp_profile: privileges.seccomp_profile.clone().into(),
            apparmor_mode: privileges.apparmor_mode.clone(),
            apparmor_profile: privileges.apparmor_profile.clone(),
            no_new_privileges: privileges.no_new_privileges,
            selinux: Some((&privileges.selinux).into()),
        }
    }
}

impl From<v1::Privileges> for Privileges {
    fn from(privileges: v1::Privileges) -> Self {
        Self {
            seccomp_mode: privileges.seccomp_mode,
            seccomp_profile: privileges.seccomp_profile.into(),
            apparmor_mode: privileges.apparmor_mode,
            apparmor_profile: privileges.apparmor_profile,
            no_new_privileges: privileges.no_new_privileges,
            selinux: privileges.selinux.map(Into::into).unwrap_or_default(),
        }
    }
}
