//! Tests the API socket when it is mounted into a container, as proxies and dashboards do.

use std::io::IoSliceMut;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixDatagram;

use integration::{IMAGE, LONG, Lab, SHORT, eventually, load_image, program};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};

/// Returns the descriptor of the socket that the daemon stores with systemd, which the test
/// impersonates. Processes that the test starts later inherit it.
fn left_with(manager: &UnixDatagram) -> RawFd {
    manager.set_read_timeout(Some(SHORT)).unwrap();
    loop {
        let mut text = [0; 64];
        let mut control = nix::cmsg_space!([i32; 1]);
        let mut parts = [IoSliceMut::new(&mut text)];
        let from = manager.as_raw_fd();
        let got = recvmsg::<()>(from, &mut parts, Some(&mut control), MsgFlags::empty()).unwrap();
        if let Some(ControlMessageOwned::ScmRights(files)) = got.cmsgs().unwrap().next() {
            return files[0];
        }
    }
}

#[test]
fn a_mounted_socket_reaches_the_daemon_that_replaces_another() {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);
    let path = lab.folder().join("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    let notify = format!("NOTIFY_SOCKET={}", path.display());
    host.set_wrapper_command(&["env", &notify]);
    host.start().unwrap();
    let kept = left_with(&manager);
    let mut text = [0; 64];
    let length = manager.recv(&mut text).unwrap();
    assert_eq!(&text[..length], b"READY=1");
    load_image(&lab).unwrap();
    let shoal = |args: &[&str]| host.shoal(args).unwrap().ok().unwrap();
    shoal(&["swarm", "init", "--advertise-addr", host.address()]);
    let mount = format!("type=bind,source={},target=/run/docker.sock", host.socket().display());
    shoal(&["service", "create", "-d", "--name", "proxy", "--mount", &mount, IMAGE]);
    let task = &host.wait_for_running("proxy", 1, LONG).unwrap()[0].id;
    let pid = shoal(&["inspect", "--format", "{{.State.Pid}}", task]);
    let mounted = format!("unix:///proc/{}/root/run/docker.sock", pid.trim());
    let program = program("shoal", "SHOAL_BIN", false).unwrap().display().to_string();
    let ask = || host.inside(&program, &["-H", &mounted, "service", "ls", "-q"])?.ok();
    assert_eq!(ask().unwrap().lines().count(), 1);

    host.kill().unwrap();
    let hand_over = format!("LISTEN_PID=$$ LISTEN_FDS=1 exec \"$@\" 3<&{kept}");
    host.set_wrapper_command(&["env", &notify, "bash", "-c", &hand_over, "bash"]);
    host.start().unwrap();
    let services = eventually("an answer through the mounted socket", LONG, || ask().map(Some));
    assert_eq!(services.unwrap().lines().count(), 1);
}
