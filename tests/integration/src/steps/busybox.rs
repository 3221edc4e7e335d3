//! Runs the machine's busybox in containers and services, because the test image has no shell.

use crate::{Host, IMAGE};

pub const BUSYBOX: &str = "-v /bin/busybox:/bin/busybox:ro --entrypoint /bin/busybox";

/// Runs busybox with the arguments that follow the image.
pub const SERVICE_BUSYBOX: &str = "--mount type=bind,source=/bin/busybox,target=/busybox,readonly \
                                  --entrypoint /busybox --stop-signal KILL";

/// Runs a shell script in a container that has busybox mounted.
pub fn script(host: &Host, container: &str, script: &str) -> anyhow::Result<String> {
    host.shoal(&["exec", container, "/bin/busybox", "sh", "-c", script])?.ok()
}

/// Starts a container that only sleeps.
pub fn idle(host: &Host, options: &str) {
    host.run(&format!("run -d --stop-timeout 0 {options} {BUSYBOX} {IMAGE} sleep 999")).unwrap();
}

/// Creates a service that runs a shell script, without waiting for it.
pub fn create(host: &Host, options: &str, script: &str) {
    let mount = format!("type=bind,source={PROGRAM},target={PROGRAM},readonly");
    let begin = ["service", "create", "-d", "--mount", &mount, "--entrypoint", PROGRAM];
    let program = [IMAGE, "sh", "-c", script];
    let options: Vec<&str> = options.split(' ').collect();
    host.shoal(&[&begin[..], &options, &program].concat()).unwrap().ok().unwrap();
}

const PROGRAM: &str = "/bin/busybox";
