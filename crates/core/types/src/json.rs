//! Serde adapters between the spec types and Docker's JSON: durations in nanoseconds, enums by
//! name, and lists that are maps in Shoal.
//!
//! A spec is written back as it was read, so that tools which compare specs see no change. The
//! on-disk format is separate, in `wire`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base::{Millis, Nanos};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::csi::{CsiScope, CsiSharing};
use crate::{
    Availability, EndpointMode, FailureAction, FileReference, MountKind, NodeRole, PortProtocol,
    PublishMode, ReplicatedJob, RestartCondition, SecretOrConfigId, Selinux, ServiceMode,
    TaskRuntime, UpdateConfig, UpdateOrder,
};

/// Docker omits fields that have their default value.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Serializes enums by name. The error for an unknown name lists the valid ones.
macro_rules! by_name {
    ($($kind:ty: $what:literal, $known:literal;)+) => {$(
        impl Serialize for $kind {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.name())
            }
        }

        impl<'de> Deserialize<'de> for $kind {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = Cow::<'de, str>::deserialize(deserializer)?;
                Self::from_name(&text.to_ascii_lowercase()).ok_or_else(|| {
                    let known = concat!("only ", $known, " are supported");
                    D::Error::custom(format!("invalid {} \"{text}\", {known}", $what))
                })
            }
        }
    )+};
}

by_name! {
    Availability: "availability", "active, pause and drain";
    EndpointMode: "endpoint mode", "vip and dnsrr";
    MountKind: "mount type", "bind, volume, tmpfs, image and cluster";
    CsiScope: "scope", "single and multi";
    CsiSharing: "sharing", "none, readonly, onewriter and all";
    FailureAction: "failure action", "pause, continue and rollback";
    NodeRole: "role", "worker and manager";
    PortProtocol: "protocol", "tcp, udp and sctp";
    PublishMode: "publish mode", "ingress and host";
    RestartCondition: "restart condition", "none, on-failure and any";
    TaskRuntime: "runtime", "container";
    UpdateOrder: "order", "auto, stop-first and start-first";
}

pub(crate) fn rollback_config<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<UpdateConfig>, D::Error> {
    Ok(Option::<UpdateConfig>::deserialize(deserializer)?.map(UpdateConfig::without_auto))
}

/// Durations are nanoseconds.
pub(crate) mod nanos {
    use super::{Deserialize, Deserializer, Error, Nanos, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        length: &Nanos,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(length.0)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Nanos, D::Error> {
        let nanos = i64::deserialize(deserializer)?;
        let length = u64::try_from(nanos).map(Nanos);
        length.map_err(|_| D::Error::custom(format!("{nanos} ns: cannot be negative")))
    }
}

/// Like `nanos`, for fields where absent differs from zero.
pub(crate) mod nanos_given {
    use super::{Deserialize, Deserializer, Millis, Nanos, Serialize, Serializer, nanos};

    #[derive(Serialize, Deserialize)]
    struct DurationJson(#[serde(with = "nanos")] Nanos);

    pub(crate) fn serialize<S: Serializer>(
        length: &Option<Millis>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        length.map(|length| DurationJson(length.into())).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Millis>, D::Error> {
        let length = Option::<DurationJson>::deserialize(deserializer)?;
        Ok(length.map(|length| length.0.as_millis()))
    }
}

/// Docker refuses times of health checks below a millisecond.
pub(crate) mod short_nanos {
    use super::{Deserializer, Error, Nanos, nanos};

    pub(crate) use super::nanos::serialize;

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Nanos, D::Error> {
        let length = nanos::deserialize(deserializer)?;
        if length.0 > 0 && length.0 < 1_000_000 {
            return Err(D::Error::custom("health check durations must be at least 1ms"));
        }
        Ok(length)
    }
}

/// References to secrets or configs, which differ in the names of two fields.
macro_rules! references {
    ($module:ident, $id:literal, $name:literal) => {
        pub(crate) mod $module {
            use super::{
                Deserialize, Deserializer, Error, FileReference, FileTarget, SecretOrConfigId,
                Serialize, Serializer,
            };

            #[derive(Default, Serialize, Deserialize)]
            #[serde(default)]
            struct Reference {
                #[serde(rename = "File", skip_serializing_if = "Option::is_none")]
                file: Option<FileTarget>,
                #[serde(rename = $id)]
                id: String,
                #[serde(rename = $name)]
                name: String,
            }

            pub(crate) fn serialize<S: Serializer>(
                list: &[FileReference],
                serializer: S,
            ) -> Result<S::Ok, S::Error> {
                serializer.collect_seq(list.iter().map(|one| Reference {
                    file: Some(FileTarget::from(one)),
                    id: one.id.to_string(),
                    name: one.name.clone(),
                }))
            }

            pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
                deserializer: D,
            ) -> Result<Vec<FileReference>, D::Error> {
                let list = Vec::<Reference>::deserialize(deserializer)?;
                let one = |one: Reference| {
                    let wrong = || {
                        let text = format!(concat!($id, " {:?} is not a valid ID"), one.id);
                        D::Error::custom(text)
                    };
                    let id: SecretOrConfigId = one.id.parse().map_err(|_| wrong())?;
                    let file = one.file.ok_or_else(|| {
                        D::Error::custom(concat!($name, ": a file name is required"))
                    })?;
                    Ok(file.reference(id, one.name))
                };
                list.into_iter().map(one).collect()
            }
        }
    };
}

references!(secrets, "SecretID", "SecretName");
references!(configs, "ConfigID", "ConfigName");

#[derive(Serialize, Deserialize)]
#[serde(default)]
struct FileTarget {
    #[serde(rename = "Name")]
    name: String,
    #[serde(rename = "UID")]
    uid: String,
    #[serde(rename = "GID")]
    gid: String,
    #[serde(rename = "Mode")]
    mode: u32,
    #[serde(rename = "InPlace", skip_serializing_if = "is_default")]
    in_place: bool,
}

impl Default for FileTarget {
    fn default() -> Self {
        Self { name: String::new(), uid: "0".into(), gid: "0".into(), mode: 0o444, in_place: false }
    }
}

impl From<&FileReference> for FileTarget {
    fn from(item: &FileReference) -> Self {
        let name = item.target.clone();
        let uid = item.uid.clone();
        let gid = item.gid.clone();
        Self { name, uid, gid, mode: item.mode, in_place: item.in_place }
    }
}

impl FileTarget {
    fn reference(self, id: SecretOrConfigId, name: String) -> FileReference {
        let Self { name: target, uid, gid, mode, in_place } = self;
        FileReference { id, name, target, uid, gid, mode, in_place }
    }
}

/// Docker's shape; its compose sends all of it empty.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Privileges {
    #[serde(skip_serializing)]
    credential_spec: Option<CredentialSpec>,
    #[serde(rename = "SELinuxContext", skip_serializing_if = "Option::is_none")]
    selinux: Option<Selinux>,
    #[serde(skip_serializing_if = "Option::is_none")]
    seccomp: Option<SecurityProfile>,
    #[serde(rename = "AppArmor", skip_serializing_if = "Option::is_none")]
    apparmor: Option<SecurityProfile>,
    no_new_privileges: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct CredentialSpec {
    config: String,
    file: String,
    registry: String,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SecurityProfile {
    mode: String,
    /// Bytes in base64.
    #[serde(skip_serializing_if = "is_default")]
    profile: String,
}

impl From<crate::Privileges> for Privileges {
    fn from(own: crate::Privileges) -> Self {
        let profile = STANDARD.encode(&own.seccomp_profile);
        let given = |mode: &String| !mode.is_empty();
        Self {
            credential_spec: None,
            selinux: (own.selinux != Selinux::default()).then_some(own.selinux),
            seccomp: Some(SecurityProfile { mode: own.seccomp_mode, profile })
                .filter(|item| given(&item.mode)),
            apparmor: Some(SecurityProfile {
                mode: own.apparmor_mode,
                profile: own.apparmor_profile,
            })
            .filter(|item| given(&item.mode)),
            no_new_privileges: own.no_new_privileges,
        }
    }
}

impl TryFrom<Privileges> for crate::Privileges {
    type Error = String;

    fn try_from(given: Privileges) -> Result<Self, String> {
        let credentials = given.credential_spec.unwrap_or_default();
        if !(credentials.config + &credentials.file + &credentials.registry).is_empty() {
            return Err(
                "credential specs are only supported on Windows, and Shoal nodes run Linux".into(),
            );
        }
        let seccomp = given.seccomp.unwrap_or_default();
        let apparmor = given.apparmor.unwrap_or_default();
        let profile = STANDARD.decode(&seccomp.profile);
        Ok(Self {
            selinux: given.selinux.unwrap_or_default(),
            seccomp_mode: seccomp.mode,
            seccomp_profile: profile.map_err(|_| "Seccomp.Profile is not base64")?,
            apparmor_mode: apparmor.mode,
            apparmor_profile: apparmor.profile,
            no_new_privileges: given.no_new_privileges,
        })
    }
}

/// Lines of `/etc/hosts`: Docker writes the address first.
pub(crate) mod hosts {
    use super::{Deserialize, Deserializer, Error, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        list: &[String],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(list.iter().map(|entry| match entry.split_once(':') {
            Some((name, address)) => format!("{address} {name}"),
            None => entry.clone(),
        }))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<String>, D::Error> {
        let mut list = Vec::new();
        for line in Vec::<String>::deserialize(deserializer)? {
            let mut words = line.split_whitespace();
            let address = words.next().unwrap_or_default();
            let before = list.len();
            list.extend(words.map(|name| format!("{name}:{address}")));
            if list.len() == before {
                let message = format!("`{line}` must be an address and a name: 10.0.0.1 db");
                return Err(D::Error::custom(message));
            }
        }
        Ok(list)
    }
}

/// JSON form of a service's spread preferences: `[{"Spread": {"SpreadDescriptor":
/// "node.labels.zone"}}]`.
pub(crate) mod preferences {
    use super::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Default, Serialize, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Preference {
        spread: Spread,
    }

    #[derive(Default, Serialize, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Spread {
        spread_descriptor: String,
    }

    pub(crate) fn serialize<S: Serializer>(
        list: &[String],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let item =
            |text: &String| Preference { spread: Spread { spread_descriptor: text.clone() } };
        serializer.collect_seq(list.iter().map(item))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<String>, D::Error> {
        let list = Vec::<Preference>::deserialize(deserializer)?;
        Ok(list.into_iter().map(|item| item.spread.spread_descriptor).collect())
    }
}

/// Counted things that Docker has no name for, such as `gpu`.
pub(crate) mod generic_resources {
    use super::{BTreeMap, Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Default, Serialize, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Resource {
        discrete_resource_spec: Discrete,
        #[serde(skip_serializing)]
        named_resource_spec: Option<NamedResource>,
    }

    #[derive(Default, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct NamedResource {
        kind: String,
    }

    #[derive(Default, Serialize, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Discrete {
        kind: String,
        value: u64,
    }

    pub(crate) fn serialize<S: Serializer>(
        counts: &BTreeMap<String, u64>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(counts.iter().map(|(kind, value)| Resource {
            discrete_resource_spec: Discrete { kind: kind.clone(), value: *value },
            named_resource_spec: None,
        }))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<BTreeMap<String, u64>, D::Error> {
        let list = Vec::<Resource>::deserialize(deserializer)?;
        // Docker takes it, and never finds a node for it.
        if let Some(named) = list.iter().find_map(|item| item.named_resource_spec.as_ref()) {
            let kind = &named.kind;
            return Err(serde::de::Error::custom(format!(
                "GenericResources: reserve {kind} by count, not by name"
            )));
        }
        let item =
            |item: Resource| (item.discrete_resource_spec.kind, item.discrete_resource_spec.value);
        Ok(list.into_iter().map(item).collect())
    }
}

/// A service mode as Docker writes it: one field per mode, of which one is set.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ServiceModeJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    replicated: Option<Replicated>,
    #[serde(skip_serializing_if = "Option::is_none")]
    global: Option<EmptyObject>,
    #[serde(skip_serializing_if = "Option::is_none")]
    replicated_job: Option<Job>,
    #[serde(skip_serializing_if = "Option::is_none")]
    global_job: Option<EmptyObject>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Replicated {
    replicas: Option<u64>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Job {
    max_concurrent: Option<u64>,
    total_completions: Option<u64>,
}

#[derive(Default, Serialize, Deserialize)]
struct EmptyObject {}

impl From<ServiceMode> for ServiceModeJson {
    fn from(mode: ServiceMode) -> Self {
        let mut modes = Self::default();
        match mode {
            ServiceMode::Replicated(replicas) => {
                modes.replicated = Some(Replicated { replicas: Some(replicas) });
            }
            ServiceMode::Global => modes.global = Some(EmptyObject {}),
            ServiceMode::ReplicatedJob(job) => {
                modes.replicated_job = Some(Job {
                    max_concurrent: Some(job.max_concurrent),
                    total_completions: Some(job.total_completions),
                });
            }
            ServiceMode::GlobalJob => modes.global_job = Some(EmptyObject {}),
        }
        modes
    }
}

impl TryFrom<ServiceModeJson> for ServiceMode {
    type Error = &'static str;

    /// Docker's defaults: one replica, and a job that runs all at once.
    fn try_from(modes: ServiceModeJson) -> Result<Self, &'static str> {
        match (modes.replicated, modes.global, modes.replicated_job, modes.global_job) {
            (None, None, None, None) => Ok(Self::default()),
            (Some(replicated), None, None, None) => {
                Ok(Self::Replicated(replicated.replicas.unwrap_or(1)))
            }
            (None, Some(_), None, None) => Ok(Self::Global),
            (None, None, Some(job), None) => {
                let max_concurrent = job.max_concurrent.unwrap_or(1);
                let total_completions = job.total_completions.unwrap_or(max_concurrent);
                Ok(Self::ReplicatedJob(ReplicatedJob { max_concurrent, total_completions }))
            }
            (None, None, None, Some(_)) => Ok(Self::GlobalJob),
            _ => Err("must specify only one service mode"),
        }
    }
}
