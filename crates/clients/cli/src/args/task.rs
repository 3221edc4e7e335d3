//! The container options of `service create` and `service update`. Where `docker service` has no
//! such flag, the name is that of `docker run`.

use base::Millis;
use clap::ArgAction;
use types::{DeviceRequest, FileReference, Mount, Ulimit};

use crate::flags::mounts::{
    Device, parse_device, parse_file, parse_gpus, parse_mount, parse_ulimit,
};
use crate::flags::values::{parse_bytes, parse_duration, parse_label, parse_swap};

/// Options of one value: `create` sets them, `update` changes those that are given.
#[derive(clap::Args, Debug, Default)]
pub(crate) struct Container {
    /// Give the containers a terminal
    #[arg(short, long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) tty: Option<bool>,
    /// Run a small first process that reaps what the program leaves behind
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) init: Option<bool>,
    /// Command that finds out whether a container works
    #[arg(long, value_name = "COMMAND")]
    pub(crate) health_cmd: Option<String>,
    /// Time between two checks [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) health_interval: Option<Millis>,
    /// Time after which a check has failed [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) health_timeout: Option<Millis>,
    /// Failures in a row that make a container unhealthy [default: 3]
    #[arg(long, value_name = "N")]
    pub(crate) health_retries: Option<u64>,
    /// Time in which failures do not count before the first success
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) health_start_period: Option<Millis>,
    /// Time between two checks in the start period [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) health_start_interval: Option<Millis>,
    /// Make no checks, whatever the image says
    #[arg(long)]
    pub(crate) no_healthcheck: bool,
    /// How willingly the kernel ends the containers for want of memory (-1000 to 1000)
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    pub(crate) oom_score_adj: Option<i64>,
    /// Who gets the output: json-file, local, none, journald, syslog, gelf or fluentd
    #[arg(long, value_name = "DRIVER")]
    pub(crate) log_driver: Option<String>,
    /// Option of the log driver, such as max-size=10m
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) log_opt: Vec<(String, String)>,
    /// Swap on top of the memory limit, -1 for any amount
    #[arg(long, value_name = "BYTES", allow_hyphen_values = true, value_parser = parse_swap)]
    pub(crate) memory_swap: Option<i64>,
    /// How willingly memory of the containers is swapped (0 to 100)
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    pub(crate) memory_swappiness: Option<i64>,
    /// Isolation; the default one is the only one on Linux
    #[arg(long, value_name = "WORD")]
    pub(crate) isolation: Option<String>,
    /// Give the containers all privileges of the host
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) privileged: Option<bool>,
    /// no-new-privileges, seccomp=unconfined, or apparmor=PROFILE
    #[arg(long, value_name = "OPTION")]
    pub(crate) security_opt: Vec<String>,
    /// Size of /dev/shm [default: 64m]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub(crate) shm_size: Option<u64>,
    /// Whose processes are seen: host, or nothing for the container's own
    #[arg(long, value_name = "MODE")]
    pub(crate) pid: Option<String>,
    /// Whose IPC is used: private, none or host
    #[arg(long, value_name = "MODE")]
    pub(crate) ipc: Option<String>,
    /// Whose host name is seen: host, or nothing for the container's own
    #[arg(long, value_name = "MODE")]
    pub(crate) uts: Option<String>,
    /// CPUs that the containers may run on, such as 0-2,7
    #[arg(long, value_name = "LIST")]
    pub(crate) cpuset_cpus: Option<String>,
    /// Memory nodes that the containers may use
    #[arg(long, value_name = "LIST")]
    pub(crate) cpuset_mems: Option<String>,
    /// Weight among containers that want more CPU than there is [default: 1024]
    #[arg(short = 'c', long, value_name = "N")]
    pub(crate) cpu_shares: Option<u64>,
}

/// Lists, as `create` has them.
#[derive(clap::Args, Debug, Default)]
pub(crate) struct Lists {
    /// Mount: type=volume|bind|tmpfs|image,source=…,target=…[,readonly]
    #[arg(long, value_name = "MOUNT", value_parser = parse_mount)]
    pub(crate) mount: Vec<Mount>,
    /// Secret: NAME, or source=…,target=…,uid=…,gid=…,mode=…[,in-place]
    #[arg(long, value_name = "SECRET", value_parser = parse_file)]
    pub(crate) secret: Vec<FileReference>,
    /// Config, as a secret
    #[arg(long, value_name = "CONFIG", value_parser = parse_file)]
    pub(crate) config: Vec<FileReference>,
    /// Further group of the user: NAME or GID
    #[arg(long, value_name = "GROUP")]
    pub(crate) group: Vec<String>,
    /// Kernel parameter of the containers' namespaces
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_label)]
    pub(crate) sysctl: Vec<(String, String)>,
    /// Resource limit: NAME=SOFT[:HARD]
    #[arg(long, value_name = "LIMIT", value_parser = parse_ulimit)]
    pub(crate) ulimit: Vec<Ulimit>,
    /// Device of the host: PATH[:PATH][:rwm], or a name such as vendor.com/class=name
    #[arg(long, value_name = "DEVICE", value_parser = parse_device)]
    pub(crate) device: Vec<Device>,
    /// Graphics cards: all, a number, or device=0,1
    #[arg(long, value_name = "GPUS", value_parser = parse_gpus)]
    pub(crate) gpus: Option<DeviceRequest>,
    /// size=10G: most that the container may write outside its volumes
    #[arg(long, value_name = "OPTION", value_parser = parse_label)]
    pub(crate) storage_opt: Vec<(String, String)>,
    /// Rule for devices, such as "c 10:200 rwm"
    #[arg(long, value_name = "RULE")]
    pub(crate) device_cgroup_rule: Vec<String>,
}

/// Changes of lists, as `update` has them.
#[derive(clap::Args, Debug, Default)]
pub(crate) struct Changes {
    /// Add a mount, or replace the one at its target
    #[arg(long, value_name = "MOUNT", value_parser = parse_mount)]
    pub(crate) mount_add: Vec<Mount>,
    /// Remove a mount by its target
    #[arg(long, value_name = "TARGET")]
    pub(crate) mount_rm: Vec<String>,
    /// Add a secret
    #[arg(long, value_name = "SECRET", value_parser = parse_file)]
    pub(crate) secret_add: Vec<FileReference>,
    /// Remove a secret
    #[arg(long, value_name = "SECRET")]
    pub(crate) secret_rm: Vec<String>,
    /// Add a config
    #[arg(long, value_name = "CONFIG", value_parser = parse_file)]
    pub(crate) config_add: Vec<FileReference>,
    /// Remove a config
    #[arg(long, value_name = "CONFIG")]
    pub(crate) config_rm: Vec<String>,
    /// Add a group
    #[arg(long, value_name = "GROUP")]
    pub(crate) group_add: Vec<String>,
    /// Remove a group
    #[arg(long, value_name = "GROUP")]
    pub(crate) group_rm: Vec<String>,
    /// Add or change a kernel parameter
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_label)]
    pub(crate) sysctl_add: Vec<(String, String)>,
    /// Remove a kernel parameter
    #[arg(long, value_name = "NAME")]
    pub(crate) sysctl_rm: Vec<String>,
    /// Add or change a resource limit
    #[arg(long, value_name = "LIMIT", value_parser = parse_ulimit)]
    pub(crate) ulimit_add: Vec<Ulimit>,
    /// Remove a resource limit
    #[arg(long, value_name = "NAME")]
    pub(crate) ulimit_rm: Vec<String>,
}
