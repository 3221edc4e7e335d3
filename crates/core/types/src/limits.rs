//! Limits and defaults of the domain model, each with its reason.
//!
//! Input that exceeds a limit is rejected where it enters, with an error that names the field.

use base::Millis;

/// A DNS label (RFC 1035, section 2.3.4): the name is one in discovery.
pub const NAME_CHARS_MAX: usize = 63;
/// Replicas of one service; a million tasks is what a cluster is designed for.
pub const REPLICAS_MAX: u64 = 1_000_000;
/// Services of one cluster: ten times the design figure of 10,000.
pub const SERVICES_MAX: usize = 200_000;
/// Tasks of one cluster: the design figure, with history.
pub const TASKS_MAX: usize = 4_000_000;
/// Nodes of one cluster: the design figure of 10,000, plus headroom.
pub const NODES_MAX: usize = 20_000;
/// Labels of one object, and bytes of all their keys and values together.
pub const LABELS_MAX: usize = 1_000;
pub const LABEL_BYTES_MAX: usize = 64 * 1024;
/// Entries of one list of a spec (environment, arguments, constraints, capabilities…).
pub const LIST_ENTRIES_MAX: usize = 4_096;
/// Bytes of one text of a spec: the kernel's MAX_ARG_STRLEN.
pub const TEXT_BYTES_MAX: usize = 128 * 1024;
/// Bytes of a whole service spec: small enough for one log entry.
pub const SPEC_BYTES_MAX: usize = 1024 * 1024;
/// The plan of one `stack deploy` as JSON, with its new secrets and configs.
pub const DEPLOY_PLAN_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Smallest CPU limit: a thousandth of a core, as Docker's.
pub const CPU_NANOS_MIN: u64 = 1_000_000;
/// Smallest limit of a container's own layer: a file system counts in blocks.
pub const LAYER_BYTES_MIN: u64 = 1024 * 1024;
/// Smallest memory limit, as Docker's.
pub const MEMORY_BYTES_MIN: u64 = 4 * 1024 * 1024;
/// Largest duration of a spec: a year. Longer ones are mistakes, and sums stay far from overflow.
pub const DURATION_MAX: Millis = Millis::from_secs(365 * 86_400);
/// The lifetime of a token that never expires. Its end still fits into 64 bits of nanoseconds.
pub const TOKEN_LIFETIME_UNLIMITED: Millis = Millis::from_secs(200 * 365 * 86_400);
/// Certificates live at least an hour (as Swarm's) and at most ten years.
pub const CERTIFICATE_EXPIRY_MIN: Millis = Millis::from_secs(3_600);
pub const CERTIFICATE_EXPIRY_MAX: Millis = Millis::from_secs(10 * 365 * 86_400);
/// Dispatcher heartbeat: shorter costs managers, longer delays every repair.
pub const HEARTBEAT_MIN: Millis = Millis(500);
pub const HEARTBEAT_MAX: Millis = Millis::from_secs(300);
/// A node that is in use sends a heartbeat at least this often, whatever is configured, so that it
/// can be suspected in time.
pub const BEAT_PERIOD_MAX: Millis = Millis::from_secs(1);
/// The same for an idle node, whose failure affects no traffic and no volume.
pub const IDLE_BEAT_PERIOD_MAX: Millis = Millis::from_secs(5);
/// In a cluster with more nodes than this, a node knows only those peers on the ingress network
/// that it can exchange traffic with. Otherwise every join would be sent to every node.
pub const FULL_MESH_NODES_MAX: usize = 128;
/// Silence after which a node is suspected: its tasks get no new connections, as long as others
/// can take them.
pub const SUSPICION_PERIOD: Millis = Millis::from_secs(3);
/// The longest that a stop is delayed for nodes that still route to the task. Suspected nodes are
/// not waited for, so only live but overloaded nodes get near it.
pub const DRAIN_HOLD_MAX: Millis = Millis::from_secs(10);
/// The longest wait for a stopping task's open connections.
pub const DRAIN_LIMIT_DEFAULT: Millis = Millis::from_secs(5);
/// The TTL, in seconds, of DNS records for tasks.
pub const TASK_DNS_TTL: Millis = Millis::from_secs(1);
/// Old Raft snapshots that a manager may keep. More would fill its disk.
pub const SNAPSHOTS_KEPT_MAX: u64 = 100;
/// Task history per slot: more makes every list slow.
pub const TASK_HISTORY_MAX: i64 = 1_000;
/// Text of a task's error or message that goes through the store.
pub const STATUS_TEXT_BYTES_MAX: usize = 1_024;
/// Broken paths that a node reports. More would add no information.
pub const BAD_PATHS_MAX: usize = 32;
/// Messages and addresses that a node returns for one network check.
pub const CHECK_TEXTS_MAX: usize = 32;
/// Paths that a node returns for one network check: one per peer.
pub const CHECK_PATHS_MAX: usize = NODES_MAX;
/// Causes of drops that a node names for a peer.
pub const TUNNEL_DROPS_MAX: usize = 32;
/// Bytes of the name of one.
pub const TUNNEL_DROP_BYTES_MAX: usize = 64;
/// At most one in this many nodes may be suspected. More suggest a problem on the leader's side.
pub const SUSPECTS_ONE_IN: usize = 3;
/// Images that a node reports; more are left out, which only costs a preference.
pub const REPORTED_IMAGES_MAX: usize = 1_000;
/// Names of built and loaded images: every node gets them all, in one message.
pub const SHARED_IMAGES_MAX: usize = 10_000;
/// Image records that all workers together may hold, so that managers always have room.
pub const WORKER_IMAGES_MAX: usize = SHARED_IMAGES_MAX / 2;
/// Image records that one worker may hold, so that the other workers have room.
pub const IMAGES_PER_WORKER_MAX: usize = 1_000;
/// The restores that a cluster remembers. Backups from before those count as another cluster's.
pub const LINEAGE_MAX: usize = 100;
/// A node that is joining may have to wait for each external CA in turn.
pub const EXTERNAL_CAS_MAX: usize = 8;
/// The CAs that nodes trust at once. Each rotation that replaces an unfinished one adds a CA.
pub const TRUSTED_CAS_MAX: usize = 6;
/// With more recorded bind sources than this, a service forgets those that it no longer mounts.
pub const BIND_SOURCES_KEPT: usize = 100;
/// Versions that are kept of each service, including the current one.
pub const SERVICE_VERSIONS_MAX: usize = 10;
/// Longest ID that a client may give a deploy.
pub const DEPLOY_ID_BYTES_MAX: usize = 64;
/// The owner of each floating IP broadcasts one frame a second.
pub const FLOATING_IPS_MAX: usize = 16;
pub const TOKENS_MAX: usize = 1_000;
pub const PROVIDERS_MAX: usize = 20;
pub const SIGN_IN_RULES_MAX: usize = 1_000;
pub const SESSIONS_MAX: usize = 5_000;
/// A further sign-in of that person or repository ends the oldest.
pub const SESSIONS_PER_PERSON_MAX: usize = 200;
pub const SPENT_ID_TOKENS_MAX: usize = 20_000;
pub const BACKUP_TARGETS_MAX: usize = 100;
/// The most routes in a cluster. Every node that serves the web is sent all of them.
pub const WEB_ROUTES_MAX: usize = 20_000;
/// The most routes while a manager may still run release 0.5.
pub const WEB_ROUTES_MAX_AT_LEVEL_7: usize = 2_000;
/// The shortest interval at which a registry is asked about a followed tag.
pub const FOLLOW_TAG_PERIOD_MIN: Millis = Millis::from_secs(5);
pub const PLUGIN_NAME_BYTES_MAX: usize = 255;
/// Plugins of one node. Each is a process that the node has to keep track of.
pub const PLUGINS_MAX: usize = 128;
/// Plugins that the cluster installs. All of them fit in one message to a node.
pub const CLUSTER_PLUGINS_MAX: usize = 32;
/// The settings, privileges, constraints and credentials of one cluster plugin.
pub const CLUSTER_PLUGIN_BYTES_MAX: usize = 32 * 1024;
/// Alert targets of one cluster. The leader sends to all of them at once.
pub const ALERT_TARGETS_MAX: usize = 32;
pub const ALERT_URL_BYTES_MAX: usize = 4_096;
/// The range of an alert's delay and of a heartbeat's interval.
pub const ALERT_PERIOD_MIN: Millis = Millis::from_secs(1);
pub const ALERT_PERIOD_MAX: Millis = Millis::from_secs(86_400);
pub const ALERT_DELAY_DEFAULT: Millis = Millis::from_secs(30);
/// Open alerts and waiting messages of one target, which together must fit in a snapshot record.
/// Further problems are sent when there is room.
pub const ALERTS_OPEN_MAX: usize = 500;
pub const ALERTS_QUEUED_MAX: usize = 200;
/// Volume names in a node's description. A node that has more is never removed automatically.
pub const DESCRIBED_VOLUMES_MAX: usize = 100;
/// The shortest time after which a node that is down may be removed automatically.
pub const REMOVE_DOWN_NODES_MIN: Millis = Millis::from_secs(10);
/// Nodes that keep a copy of an image that is in no registry, so that it survives the loss of one.
pub const IMAGE_REPLICAS: usize = 2;
/// How long a node retains an anonymous volume that a former task has written to.
pub const TASK_VOLUME_RETENTION: Millis = Millis::from_secs(7 * 86_400);
/// Retained anonymous volumes on one node. The oldest are deleted first.
pub const TASK_VOLUMES_RETAINED_MAX: usize = 1_000;
/// Names in one of a prune's questions to the leader; each is compared with every service.
pub const VOLUME_USERS_ASKED_MAX: usize = 100;
/// Volumes in the report of one node; it is sent up to once a second.
pub const REPORTED_VOLUMES_MAX: usize = 10_000;
/// Volumes of one node that get replication or backups while no service mounts them. Each is a
/// record in Raft that the node alone asks for.
pub const UNUSED_VOLUMES_PER_NODE_MAX: usize = 1_000;
/// After a restore or a forced cluster, no task is created or stopped for this long, unless all
/// workers have reported.
pub const RESTORE_SETTLE_TIME: Millis = Millis::from_secs(60);
/// After a restore, a worker counts as down only after this long, since someone may have to give it
/// the new address.
pub const REJOIN_GRACE: Millis = Millis::from_secs(600);
/// How long after a restore the managers believe nodes that know more than the backup file: they
/// admit nodes that joined later, adopt their tasks, and follow volumes that have moved.
pub const RESTORE_WINDOW: Millis = Millis::from_secs(6 * 3_600);
/// Deleted tasks that the managers remember for nodes that are down. If an older one is still
/// running when its node returns, it becomes an unknown task.
pub const REMOVED_TASKS_MAX: usize = 20_000;
/// Removed services whose unknown tasks are stopped when their nodes return.
pub const REMOVED_SERVICES_MAX: usize = 1_000;
/// The same for nodes that were up. An entry only matters until their tasks have stopped.
pub const REMOVED_NODES_MAX: usize = 100;
/// Tasks that one node may report as unknown.
pub const UNKNOWN_TASKS_PER_NODE_MAX: usize = 10_000;
/// Keeps one node's record of the data that its unknown tasks and Compose projects write to well
/// within a proposal.
pub const UNKNOWN_WRITERS_PER_NODE_MAX: usize = 500;
/// Devices with a name that a node reports.
pub const REPORTED_DEVICES_MAX: usize = 1_000;
/// Restart times remembered per slot: enough for every `--restart-max-attempts` up to it.
pub const RESTART_TIMES_MAX: usize = 100;
/// How long a node waits for a task to listen, before it reports the task as running anyway.
pub const LISTEN_TIMEOUT: Millis = Millis::from_secs(5);
/// Longest delay between restarts of a slot that keeps failing.
pub const RESTART_BACKOFF_MAX: Millis = Millis::from_secs(300);
/// How long a successor waits for a task to exit, beyond that task's stop grace period.
pub const EXIT_WAIT_MAX: Millis = Millis::from_secs(60);
/// How long a removed node's certificate stays revoked.
pub const REMOVED_NODE_RETENTION: Millis = Millis::from_secs(10 * 365 * 86_400);

/// Networks of one cluster: ten times the design figure of 1,000.
pub const NETWORKS_MAX: usize = 10_000;
/// Local networks of one node. Each is a link on the host.
pub const LOCAL_NETWORKS_MAX: usize = 1_000;
/// Networks that one container is on, those connected later included.
pub const NETWORKS_PER_CONTAINER_MAX: usize = 128;
/// Standalone containers of one node on cluster networks: as many as it has addresses for.
pub const EXTERNAL_ENDPOINTS_PER_NODE_MAX: usize = 4_096;
/// Limit on a standalone container's names and aliases across all of its networks. They are sent to
/// every peer.
pub const NAMES_PER_CONTAINER_MAX: usize = 1_024;
/// Networks of one service: as many interfaces as a container can sensibly have.
pub const NETWORKS_PER_SERVICE_MAX: usize = 64;
/// Ports of one service; a range counts each of its ports.
pub const PORTS_PER_SERVICE_MAX: usize = 4_096;
/// Subnets of one network, which limits how far it can grow.
pub const SUBNETS_PER_NETWORK_MAX: usize = 256;
/// Fixed addresses of one service on one network.
pub const FIXED_ADDRESSES_MAX: usize = 4_096;
/// Ports that a node lists as in use by other processes. The condition's message names fewer.
pub const CONDITION_PORTS_MAX: usize = 256;
/// The addresses and subnets in one list of a published port.
pub const PORT_SOURCES_MAX: usize = 4_096;
/// Host routes that a node reports; further ones are left out, the widest stay.
pub const REPORTED_ROUTES_MAX: usize = 512;
/// The smallest packet that IPv4 and IPv6 must carry (RFC 791, RFC 8200), and the largest there is.
pub const MTU_MIN: u32 = 576;
pub const MTU_V6_MIN: u32 = 1_280;
pub const MTU_MAX: u32 = 65_535;
/// The range of allocated VNIs, which are 24 bits wide. It starts where Docker's does.
pub const VNI_MIN: u32 = 4_096;
pub const VNI_MAX: u32 = (1 << 24) - 1;
/// Dynamic ports of the mesh, as Docker's.
pub const MESH_PORT_MIN: u16 = 30_000;
pub const MESH_PORT_MAX: u16 = 32_767;
/// A freed address, dynamic port or VNI is not reused for this long, so that stale DNS records and
/// flows can't reach a new owner.
pub const QUARANTINE_PERIOD: Millis = Millis::from_secs(60);
/// The quarantine of an address when no other is free and the network can't grow. It is several
/// times the DNS TTL. Lagging nodes extend it as usual.
pub const QUARANTINE_MIN: Millis = Millis::from_secs(10);

/// Address pools that subnets are allocated from.
pub const ADDRESS_POOLS_MAX: usize = 64;
/// A node that has not applied its network map for this long is marked as behind, and no quarantine
/// ends while it is. If the wait is restarted it may take twice as long, which is still less than a
/// quarantine.
pub const BEHIND_AFTER: Millis = Millis::from_secs(20);
const _: () = assert!(2 * BEHIND_AFTER.0 < QUARANTINE_PERIOD.0);

/// A node whose clock differs from the managers' by more is flagged, and can't become the leader.
pub const CLOCK_TOLERANCE: Millis = Millis::from_secs(10);
/// The tasks of a node that is down for this long are orphaned, as in Swarm.
pub const NODE_ORPHAN_PERIOD: Millis = Millis::from_secs(24 * 3_600);

/// Bytes that VXLAN adds to a packet, by the family of the addresses around it (RFC 7348, section
/// 5).
pub const VXLAN_OVERHEAD_V4: u32 = 50;
pub const VXLAN_OVERHEAD_V6: u32 = 70;
/// Bytes that an encrypted network adds to a packet: VXLAN over IPv4 inside the tunnel, plus
/// WireGuard's 32, UDP's 8 and IPv6's 40. The figure is also used for IPv4, which wastes 20 bytes
/// but keeps the network working when nodes get IPv6 addresses.
pub const ENCRYPTED_OVERHEAD: u32 = VXLAN_OVERHEAD_V4 + 80;

// Defaults, Docker's where Docker has one.
/// UDP port of VXLAN, as Docker's and IANA's.
pub const DATA_PATH_PORT_DEFAULT: u16 = 4789;

/// The WireGuard ports. They are unassigned, lie below the ephemeral range, and avoid the usual
/// 51820.
pub const ENCRYPTION_PORTS_DEFAULT: [u16; 2] = [4793, 4794];

/// Keys that a node may have at a time: an old one and a new one.
pub const NETWORK_KEYS_PER_NODE_MAX: usize = 2;
pub const STOP_GRACE_DEFAULT: Millis = Millis::from_secs(10);
pub const RESTART_DELAY_DEFAULT: Millis = Millis::from_secs(5);
pub const UPDATE_MONITOR_DEFAULT: Millis = Millis::from_secs(5);
pub const HEALTH_INTERVAL_DEFAULT: Millis = Millis::from_secs(30);
pub const HEALTH_RETRIES_DEFAULT: u64 = 3;
/// A new task that does not run after so long has failed, as with Kubernetes' deployments.
pub const UPDATE_DEADLINE_DEFAULT: Millis = Millis::from_secs(600);
/// Three heartbeats: a node that misses one of them stops nothing.
pub const ISOLATION_STOP_MIN: Millis = Millis::from_secs(15);
/// Less than [`NODE_ORPHAN_PERIOD`], after which a lost node's tasks are orphaned.
pub const ISOLATION_STOP_MAX: Millis = Millis::from_secs(12 * 3_600);
/// Default time after which a drained node's tasks are stopped even without a replacement.
pub const DRAIN_DEADLINE_DEFAULT: Millis = Millis::from_secs(600);
/// Finished tasks of a job that are kept with their logs.
pub const KEPT_FINISHED_DEFAULT: usize = 100;
pub const TASK_HISTORY_DEFAULT: i64 = 5;
pub const HEARTBEAT_DEFAULT: Millis = Millis::from_secs(5);
pub const CERTIFICATE_EXPIRY_DEFAULT: Millis = Millis::from_secs(90 * 86_400);
pub const SNAPSHOT_INTERVAL_DEFAULT: u64 = 10_000;
/// From a node's last heartbeat until its tasks are replaced: three heartbeats, as Swarm's.
pub const DOWN_GRACE_DEFAULT: Millis = Millis::from_secs(15);
/// Highest format level that this build knows.
pub const FORMAT_LEVEL: u32 = 8;
/// The format level of the previous release, which is the oldest that this one works with.
pub const OLDEST_PEER_LEVEL: u32 = 7;
/// The name of that release.
pub const OLDEST_PEER_RELEASE: &str = "0.5";

/// The total number of secrets and configs, and their total size. Every manager keeps them all in
/// memory.
pub const SECRETS_AND_CONFIGS_MAX: usize = 10_000;
pub const SECRET_AND_CONFIG_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Size of a container's log file, and how many are kept, unless its options say otherwise.
pub const LOG_FILE_BYTES: u64 = 10 * 1024 * 1024;
pub const LOG_FILES: u32 = 5;

/// The length of the mesh subnet's prefix. It is fixed, so that a restarted daemon can tell the
/// subnet in use from the host's address in it.
pub const MESH_PREFIX: u8 = 20;

/// The working directory of a CLI that the daemon has confined. It is nested, so that a relative
/// path such as `../data` still resolves below [`CONFINED_PREFIX`].
pub const CONFINED_DIR: &str = "/.shoal/confined/cli/run/work/files";
pub const CONFINED_PREFIX: &str = "/.shoal";

/// How the names of a manager's own snapshots begin, and the file beside them that has their key.
pub const SNAPSHOT_PREFIX: &str = "snapshot-";
pub const SNAPSHOT_KEY_FILE: &str = "key";
