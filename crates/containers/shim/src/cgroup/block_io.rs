//! Translates block I/O limits into writes to cgroup v1 or v2 files.
//!
//! There is one write per device, because the kernel accepts only one device at a time.

use crate::oci::{BlockIo, DeviceRate};

type Writes = Vec<(&'static str, String)>;

/// Returns the writes for cgroup v1. `exists` says whether the cgroup has a file.
pub(super) fn v1_writes(limits: &BlockIo, exists: impl Fn(&str) -> bool) -> Writes {
    let files = match exists("blkio.weight") {
        true => ["blkio.weight", "blkio.weight_device"],
        false => ["blkio.bfq.weight", "blkio.bfq.weight_device"],
    };
    let mut all = weights(limits, files, |weight| weight);
    for (file, _, devices) in rates(limits) {
        all.extend(devices.iter().map(|d| (file, format!("{}:{} {}", d.major, d.minor, d.rate))));
    }
    all
}

/// Returns the writes for cgroup v2. BFQ uses the range of v1, and `io.weight` one from 1 to 10000.
pub(super) fn v2_writes(limits: &BlockIo, exists: impl Fn(&str) -> bool) -> Writes {
    let mut all = match exists("io.bfq.weight") {
        true => weights(limits, ["io.bfq.weight"; 2], |weight| weight),
        false => weights(limits, ["io.weight"; 2], |w| 1 + (w.clamp(10, 1000) - 10) * 9999 / 990),
    };
    for (_, key, devices) in rates(limits) {
        for DeviceRate { major, minor, rate } in devices {
            let rate = if *rate == 0 { "max".to_owned() } else { rate.to_string() };
            all.push(("io.max", format!("{major}:{minor} {key}={rate}")));
        }
    }
    all
}

fn weights(limits: &BlockIo, [all, each]: [&'static str; 2], scale: fn(u64) -> u64) -> Writes {
    let default = limits.weight.map(|weight| (all, scale(weight.into()).to_string()));
    let devices = limits.weights.iter().filter(|device| device.weight > 0);
    let devices = devices.map(|d| (each, format!("{}:{} {}", d.major, d.minor, scale(d.weight))));
    default.into_iter().chain(devices).collect()
}

/// Returns the v1 file, the v2 key and the devices for each kind of rate limit.
fn rates(limits: &BlockIo) -> [(&'static str, &'static str, &[DeviceRate]); 4] {
    [
        ("blkio.throttle.read_bps_device", "rbps", &limits.read_bps),
        ("blkio.throttle.write_bps_device", "wbps", &limits.write_bps),
        ("blkio.throttle.read_iops_device", "riops", &limits.read_iops),
        ("blkio.throttle.write_iops_device", "wiops", &limits.write_iops),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oci::DeviceWeight;

    #[test]
    fn weights_go_to_the_files_that_the_kernel_has() {
        let limits = BlockIo {
            weight: Some(1000),
            weights: vec![DeviceWeight { major: 8, minor: 0, weight: 10 }],
            write_iops: vec![DeviceRate { major: 8, minor: 16, rate: 200 }],
            ..BlockIo::default()
        };
        let lines = |all: Writes| -> Vec<String> {
            all.iter().map(|(file, text)| format!("{file} {text}")).collect()
        };
        let rate = "blkio.throttle.write_iops_device 8:16 200";
        let bfq = ["blkio.bfq.weight 1000", "blkio.bfq.weight_device 8:0 10", rate];
        assert_eq!(lines(v1_writes(&limits, |_| false)), bfq);
        let scaled = ["io.weight 10000", "io.weight 8:0 1", "io.max 8:16 wiops=200"];
        assert_eq!(lines(v2_writes(&limits, |_| false)), scaled);
        assert_eq!(lines(v2_writes(&limits, |_| true))[0], "io.bfq.weight 1000");
    }
}
