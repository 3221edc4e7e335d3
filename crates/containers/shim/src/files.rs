//! Names and formats of the files through which the daemon and a shim exchange state.
//!
//! A container has two directories: one in the data directory, which survives a reboot, and one in
//! the run directory, which does not. Records are replaced atomically, so a reader finds either a
//! complete record or none.

use serde::{Deserialize, Serialize};

use crate::process::ProcessIdentity;

/// The daemon's instructions for the shim, in the container's directory.
pub const LAUNCH: &str = "launch.json";
/// The OCI configuration as the daemon wrote it, before the user is resolved in the image.
pub const SPEC: &str = "spec.json";
/// The final OCI configuration, under the name that it has in an OCI bundle.
pub const CONFIG: &str = "config.json";
/// How the container exited. It is in the container's directory, so it survives a reboot.
pub const EXIT: &str = "exit.json";
/// Start of the latest run of a standalone container, in the container's directory.
pub const STARTED: &str = "started.json";
/// Mount point of another container's `/dev/shm`, in the shim's mount namespace only.
pub const SHM: &str = "shm";
/// The shim's own error messages.
pub const SHIM_LOG: &str = "shim.log";
/// Mount point of the root filesystem, in the shim's mount namespace only.
pub const ROOTFS: &str = "rootfs";
/// Mount point of the idmapped mounts, in the shim's mount namespace only.
pub const MAPPED: &str = "mapped";
/// Mount point of another OCI runtime's bundle and state, in the shim's mount namespace only.
pub const BUNDLE: &str = "bundle";
/// A plain copy of the container's layers. If it exists, it is mounted instead of an overlay.
pub const COPY: &str = "copy";
/// The file system image of a writable layer that has a size limit.
pub const QUOTA_IMAGE: &str = "space.img";
/// The mount point of that image.
pub const QUOTA_MOUNT: &str = "space";
/// The container's output. Rotated files end in `.1`, `.2` and so on.
pub const LOG: &str = "output.log";

/// Describes the running container. It is in the run directory, so a reboot removes it.
pub const STATE: &str = "state.json";
/// Locked for as long as the shim lives.
pub const LOCK: &str = "lock";
/// The socket that the shim listens on.
pub const SOCKET: &str = "shim.sock";

/// The version of the records below. Readers accept this one and all older ones.
pub const FORMAT: u32 = 1;

/// Returns the name of the plain copy for the container's image mount at `index`.
#[must_use]
pub fn image_copy(index: usize) -> String {
    format!("{COPY}.{index}")
}

/// A running container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateRecord {
    pub format: u32,
    pub container: ProcessIdentity,
    pub shim: ProcessIdentity,
    pub started_at_ms: u64,
}

/// A container that has exited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    pub format: u32,
    /// 128 + n if it was killed by signal n.
    pub code: i32,
    pub oom: bool,
    pub at_ms: u64,
    /// Why the process was never executed, if it was not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// The run that has ended: see [`crate::launch::LaunchExtras::run`].
    #[serde(default, skip_serializing_if = "crate::launch::is_default")]
    pub run: u64,
}

/// A run of a standalone container whose process has been executed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartRecord {
    pub run: u64,
    pub at_ms: u64,
}

#[cfg(test)]
mod tests {
    use std::fs;

    use safefs::read_record;
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::launch::LaunchRecord;

    fn process(pid: u32) -> ProcessIdentity {
        ProcessIdentity { boot_id: "b0".into(), pid, start_ticks: 4_711 }
    }

    fn check<T: DeserializeOwned + PartialEq + std::fmt::Debug>(text: &str, expected: &T) {
        let dir = std::env::temp_dir();
        let path = dir.join(format!("shoal-record-{}-{}", std::process::id(), text.len()));
        fs::write(&path, text).unwrap();
        let read = read_record::<T>(&path);
        fs::remove_file(&path).unwrap();
        assert_eq!(read.unwrap().as_ref(), Some(expected), "{text}");
    }

    /// Records as the first release wrote them. A shim lives as long as its container, so a new
    /// daemon can find records from an old shim. Never change a text; add new ones.
    #[test]
    fn recorded_records_of_format_1_are_read() {
        let state = StateRecord {
            format: 1,
            container: process(7),
            shim: process(6),
            started_at_ms: 1_767_225_600_000,
        };
        check(
            concat!(
                r#"{"format":1,"container":{"boot_id":"b0","pid":7,"start_ticks":4711},"#,
                r#""shim":{"boot_id":"b0","pid":6,"start_ticks":4711},"#,
                r#""started_at_ms":1767225600000}"#,
            ),
            &state,
        );
        let exit = ExitRecord {
            format: 1,
            code: 137,
            oom: true,
            at_ms: 1_767_225_600_001,
            failure: None,
            run: 0,
        };
        check(r#"{"format":1,"code":137,"oom":true,"at_ms":1767225600001}"#, &exit);
        let failed =
            ExitRecord { code: 127, oom: false, failure: Some("exec: \"x\"".into()), ..exit };
        check(
            r#"{"format":1,"code":127,"oom":false,"at_ms":1767225600001,"failure":"exec: \"x\""}"#,
            &failed,
        );
    }

    /// The other direction: a launch record from a daemon of the first release.
    #[test]
    fn a_recorded_launch_of_format_1_is_read() {
        let launch = LaunchRecord {
            format: 1,
            id: "t1".into(),
            run_dir: "/run/shoal/containers/t1".into(),
            cgroup: "/shoal/i0/t1".into(),
            layers_dir: "/var/lib/shoal/layers".into(),
            layers: vec!["l/00".into(), "l/11".into()],
            seccomp: "/run/shoal/seccomp/x.bpf".into(),
            capabilities: 2_818_844_155,
            user: "app".into(),
            groups: vec!["44".into()],
            directories: Vec::new(),
            log_file_bytes: 10_485_760,
            log_files: 5,
            more: crate::launch::LaunchExtras::default(),
        };
        check(
            concat!(
                r#"{"format":1,"id":"t1","run_dir":"/run/shoal/containers/t1","#,
                r#""cgroup":"/shoal/i0/t1","layers_dir":"/var/lib/shoal/layers","#,
                r#""layers":["l/00","l/11"],"seccomp":"/run/shoal/seccomp/x.bpf","#,
                r#""capabilities":2818844155,"user":"app","groups":["44"],"#,
                r#""log_file_bytes":10485760,"log_files":5}"#,
            ),
            &launch,
        );
    }

    /// A newer daemon can start a container that the first release created.
    #[test]
    fn a_recorded_configuration_of_format_1_is_read() {
        let text = include_str!("recorded/spec-1.json");
        let config: crate::oci::OciConfig = serde_json::from_str(text).unwrap();
        assert_eq!(config.process.args, ["sleep", "1000"]);
        assert_eq!(config.linux.resources.memory.unwrap().limit, Some(67_108_864));
        assert_eq!((config.mounts.len(), config.process.capabilities), (10, None));
    }

    #[test]
    fn a_later_release_may_add_fields() {
        let text = r#"{"format":1,"code":0,"oom":false,"at_ms":5,"signal":"none"}"#;
        let exit = ExitRecord { format: 1, code: 0, oom: false, at_ms: 5, failure: None, run: 0 };
        check(text, &exit);
    }
}
