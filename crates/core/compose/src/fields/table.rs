//! One row for every field of the Compose specification.
//!
//! `to` gives a field's effect on a container and then on a service; the default for both is
//! `Translated`. The paths of service fields start at the body of `/containers/create` and at
//! `ContainerSpec`. Paths in a list or map start at the item.
//!
//! The rows must stay in the order of Compose's JSON, because its hashes depend on it.

use super::FieldEffect::{self, Copied, Ignored, Translated, Unsupported, Unused};
use super::FieldForm::{
    self, Bytes, Context, Duration, Flag, Float, Int, IntOr, List, Main, Map, Mode, Object, Path,
    Short, Target, Text, Word,
};
use super::MergeRule::{IfSame, Join, Replace, Unique};
use super::OutputRule::{Always, As, IfFalse, IfGiven, Never, Sorted};
use super::row;
use crate::merge::{by_name, by_port, by_target, by_text};
use crate::short_syntax;

pub const PROJECT: FieldForm = Object(&[
    row("configs", Map(&CONFIG)),
    row("include", List(&Main("path", &INCLUDE))).output(Never),
    row("models", Map(&MODEL)).output(Never),
    row("name", Text),
    row("networks", Map(&NETWORK)),
    row("secrets", Map(&SECRET)),
    row("services", Map(&SERVICE)).output(Always),
    row("version", Text).output(Never),
    row("volumes", Map(&VOLUME)),
]);

pub const SERVICE: FieldForm = Object(&[
    row("profiles", TEXTS).merge(Unique(by_text)),
    row("annotations", LABELS)
        .to(Copied("HostConfig.Annotations"), Ignored("tasks have no annotations: use `labels`")),
    row("attach", Flag).output(IfGiven).to(Translated, Unused),
    row("build", Main("context", &BUILD)).to(Translated, Unused),
    row("develop", Object(&[row("watch", List(&WATCH))])).to(Translated, Unused),
    row("blkio_config", BLKIO).to(Translated, LIMITS),
    row("cap_add", TEXTS)
        .merge(Unique(by_text))
        .to(Copied("HostConfig.CapAdd"), Copied("CapabilityAdd")),
    row("cap_drop", TEXTS)
        .merge(Unique(by_text))
        .to(Copied("HostConfig.CapDrop"), Copied("CapabilityDrop")),
    row("cgroup_parent", Text).to(
        Copied("HostConfig.CgroupParent"),
        Ignored("set cgroup_parent in each node's configuration instead"),
    ),
    row("cgroup", Word(&["host", "private"])).to(Copied("HostConfig.CgroupnsMode"), ONE_HOST),
    row("cpu_count", Int).both(WINDOWS),
    row("cpu_percent", Float).both(WINDOWS),
    row("cpu_period", Int).to(Copied("HostConfig.CpuPeriod"), Translated),
    row("cpu_quota", Int).to(Copied("HostConfig.CpuQuota"), Translated),
    row("cpu_rt_period", Int).both(REAL_TIME),
    row("cpu_rt_runtime", Int).both(REAL_TIME),
    row("cpus", Float),
    row("cpuset", Text).both(Copied("HostConfig.CpusetCpus")),
    row("cpu_shares", Int).both(Copied("HostConfig.CpuShares")),
    row("command", COMMAND).merge(Replace).output(Always).to(Copied("Cmd"), Copied("Args")),
    row("configs", FILES).merge(Unique(|one| by_target(one, ""))),
    row("container_name", Text),
    row("credential_spec", CREDENTIALS).both(WINDOWS),
    row("depends_on", Short(short_syntax::depends_on, &Map(&DEPENDENCY))),
    row("deploy", DEPLOY),
    row("device_cgroup_rules", TEXTS)
        .merge(Unique(by_text))
        .both(Copied("HostConfig.DeviceCgroupRules")),
    row("devices", List(&Short(short_syntax::device, &DEVICE)))
        .merge(Unique(|one| by_target(one, ""))),
    row("dns", ONE_OR_MORE)
        .merge(Unique(by_text))
        .to(Copied("HostConfig.Dns"), Copied("DNSConfig.Nameservers")),
    row("dns_opt", TEXTS)
        .merge(Unique(by_text))
        .to(Copied("HostConfig.DnsOptions"), Copied("DNSConfig.Options")),
    row("dns_search", ONE_OR_MORE)
        .merge(Unique(by_text))
        .to(Copied("HostConfig.DnsSearch"), Copied("DNSConfig.Search")),
    row("domainname", Text)
        .to(Copied("Domainname"), Ignored("put the fully qualified name in `hostname`")),
    row("entrypoint", COMMAND)
        .merge(Replace)
        .output(Always)
        .to(Copied("Entrypoint"), Copied("Command")),
    row("provider", PROVIDER).both(PLUGIN),
    row("environment", VARIABLES),
    row("env_file", Short(short_syntax::one_or_more, &List(&Main("path", &ENV_FILE))))
        .merge(Unique(|one| by_text(&one["path"])))
        .output(Never),
    row("expose", TEXTS).merge(Unique(by_text)).to(Translated, Unused),
    row("extends", Main("service", &Object(&[row("service", Text), row("file", Path)])))
        .output(Never),
    row("external_links", TEXTS).merge(Unique(by_text)).to(Translated, EXTERNAL_LINKS),
    row("extra_hosts", HOSTS).merge(Unique(by_text)).output(Sorted),
    row("group_add", TEXTS)
        .merge(Unique(by_text))
        .to(Copied("HostConfig.GroupAdd"), Copied("Groups")),
    row("gpus", Short(short_syntax::gpus, &DEVICE_REQUESTS)),
    row("hostname", Text).both(Copied("Hostname")),
    row("healthcheck", HEALTHCHECK),
    row("image", Text).both(Copied("Image")),
    row("init", Flag).output(IfGiven).to(Copied("HostConfig.Init"), Copied("Init")),
    row("ipc", Text).both(Copied("HostConfig.IpcMode")),
    row("isolation", Text).to(Copied("HostConfig.Isolation"), Copied("Isolation")),
    row("labels", LABELS).both(Copied("Labels")),
    row("label_file", PATHS),
    row("links", TEXTS).merge(Unique(by_text)),
    row("logging", LOGGING).merge(IfSame("driver")),
    row("mem_limit", Bytes).to(Copied("HostConfig.Memory"), Translated),
    row("mem_reservation", Bytes).to(Copied("HostConfig.MemoryReservation"), Translated),
    row("memswap_limit", Bytes).to(Copied("HostConfig.MemorySwap"), Translated),
    row("mem_swappiness", Bytes).to(Copied("HostConfig.MemorySwappiness"), Translated),
    row("mac_address", Text).to(Translated, MAC_ADDRESS),
    row("models", Short(short_syntax::pairs, &Map(&MODEL_USE))).both(PLUGIN),
    row("network_mode", Text),
    row("networks", Short(short_syntax::pairs, &Map(&ENDPOINT))),
    row("oom_kill_disable", Flag)
        .to(Copied("HostConfig.OomKillDisable"), Ignored("use `oom_score_adj`")),
    row("oom_score_adj", Int).to(Copied("HostConfig.OomScoreAdj"), Copied("OomScoreAdj")),
    row("pid", Text).both(Copied("HostConfig.PidMode")),
    row("pids_limit", Int).to(Copied("HostConfig.PidsLimit"), Translated),
    row("platform", Text),
    row("ports", FieldForm::Many(short_syntax::ports, &List(&PORT))).merge(Unique(by_port)),
    row("privileged", Flag).both(Copied("HostConfig.Privileged")),
    row("pull_policy", Text).to(Translated, Unused),
    row("pull_refresh_after", Text).output(Never).to(REFRESH, Unused),
    row("read_only", Flag).to(Copied("HostConfig.ReadonlyRootfs"), Copied("ReadOnly")),
    row("restart", Text),
    row("runtime", Text).to(Copied("HostConfig.Runtime"), Translated),
    row("scale", Int).output(IfGiven),
    row("secrets", FILES).merge(Unique(|one| by_target(one, "/run/secrets"))),
    row("security_opt", TEXTS).merge(Unique(by_text)),
    row("shm_size", Bytes).both(Copied("HostConfig.ShmSize")),
    row("stdin_open", Flag).both(Copied("OpenStdin")),
    row("stop_grace_period", Duration).output(IfGiven).to(Translated, Copied("StopGracePeriod")),
    row("stop_signal", Text).both(Copied("StopSignal")),
    row("storage_opt", LABELS).both(Copied("HostConfig.StorageOpt")),
    row("sysctls", LABELS).to(Copied("HostConfig.Sysctls"), Copied("Sysctls")),
    row("tmpfs", ONE_OR_MORE).merge(Unique(by_name)),
    row("tty", Flag).to(Copied("Tty"), Copied("TTY")),
    row("ulimits", ULIMITS),
    row("use_api_socket", Flag).both(SOCKET),
    row("user", Text).both(Copied("User")),
    row("userns_mode", Text)
        .to(Copied("HostConfig.UsernsMode"), Ignored("tasks use the label shoal.userns")),
    row("uts", Text).both(Copied("HostConfig.UTSMode")),
    row("volumes", List(&Short(short_syntax::volume, &MOUNT)))
        .merge(Unique(|one| by_target(one, ""))),
    row("volumes_from", TEXTS).merge(Unique(by_text)).to(
        Translated,
        Unsupported("tasks may run on different nodes: list the `volumes` explicitly"),
    ),
    row("working_dir", Text).to(Copied("WorkingDir"), Copied("Dir")),
    row("pre_start", List(&HOOK)).to(
        Translated,
        Unsupported(
            "a stack runs one step that only sets `command`, in place of shoal.pre-deploy. For \
             more, use a separate service, and wait for it to complete with `depends_on`",
        ),
    ),
    row("post_start", List(&HOOK)).to(Translated, HOOKS),
    row("pre_stop", List(&HOOK)).to(Translated, HOOKS),
]);

const BUILD: FieldForm = Object(&[
    row("context", Context),
    row("dockerfile", Text),
    row("dockerfile_inline", Text),
    row("entitlements", TEXTS),
    row("args", VARIABLES),
    row("provenance", Text),
    row("sbom", Text),
    row("ssh", FieldForm::Many(short_syntax::assignments, &TEXTS)).merge(Unique(by_name)),
    row("labels", LABELS),
    row("cache_from", TEXTS),
    row("cache_to", TEXTS),
    row("no_cache", Flag),
    row("no_cache_filter", ONE_OR_MORE),
    row("additional_contexts", Short(short_syntax::pairs, &Map(&Context))),
    row("pull", Flag),
    row("extra_hosts", HOSTS).merge(Unique(by_text)).output(Sorted),
    row("isolation", Text),
    row("network", Text),
    row("target", Text),
    row("secrets", FILES),
    row("shm_size", Bytes),
    row("tags", TEXTS).merge(Unique(by_text)),
    row("ulimits", ULIMITS),
    row("platforms", TEXTS),
    row("privileged", Flag),
]);

const WATCH: FieldForm = Object(&[
    row("path", Path).required(),
    row("action", Word(&["rebuild", "sync", "restart", "sync+restart", "sync+exec"])).required(),
    row("target", Text),
    row("exec", HOOK).output(Always),
    row("include", ONE_OR_MORE),
    row("ignore", ONE_OR_MORE),
    row("initial_sync", Flag),
]);

const HOOK: FieldForm = Object(&[
    row("command", COMMAND).output(Always),
    row("image", Text),
    row("user", Text),
    row("privileged", Flag),
    row("working_dir", Text),
    row("environment", VARIABLES),
    row("per_replica", Flag),
]);

const BLKIO: FieldForm = Object(&[
    row("weight", Int).to(Copied("HostConfig.BlkioWeight"), Translated),
    row("weight_device", List(&DEVICE_WEIGHT)),
    row("device_read_bps", List(&DEVICE_RATE)),
    row("device_read_iops", List(&DEVICE_RATE)),
    row("device_write_bps", List(&DEVICE_RATE)),
    row("device_write_iops", List(&DEVICE_RATE)),
]);

const DEVICE_WEIGHT: FieldForm = Object(&[
    row("path", Text).output(As("Path")).to(Copied("Path"), Translated),
    row("weight", Int).output(As("Weight")).to(Copied("Weight"), Translated),
]);

const DEVICE_RATE: FieldForm = Object(&[
    row("path", Text).output(As("Path")).to(Copied("Path"), Translated),
    row("rate", Bytes).output(As("Rate")).to(Copied("Rate"), Translated),
]);

const FILE: FieldForm = Object(&[
    row("source", Text).required(),
    row("target", Text),
    row("uid", Text),
    row("gid", Text),
    row("mode", Mode).output(IfGiven),
]);

const CREDENTIALS: FieldForm =
    Object(&[row("config", Text), row("file", Text), row("registry", Text)]);

const DEPENDENCY: FieldForm = Object(&[
    row(
        "condition",
        Word(&["service_started", "service_healthy", "service_completed_successfully"]),
    )
    .required(),
    row("restart", Flag).to(Translated, Unused),
    row("required", Flag).output(Always),
]);

const DEPLOY: FieldForm = Object(&[
    row("mode", Text).to(Unused, Translated),
    row("replicas", Int).output(IfGiven),
    row("labels", LABELS).to(Unused, Translated),
    row("update_config", ROLLOUT).to(Unused, Translated),
    row("rollback_config", ROLLOUT).to(Unused, Translated),
    row("resources", Object(&[row("limits", RESOURCE_LIMITS), row("reservations", RESERVATIONS)]))
        .output(Always),
    row("restart_policy", RESTART_POLICY),
    row("placement", PLACEMENT).output(Always).to(Unused, Translated),
    row("endpoint_mode", Text).to(Unused, Translated),
]);

const ROLLOUT: FieldForm = Object(&[
    row("parallelism", Int).output(IfGiven),
    row("delay", Duration),
    row("failure_action", Text),
    row("monitor", Duration),
    row("max_failure_ratio", Float),
    row("order", Word(&["auto", "start-first", "stop-first"])),
]);

const RESOURCE_LIMITS: FieldForm = Object(&[
    row("cpus", Float),
    row("memory", Bytes).to(Copied("HostConfig.Memory"), Translated),
    row("pids", Int).to(Copied("HostConfig.PidsLimit"), Translated),
]);

const RESERVATIONS: FieldForm = Object(&[
    row("cpus", Float).to(Unused, Translated),
    row("memory", Bytes).to(Copied("HostConfig.MemoryReservation"), Translated),
    row("devices", DEVICE_REQUESTS),
    row("generic_resources", List(&Object(&[row("discrete_resource_spec", GENERIC_RESOURCE)])))
        .to(Unused, Translated),
]);

const GENERIC_RESOURCE: FieldForm =
    Object(&[row("kind", Text).output(Always), row("value", Int).output(Always)]);

const RESTART_POLICY: FieldForm = Object(&[
    row("condition", Text),
    row("delay", Duration).output(IfGiven).to(Unused, Translated),
    row("max_attempts", Int).output(IfGiven),
    row("window", Duration).output(IfGiven).to(Unused, Translated),
]);

const PLACEMENT: FieldForm = Object(&[
    row("constraints", TEXTS),
    row("preferences", List(&Object(&[row("spread", Text)]))),
    row("max_replicas_per_node", Int),
]);

const DEVICE: FieldForm = Object(&[
    row("source", Text).required().both(Copied("PathOnHost")),
    row("target", Text).both(Copied("PathInContainer")),
    row("permissions", Text).both(Copied("CgroupPermissions")),
]);

const DEVICE_REQUEST: FieldForm = Object(&[
    row("capabilities", TEXTS),
    row("driver", Text).both(Copied("Driver")),
    row("count", Int).both(Copied("Count")),
    row("device_ids", TEXTS).both(Copied("DeviceIDs")),
    row("options", LABELS).both(DRIVER_OPTIONS),
]);

const PROVIDER: FieldForm =
    Object(&[row("type", Text).required(), row("options", Map(&ONE_OR_MORE))]);

const ENV_FILE: FieldForm =
    Object(&[row("path", Path).required(), row("format", Word(&["raw"])), row("required", Flag)]);

const HEALTHCHECK: FieldForm = Object(&[
    row("test", Short(short_syntax::health_test, &TEXTS))
        .merge(Replace)
        .both(Copied("Healthcheck.Test")),
    row("timeout", Duration).output(IfGiven).both(Copied("Healthcheck.Timeout")),
    row("interval", Duration).output(IfGiven).both(Copied("Healthcheck.Interval")),
    row("retries", Int).output(IfGiven).both(Copied("Healthcheck.Retries")),
    row("start_period", Duration).output(IfGiven).both(Copied("Healthcheck.StartPeriod")),
    row("start_interval", Duration).output(IfGiven).both(Copied("Healthcheck.StartInterval")),
    row("disable", Flag),
]);

const LOGGING: FieldForm = Object(&[
    row("driver", Text).to(Copied("HostConfig.LogConfig.Type"), Translated),
    row("options", LABELS).to(Copied("HostConfig.LogConfig.Config"), Translated),
]);

const MODEL_USE: FieldForm = Object(&[row("endpoint_var", Text), row("model_var", Text)]);

const ENDPOINT: FieldForm = Object(&[
    row("aliases", TEXTS).merge(Unique(by_text)),
    row("driver_opts", LABELS).both(Copied("DriverOpts")),
    row("gw_priority", Int).to(Copied("GwPriority"), ONE_HOST),
    row("interface_name", Text).to(Translated, ONE_HOST),
    row("ipv4_address", Text).to(Copied("IPAMConfig.IPv4Address"), Translated),
    row("ipv6_address", Text).to(Copied("IPAMConfig.IPv6Address"), Translated),
    row("link_local_ips", TEXTS)
        .merge(Unique(by_text))
        .to(Copied("IPAMConfig.LinkLocalIPs"), ADDRESS),
    row("mac_address", Text).to(Copied("MacAddress"), MAC_ADDRESS),
    row("priority", Int),
]);

const PORT: FieldForm = Object(&[
    row("name", Text).to(Unused, Copied("Name")),
    row("mode", Text).to(Unused, Copied("PublishMode")),
    row("host_ip", Text),
    row("target", Int).required().to(Translated, Copied("TargetPort")),
    row("published", Text),
    row("protocol", Text).to(Translated, Copied("Protocol")),
    row("app_protocol", Text).both(Unused),
]);

const MOUNT: FieldForm = Object(&[
    row("type", Word(&["bind", "volume", "tmpfs", "cluster", "npipe", "image"]))
        .required()
        .both(Copied("Type")),
    row("source", Text).both(Copied("Source")),
    row("target", Target).required().both(Copied("Target")),
    row("read_only", Flag).both(Copied("ReadOnly")),
    row("consistency", Text).both(Copied("Consistency")),
    row("bind", BIND_OPTIONS),
    row("volume", VOLUME_OPTIONS),
    row("tmpfs", TMPFS_OPTIONS),
    row("image", Object(&[row("subpath", Text).both(Copied("ImageOptions.Subpath"))])),
]);

const BIND_OPTIONS: FieldForm = Object(&[
    row("selinux", Word(&["z", "Z"])).both(Unused),
    row("propagation", Text).both(Copied("BindOptions.Propagation")),
    row("create_host_path", Flag).output(IfFalse),
    row("recursive", Word(&["enabled", "disabled", "writable", "readonly"])),
]);

const VOLUME_OPTIONS: FieldForm = Object(&[
    row("labels", LABELS).both(Copied("VolumeOptions.Labels")),
    row("nocopy", Flag).both(Copied("VolumeOptions.NoCopy")),
    row("subpath", Text).both(Copied("VolumeOptions.Subpath")),
]);

const TMPFS_OPTIONS: FieldForm = Object(&[
    row("size", Bytes).both(Copied("TmpfsOptions.SizeBytes")),
    row("mode", Int).both(Copied("TmpfsOptions.Mode")),
]);

const INCLUDE: FieldForm =
    Object(&[row("path", PATHS), row("env_file", PATHS), row("project_directory", Path)]);

const MODEL: FieldForm = Object(&[
    row("name", Text),
    row("model", Text).required(),
    row("context_size", Int),
    row("runtime_flags", TEXTS),
]);

const NETWORK: FieldForm = Short(
    short_syntax::resource,
    &Object(&[
        row("name", Text).both(Copied("Name")),
        row("driver", Text).both(Copied("Driver")),
        row("driver_opts", LABELS).both(Copied("Options")),
        row("ipam", IPAM).output(Always),
        row("external", Flag),
        row("internal", Flag).both(Copied("Internal")),
        row("attachable", Flag).both(Copied("Attachable")),
        row("labels", LABELS).both(Copied("Labels")),
        row("enable_ipv4", Flag).output(IfGiven).both(Copied("EnableIPv4")),
        row("enable_ipv6", Flag).output(IfGiven).both(Copied("EnableIPv6")),
    ]),
);

const IPAM: FieldForm = Object(&[
    row("driver", Text).both(Copied("IPAM.Driver")),
    row("config", List(&POOL)).merge(Join(|one| by_text(&one["subnet"]))),
    row("options", LABELS).both(Copied("IPAM.Options")),
]);

const POOL: FieldForm = Object(&[
    row("subnet", Text).both(Copied("Subnet")),
    row("gateway", Text).both(Copied("Gateway")),
    row("ip_range", Text).both(Copied("IPRange")),
    row("aux_addresses", LABELS).both(Copied("AuxiliaryAddresses")),
]);

const VOLUME: FieldForm = Short(
    short_syntax::resource,
    &Object(&[
        row("name", Text).to(Copied("Name"), Translated),
        row("driver", Text).to(Copied("Driver"), Copied("DriverConfig.Name")),
        row("driver_opts", LABELS).to(Copied("DriverOpts"), Copied("DriverConfig.Options")),
        row("external", Flag),
        row("labels", LABELS).both(Copied("Labels")),
    ]),
);

const SECRET: FieldForm = Short(
    short_syntax::resource,
    &Object(&[
        row("name", Text),
        row("file", Path),
        row("environment", Text),
        row("external", Flag).to(CLUSTER, Translated),
        row("labels", LABELS).to(Unused, Copied("Labels")),
        row("driver", Text).to(CLUSTER, Copied("Driver.Name")),
        row("driver_opts", LABELS).both(Ignored("secret drivers only receive `labels`")),
        row("template_driver", Text).to(CLUSTER, Copied("Templating.Name")),
    ]),
);

const CONFIG: FieldForm = Short(
    short_syntax::resource,
    &Object(&[
        row("name", Text),
        row("file", Path),
        row("environment", Text),
        row("content", Text),
        row("external", Flag).to(CLUSTER, Translated),
        row("labels", LABELS).to(Unused, Copied("Labels")),
        row("template_driver", Text).to(CLUSTER, Copied("Templating.Name")),
    ]),
);

const TEXTS: FieldForm = List(&Text);
const ONE_OR_MORE: FieldForm = Short(short_syntax::one_or_more, &TEXTS);
const PATHS: FieldForm = Short(short_syntax::one_or_more, &List(&Path));
const COMMAND: FieldForm = Short(short_syntax::command, &TEXTS);
const LABELS: FieldForm = Short(short_syntax::labels, &Map(&Text));
const VARIABLES: FieldForm = Short(short_syntax::pairs, &Map(&Text));
const HOSTS: FieldForm =
    FieldForm::Many(short_syntax::assignments, &List(&Short(short_syntax::host, &Text)));
const FILES: FieldForm = List(&Main("source", &FILE));
const DEVICE_REQUESTS: FieldForm = List(&Short(short_syntax::device_request, &DEVICE_REQUEST));
const ULIMITS: FieldForm =
    Map(&IntOr(&Object(&[row("soft", Int).required(), row("hard", Int).required()])));

const ADDRESS: FieldEffect = Unsupported("task addresses change: use the service name instead");
const CLUSTER: FieldEffect =
    Unsupported("only supported in a swarm: use `file`, or deploy a stack");
const DRIVER_OPTIONS: FieldEffect = Unsupported("driver options are not supported: remove them");
const HOOKS: FieldEffect =
    Unsupported("tasks have no lifecycle hooks: put the command in the `entrypoint`");
const LIMITS: FieldEffect =
    Unsupported("not supported for stack services: use `deploy.resources.limits`");
const EXTERNAL_LINKS: FieldEffect =
    Ignored("to reach another stack, share an external network with it");
const MAC_ADDRESS: FieldEffect = Ignored("tasks get their MAC addresses automatically");
const ONE_HOST: FieldEffect =
    Unsupported("not supported for stack services: remove it, or use `shoal compose up`");
const PLUGIN: FieldEffect =
    Unsupported("providers and models are not supported: run a service with an `image`");
const REAL_TIME: FieldEffect = Unsupported("real-time scheduling is not supported: use `cpus`");
const REFRESH: FieldEffect = Ignored("`pull_policy: refresh` checks the registry every time");
const SOCKET: FieldEffect = Unsupported("mount /var/run/docker.sock under `volumes`");
const WINDOWS: FieldEffect = Ignored("it only applies on Windows");
