//! The container options of `service create` and `service update`. Where `docker service` has no
//! such flag, the name is that of `docker run`.

use base::Millis;
use clap::ArgAction;
use types::{DeviceRequest, FileReference, Mount, Ulimit};

use crate::flags::mounts::{
    Device, parse_device, parse_file, parse_gpus, parse_mount, parse_ulimit,
};
use crate::flags::secrets::{SecretOption, parse_secret};
use crate::flags::values::{parse_bytes, parse_duration, parse_label, parse_swap};

/// Single-valued options: `create` sets them, and `update` changes the ones that are given.
#[derive(clap::Args, Debug, Default)]
pub(crate) struct Container {
    /// Allocate a pseudo-terminal
    #[arg(short, long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) tty: Option<bool>,
    /// Run an init process that forwards signals and reaps zombie processes
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) init: Option<bool>,
    /// Shell command that checks the container's health
    #[arg(long, value_name = "COMMAND")]
    pub(crate) health_cmd: Option<String>,
    /// Time between health checks [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) health_interval: Option<Millis>,
    /// Time limit for one health check [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) health_timeout: Option<Millis>,
    /// Consecutive failed checks that make a container unhealthy [default: 3]
    #[arg(long, value_name = "N")]
    pub(crate) health_retries: Option<u64>,
    /// Startup period in which failed checks do not count, until the first success
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) health_start_period: Option<Millis>,
    /// Time between health checks during the start period [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) health_start_interval: Option<Millis>,
    /// Disable the image's health check
    #[arg(long)]
    pub(crate) no_healthcheck: bool,
    /// OOM score adjustment, from -1000 to 1000; a higher score is killed first
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    pub(crate) oom_score_adj: Option<i64>,
    /// Log driver: json-file, local, none, journald, syslog, gelf, fluentd or a log plugin
    #[arg(long, value_name = "DRIVER")]
    pub(crate) log_driver: Option<String>,
    /// Log driver option, such as max-size=10m
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) log_opt: Vec<(String, String)>,
    /// Swap allowed in addition to the memory limit, or -1 for unlimited
    #[arg(long, value_name = "BYTES", allow_hyphen_values = true, value_parser = parse_swap)]
    pub(crate) memory_swap: Option<i64>,
    /// How readily the kernel swaps out the container's memory, from 0 to 100
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    pub(crate) memory_swappiness: Option<i64>,
    /// Isolation technology; Linux only supports default
    #[arg(long, value_name = "NAME")]
    pub(crate) isolation: Option<String>,
    /// Give the containers all capabilities and access to the host's devices
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) privileged: Option<bool>,
    /// Security option: no-new-privileges, seccomp=unconfined or apparmor=PROFILE
    #[arg(long, value_name = "OPTION")]
    pub(crate) security_opt: Vec<String>,
    /// Size of /dev/shm [default: 64m]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub(crate) shm_size: Option<u64>,
    /// PID namespace; set to host to share the host's
    #[arg(long, value_name = "MODE")]
    pub(crate) pid: Option<String>,
    /// IPC namespace: private, none or host
    #[arg(long, value_name = "MODE")]
    pub(crate) ipc: Option<String>,
    /// UTS namespace; set to host to share the host's
    #[arg(long, value_name = "MODE")]
    pub(crate) uts: Option<String>,
    /// CPUs that the containers can run on, such as 0-2,7
    #[arg(long, value_name = "LIST")]
    pub(crate) cpuset_cpus: Option<String>,
    /// NUMA memory nodes that the containers can use
    #[arg(long, value_name = "LIST")]
    pub(crate) cpuset_mems: Option<String>,
    /// Relative CPU weight when containers compete for CPU time [default: 1024]
    #[arg(short = 'c', long, value_name = "N")]
    pub(crate) cpu_shares: Option<u64>,
}

/// The list options of `create`.
#[derive(clap::Args, Debug, Default)]
pub(crate) struct Lists {
    /// Add a mount: type=volume|bind|tmpfs|image,source=…,target=…[,readonly]
    #[arg(long, value_name = "MOUNT", value_parser = parse_mount)]
    pub(crate) mount: Vec<Mount>,
    /// Give the service a secret: NAME, or source=…,target=…,uid=…,gid=…,mode=…,env=…[,in-place]
    #[arg(long, value_name = "SECRET", value_parser = parse_secret)]
    pub(crate) secret: Vec<SecretOption>,
    /// Give the service a config, with the same syntax as --secret except for env
    #[arg(long, value_name = "CONFIG", value_parser = parse_file)]
    pub(crate) config: Vec<FileReference>,
    /// Add the user to a supplementary group, by name or GID
    #[arg(long, value_name = "GROUP")]
    pub(crate) group: Vec<String>,
    /// Set a namespaced kernel parameter
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_label)]
    pub(crate) sysctl: Vec<(String, String)>,
    /// Set a ulimit: NAME=SOFT[:HARD]
    #[arg(long, value_name = "LIMIT", value_parser = parse_ulimit)]
    pub(crate) ulimit: Vec<Ulimit>,
    /// Add a host device: PATH[:PATH][:rwm], or a CDI name such as vendor.com/class=name
    #[arg(long, value_name = "DEVICE", value_parser = parse_device)]
    pub(crate) device: Vec<Device>,
    /// GPUs to use: all, a count, or device=0,1
    #[arg(long, value_name = "GPUS", value_parser = parse_gpus)]
    pub(crate) gpus: Option<DeviceRequest>,
    /// Storage option; size=10G limits how much a container can write outside its volumes
    #[arg(long, value_name = "OPTION", value_parser = parse_label)]
    pub(crate) storage_opt: Vec<(String, String)>,
    /// Add a device cgroup rule, such as "c 10:200 rwm"
    #[arg(long, value_name = "RULE")]
    pub(crate) device_cgroup_rule: Vec<String>,
}

/// The options of `update` that change lists.
#[derive(clap::Args, Debug, Default)]
pub(crate) struct Changes {
    /// Add a mount, or replace the mount that has the same target
    #[arg(long, value_name = "MOUNT", value_parser = parse_mount)]
    pub(crate) mount_add: Vec<Mount>,
    /// Remove a mount by its target path
    #[arg(long, value_name = "TARGET")]
    pub(crate) mount_rm: Vec<String>,
    /// Add a secret
    #[arg(long, value_name = "SECRET", value_parser = parse_secret)]
    pub(crate) secret_add: Vec<SecretOption>,
    /// Remove a secret
    #[arg(long, value_name = "SECRET")]
    pub(crate) secret_rm: Vec<String>,
    /// Add a config
    #[arg(long, value_name = "CONFIG", value_parser = parse_file)]
    pub(crate) config_add: Vec<FileReference>,
    /// Remove a config
    #[arg(long, value_name = "CONFIG")]
    pub(crate) config_rm: Vec<String>,
    /// Add a supplementary group
    #[arg(long, value_name = "GROUP")]
    pub(crate) group_add: Vec<String>,
    /// Remove a supplementary group
    #[arg(long, value_name = "GROUP")]
    pub(crate) group_rm: Vec<String>,
    /// Add or update a kernel parameter
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_label)]
    pub(crate) sysctl_add: Vec<(String, String)>,
    /// Remove a kernel parameter
    #[arg(long, value_name = "NAME")]
    pub(crate) sysctl_rm: Vec<String>,
    /// Add or update a ulimit
    #[arg(long, value_name = "LIMIT", value_parser = parse_ulimit)]
    pub(crate) ulimit_add: Vec<Ulimit>,
    /// Remove a ulimit
    #[arg(long, value_name = "NAME")]
    pub(crate) ulimit_rm: Vec<String>,
}
