//! Declares every `shoal.*` label. Validation, the accepted spellings, warnings, completion and the
//! reference page all come from this table.
//!
//! A row's doc comment is its line of help. After a change, run `cargo xtask docs`.

use super::definition::LabelNeed::{self, Job};
use super::definition::LabelObject::{
    Cluster, Config, CsiVolume, Network, Node, Secret, Service, StandaloneContainer, TaskContainer,
    Volume,
};
use super::definition::LabelValue::{
    self, Duration, Parsed, Reserved, Switch, SwitchOr, Text, Timed,
};
use super::definition::{Label, LabelObject};
use super::parsers;
use crate::delivery::{BlueGreen, Canary, ScalePolicy, parse_command, parse_period};
use crate::sandbox::{USERNS_AUTO, USERNS_HOST};
use crate::web::{access_labels, settings};
use crate::{Schedule, floating_ip, volume_policy};

macro_rules! labels {
    ($($(#[doc = $help:literal])+ $constant:ident = $name:literal, $row:expr;)+) => {
        $($(#[doc = $help])+ pub const $constant: &str = $name;)+

        pub(super) static TABLE: &[Label] =
            &[$(Label { name: $constant, help: concat!($($help),+), ..$row },)+];
    };
}

labels! {
    /// Services to wait for before the first task starts, such as `db,migrate:completed`
    DEPENDS_ON = "shoal.depends-on",
        service(Parsed(|it| super::parse_dependencies(it).map(drop))).checked_by_store()
            .flag("--depends-on").see("services.md#start-order");
    /// How long a new task may take to start; default `10m`, and `0` or `off` for no limit
    UPDATE_DEADLINE = "shoal.update-deadline",
        service(Duration).checked_by_store().off_is("0").flag("--update-deadline");
    /// A command that must succeed in the new image before a version starts
    PRE_DEPLOY = "shoal.pre-deploy",
        delivery(Parsed(|it| parse_command(it).map(drop))).flag("--pre-deploy")
            .see("../how-to/run-jobs.md#run-migrations-before-a-deploy");
    /// How to try a new version on a few tasks, such as `1 for 5m` or `25% for 10m`
    CANARY = "shoal.canary",
        delivery(Timed(|it| Canary::parse(it).map(drop))).flag("--canary")
            .see("../how-to/canary-and-blue-green.md");
    /// How to switch all traffic to a new version, such as `keep 10m` or `manual keep 10m`
    BLUE_GREEN = "shoal.blue-green",
        delivery(Timed(|it| BlueGreen::parse(it).map(drop))).flag("--blue-green")
            .see("../how-to/canary-and-blue-green.md#switch-all-traffic-at-once");
    /// A range of replicas and a target load, such as `2-10 cpu=70%`
    SCALE = "shoal.scale",
        delivery(Parsed(|it| ScalePolicy::parse(it).map(drop))).flag("--scale")
            .see("../how-to/place-tasks.md#autoscale-a-service");
    /// How long the service may be idle before it scales to zero
    SLEEP_AFTER = "shoal.sleep-after",
        delivery(Timed(|it| parse_period(it.trim()).map(drop))).flag("--sleep-after")
            .see("../how-to/place-tasks.md#scale-to-zero");
    /// `auto` to move tasks to nodes that join or return; default `off`
    REBALANCE = "shoal.rebalance",
        service(Switch("auto", "off")).checked_by_store().flag("--rebalance");
    /// How often to check whether the image's tag has moved; at least `5s`
    FOLLOW_TAG = "shoal.follow-tag",
        service(Timed(|it| parsers::follow_tag(it).map(drop))).off_removes()
            .flag("--follow-tag").see("../how-to/deploy-from-ci.md#follow-an-image-tag");
    /// `false` to stop reporting failing requests
    REQUEST_ALERTS = "shoal.request-alerts",
        service(TRUE_FALSE).only_warns().see("proxy.md#failing-requests");
    /// `swarm` or `compose`: the rules for reading the stack's files; an update that omits it
    /// keeps it
    STACK_RULES = "shoal.stack-rules",
        service(Parsed(parsers::stack_rules)).only_warns().flag("stack deploy --swarm-rules")
            .see("compose.md#use-swarms-rules");
    /// `true` to run no tasks, whatever the number of replicas
    STOPPED = "shoal.stopped",
        service(TRUE_FALSE).checked_by_store().flag("service stop");
    /// A job's cron schedule, such as `30 3 * * mon-fri` or `@daily`
    SCHEDULE = "shoal.schedule",
        service(CRON).checked_by_store().off_removes().flag("--schedule")
            .see("../how-to/run-jobs.md#run-on-a-schedule");
    /// The time zone of a job's or a backup's schedule, such as `Europe/Berlin`; default UTC
    TIME_ZONE = "shoal.timezone",
        Label::on(&[Service, Volume], Parsed(|it| Schedule::parse("@daily", it).map(drop)))
            .checked_by_store().needs(LabelNeed::Label(SCHEDULE))
            .flag("--timezone");
    /// How many finished tasks of a job to keep; default 100
    KEEP_FINISHED = "shoal.keep-finished",
        service(Parsed(parsers::task_count)).checked_by_store().needs(Job);
    /// How long to keep the finished tasks of a job, such as `7d`; no limit by default
    KEEP_FINISHED_FOR = "shoal.keep-finished-for",
        service(Duration).checked_by_store().off_removes().needs(Job);
    /// `true` to keep the object when its stack expires and, except on a volume, to let every
    /// deploy token use it
    SHARED = "shoal.shared",
        Label::on(&[Network, Secret, Config, Volume, CsiVolume, Service], TRUE_FALSE)
            .only_warns().see("../how-to/deploy-from-ci.md");
    /// The stacks that may use the object without owning it, as names or patterns such as `pr-*`,
    /// separated by commas
    SHARED_WITH = "shoal.shared-with",
        Label::on(&[Network, Secret, Config], Parsed(parsers::stack_patterns))
            .see("../how-to/give-your-team-access.md#let-a-stack-use-your-secrets");
    /// `true` to let other services and containers write to its volumes and host directories at
    /// the same time
    SHARED_DATA = "shoal.shared-data",
        Label::on(&[Service, StandaloneContainer], TRUE_FALSE)
            .see("volumes.md#share-data-between-services");
    /// The addresses and subnets that may connect to the published ports, separated by commas, or
    /// `anyone`; by default the host's firewall decides
    PORT_ALLOW = "shoal.port-allow",
        PORT_LIST.flag("--port-allow").see("../how-to/publish-a-port.md#limit-who-can-connect");
    /// The same for the published port or range `NAME`, as in `shoal.port-allow.5432`
    PORT_ALLOW_PREFIX = "shoal.port-allow.", PORT_LIST;

    /// How long a task may run after its node has lost the managers, from `15s` to `12h`
    ISOLATION_STOP = "shoal.isolation-stop",
        Label::on(&[TaskContainer], Timed(parsers::isolation_stop)).checked_by_store()
            .off_removes().flag("--isolation-stop")
            .see("../how-to/place-tasks.md#never-run-a-task-twice");
    /// `auto` for its own user namespace, or `host`; the node decides by default
    USERNS = "shoal.userns",
        Label::on(CONTAINERS, Switch(USERNS_AUTO, USERNS_HOST))
            .see("../how-to/user-namespaces.md");
    /// The name of an OCI runtime; the node decides by default
    RUNTIME = "shoal.runtime",
        Label::on(CONTAINERS, Text)
            .see("../how-to/user-namespaces.md#use-another-oci-runtime");
    /// The name or target of the secret for the variable `NAME`
    SECRET_ENV_PREFIX = "shoal.secret-env.",
        Label::on(&[TaskContainer], Text).flag("--secret env=")
            .see("../how-to/secrets-and-configs.md#put-a-secret-in-an-environment-variable");

    /// Host names as `HOST[/PATH][:CONTAINER_PORT],...`, or `:PORT` for a login service
    /// without a name
    HTTP = "shoal.http",
        service(Text).off_removes().flag("--http");
    /// Other names, which redirect to the first one
    HTTP_REDIRECT = "shoal.http-redirect", http(Text).off_removes();
    /// A host name that reaches only the new tasks of a canary or blue-green update
    HTTP_PREVIEW = "shoal.http-preview", delivery(Text).flag("--http-preview");
    /// A secret with `user:hash` lines, as `htpasswd -nB` prints them; the bcrypt cost can be at
    /// most 12
    HTTP_AUTH = "shoal.http-auth", http(Text);
    /// The addresses and subnets that may send requests, separated by commas
    HTTP_ALLOW = "shoal.http-allow",
        http(Parsed(|it| access_labels::allow_list(it).map(drop))).off_removes()
            .see("../how-to/restrict-access.md");
    /// A login service that checks each request, as `http://SERVICE:PORT/PATH`
    HTTP_FORWARD_AUTH = "shoal.http-forward-auth",
        http(Parsed(|it| access_labels::parse_login_address(it.trim()).map(drop)))
            .off_removes();
    /// Further headers to copy from the login service's response to the request
    HTTP_FORWARD_AUTH_HEADERS = "shoal.http-forward-auth-headers",
        http(Text).off_removes();
    /// Requests for each client and node, such as `100/s`, `5/10m` or `600/m burst 50`
    HTTP_RATE_LIMIT = "shoal.http-rate-limit",
        http(Timed(|it| access_labels::rate_limit(it.trim()).map(drop))).off_removes();
    /// `true`, or up to 16 KiB of HTML, to respond with status 503 and a maintenance page
    HTTP_MAINTENANCE = "shoal.http-maintenance",
        http(SwitchOr(|it| access_labels::maintenance_page(it).map(drop)));
    /// `true` to compress text, JSON, JavaScript, XML, SVG and WebAssembly from 1 KiB
    HTTP_COMPRESS = "shoal.http-compress", http(TRUE_FALSE);
    /// A number, 0 by default; of several services with the same name, the highest gets it
    HTTP_PRIORITY = "shoal.http-priority", http(Text);
    /// A secret with CA certificates; clients need a certificate from one of them
    HTTP_CLIENTS = "shoal.http-clients", http(Text);
    /// Response headers as `Name: value`, one on each line; an empty value removes the header
    HTTP_HEADERS = "shoal.http-headers", http(Text).off_removes();
    /// `true` to remove the route's path from requests
    HTTP_STRIP = "shoal.http-strip", http(TRUE_FALSE);
    /// `true` to keep a browser on one task, with a cookie
    HTTP_STICKY = "shoal.http-sticky", http(TRUE_FALSE);
    /// `http` (the default), or `h2c` for gRPC
    HTTP_PROTOCOL = "shoal.http-protocol", http(Text);
    /// `acme`, `cluster`, `none` for plain HTTP, or a secret with a certificate chain and its key
    HTTP_CERT = "shoal.http-cert", http(Text);

    /// `off` lets a task start without its data on another node; `on` by default
    FOLLOW_VOLUME = "shoal.follow-volume",
        Label::on(&[Volume, Service], ON_OFF).see("volumes.md#a-slot-keeps-its-data");
    /// The same for the mount at the target `NAME`, as in `shoal.follow-volume./logs=off`
    FOLLOW_MOUNT_PREFIX = "shoal.follow-volume.", service(ON_OFF);
    /// The volumes and host directories that an edit may take away from the service, separated
    /// by commas
    LEAVE_DATA = "shoal.leave-data", service(Text).see("volumes.md#edits-that-leave-data");
    /// The number of standby copies: `0` (the default) or `1`
    COPIES = "shoal.copies",
        volume(Switch("1", "0")).see("../how-to/replicate-a-volume.md");
    /// The most that an automatic failover may lose; at least `3s`, and `30s` by default
    MAX_LOSS = "shoal.max-loss", volume(Duration);
    /// The backup target: `/DIRECTORY`, `s3://BUCKET/PREFIX` or `target://NAME`; no backups by
    /// default
    BACKUP = "shoal.backup",
        volume(Text).off_removes().see("../how-to/back-up-a-volume.md");
    /// The name of the secret with the S3 credentials
    BACKUP_SECRET = "shoal.backup-secret", volume(Text);
    /// A cron schedule, in the time zone that `shoal.timezone` sets; default `@daily`
    BACKUP_SCHEDULE = "shoal.backup-schedule", volume(CRON);
    /// How many hourly, daily, weekly, monthly and yearly backups to keep, as counts with the
    /// suffixes `h`, `d`, `w`, `m` and `y`; default `7d 4w 12m`
    BACKUP_KEEP = "shoal.backup-keep",
        volume(Parsed(|it| volume_policy::parse_keep("", it).map(drop).map_err(|it| it.message)));
    /// A `/bin/sh` command to run in the task's container before each backup
    BACKUP_BEFORE = "shoal.backup-before", volume(Text).off_removes();
    /// A cron schedule for test restores of the latest backup; by default, only `volume verify`
    /// runs one
    VERIFY_SCHEDULE = "shoal.backup-verify-schedule", volume(CRON).off_removes();
    /// A `/bin/sh` command that checks the restored data, in a new container of the service's image
    VERIFY_COMMAND = "shoal.backup-verify-command", volume(Text).off_removes();
    /// The name to ask the CSI driver for; by default, the volume's name and ID
    CSI_NAME = "shoal.csi-name",
        Label::on(&[CsiVolume], Text).see("csi.md#use-a-disk-that-already-exists");

    /// How long a drain may take; default `10m`
    DRAIN_DEADLINE = "shoal.drain-deadline",
        node(Duration).checked_by_store().see("../how-to/drain-a-node.md");
    /// The name of its site in `a-z`, `0-9`, `-`, `_` and `.`, or `none`
    SITE = "shoal.site",
        node(Parsed(parsers::site)).see("../how-to/nodes-behind-nat.md#group-nodes-into-sites");
    /// `true` or `false`: whether it relays traffic between sites
    RELAY = "shoal.relay",
        node(TRUE_FALSE).see("../how-to/nodes-behind-nat.md#choose-the-relays");
    /// `true` to run the managers' builds
    BUILDER = "shoal.builder",
        node(TRUE_FALSE).checked_by_store().see("../how-to/build-images.md#build-on-other-nodes");
    /// `false` to keep floating IPs from it
    FLOATING_IP = "shoal.floating-ip",
        node(TRUE_FALSE).checked_by_store().see("../how-to/floating-ip.md#choose-the-nodes");
    /// `false` to keep the proxy's routes and private keys from it
    WEB = "shoal.web",
        node(TRUE_FALSE).checked_by_store().see("certificates.md#choose-which-nodes-get-the-keys");

    /// The cluster's name in chat notifications
    CLUSTER_NAME = "shoal.cluster-name",
        cluster("--cluster-name", Text).see("../how-to/set-up-alerts.md#add-an-alert");
    /// How long the managers keep the audit trail
    AUDIT_RETENTION = "shoal.audit-retention",
        cluster("--audit-retention", Timed(|text| crate::audit::parse_retention(text).map(drop)))
            .see("audit.md#retention");
    /// The host name under which the managers serve the API to callers with a token
    API_NAME = "shoal.api-name",
        cluster("--api-name", Parsed(settings::check_api_name)).off_removes()
            .see("tokens.md#the-apis-host-name");
    /// `on` to serve the dashboard under the API's host name
    DASHBOARD = "shoal.dashboard",
        cluster("--dashboard", ON_OFF)
            .see("../how-to/use-the-dashboard.md#share-the-dashboard");
    /// `on` to read the Traefik labels of services
    TRAEFIK_LABELS = "shoal.traefik-labels",
        cluster("--traefik-labels", ON_OFF).see("../how-to/move-from-traefik.md");
    /// The `LABEL=VALUE` pairs that mark the public Traefik's services, separated by commas
    TRAEFIK_CONSTRAINT = "shoal.traefik-constraint",
        cluster("--traefik-constraint", Parsed(settings::check_constraints))
            .off_removes().see("traefik-labels.md#several-traefik-instances");
    /// The config with Traefik's dynamic configuration, to which `@file` refers
    TRAEFIK_FILE = "shoal.traefik-file",
        cluster("--traefik-file", Text).see("traefik-labels.md#the-file-provider");
    /// The middlewares that come first on every Traefik router
    TRAEFIK_MIDDLEWARES = "shoal.traefik-middlewares",
        cluster("--traefik-middlewares", Text);
    /// The ACME directories to order certificates from, separated by commas
    ACME_URL = "shoal.acme-url",
        cluster("--acme-url", Parsed(settings::check_acme_urls)).see(OTHER_CAS);
    /// The contact address of the ACME account
    ACME_EMAIL = "shoal.acme-email",
        cluster("--acme-email", Parsed(settings::check_email)).off_removes()
            .see(OTHER_CAS);
    /// For each CA, the name of the secret for external account binding
    ACME_EAB = "shoal.acme-eab", cluster("--acme-eab", Text).see(OTHER_CAS);
    /// For each CA, the certificate profile to ask for
    ACME_PROFILE = "shoal.acme-profile",
        cluster("--acme-profile", Text).off_removes().see(OTHER_CAS);
    /// The floating IPs, separated by commas
    FLOATING_IPS = "shoal.floating-ips",
        cluster(floating_ip::FLAG, Parsed(|it| floating_ip::parse_list(it).map(drop)))
            .off_removes().see("../how-to/floating-ip.md");
    /// `on` to let other nodes use images that are built or loaded on a worker; default `off`
    WORKER_IMAGES = "shoal.worker-images",
        cluster("--worker-images", ON_OFF).see("images.md#images-from-workers");
    /// How long a worker may be down before it's removed; at least `10s`, and `off` by default
    REMOVE_DOWN_NODES = "shoal.remove-down-nodes",
        cluster("--remove-down-nodes", Timed(|it| parsers::down_time(it).map(drop))).off_removes()
            .see("nodes.md#remove-nodes-that-stay-down");

    /// Who shares the writable data of a container that `shoal compose` has created
    DATA_SHARING = "shoal.data-sharing", Label::on(&[StandaloneContainer], Reserved);
    /// The `swarm import` command that wrote a service, or the group that a config records
    IMPORT = "shoal.import", Label::on(&[Service, Config], Reserved);
    /// Marks an imported service that had completed, until its next run
    IMPORT_COMPLETED = "shoal.import-completed", Label::on(&[Service], Reserved);
    /// How far an import has come
    IMPORT_PHASE = "shoal.import-phase", Label::on(&[Config], Reserved);
    /// The published ports of a service that an import has not started yet
    IMPORT_PORTS = "shoal.import-ports", Label::on(&[Service], Reserved);
    /// Identifies the `swarm import` command that is working on a group
    IMPORT_RUN = "shoal.import-run", Label::on(&[Config], Reserved);
    /// Says that `shoal.follow-volume` comes from an import, and not from a stack file
    KEEP_FOLLOW_VOLUME = "shoal.keep-follow-volume", Label::on(&[Service], Reserved);
    /// `upgrade` or `reboot`, during a rolling upgrade or reboot
    MAINTENANCE = "shoal.maintenance", Label::on(&[Config], Reserved);
    /// When the lock of that operation expires, in milliseconds since 1970, or 0 after a failure
    MAINTENANCE_EXPIRES = "shoal.maintenance-expires", Label::on(&[Config], Reserved);
    /// The service that a one-off command was copied from; Shoal removes a job with this label
    /// after 30 seconds without a client
    ONE_OFF = "shoal.one-off",
        Label::on(&[Service, TaskContainer], Reserved)
            .see("../how-to/run-jobs.md#run-a-one-off-command");
    /// Marks the task that runs a pre-deploy command
    PRE_DEPLOY_TASK = "shoal.pre-deploy-task", Label::on(&[TaskContainer], Reserved);
    /// The availability to restore after a reboot
    REBOOTING = "shoal.rebooting",
        Label::on(&[Node], Reserved).see("../how-to/drain-a-node.md#reboot-nodes");
}

const TRUE_FALSE: LabelValue = Switch("true", "false");
const ON_OFF: LabelValue = Switch("on", "off");
const CRON: LabelValue = Parsed(|it| Schedule::parse(it, "").map(drop));
const CONTAINERS: &[LabelObject] = &[TaskContainer, StandaloneContainer];
const OTHER_CAS: &str = "certificates.md#use-another-ca";

const fn service(value: LabelValue) -> Label {
    Label::on(&[Service], value)
}

const fn delivery(value: LabelValue) -> Label {
    service(value).off_removes()
}

const fn http(value: LabelValue) -> Label {
    service(value).needs(LabelNeed::Label(HTTP))
}

const fn volume(value: LabelValue) -> Label {
    Label::on(&[Volume], value)
}

const fn node(value: LabelValue) -> Label {
    Label::on(&[Node], value)
}

const fn cluster(flag: &'static str, value: LabelValue) -> Label {
    Label::on(&[Cluster], value).flag(flag)
}

const PORT_LIST: Label = Label::on(
    &[Service, StandaloneContainer],
    Parsed(|it| crate::port_access::parse_sources(it).map(drop)),
)
.off_removes();
