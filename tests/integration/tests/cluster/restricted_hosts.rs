//! Tests daemons that lack something: the machine's root user, or overlayfs for their data.

use std::fs;
use std::process::{Child, Command, Stdio};

use integration::{Host, IMAGE, LONG, Lab, SHORT, eventually, load_image};

const DOCKERFILE: &str = r#"FROM scratch
COPY busybox /bin/
RUN ["/bin/busybox", "--install", "-s", "/bin"]
RUN mkdir -p /data/dir && cd /data && touch gone kept dir/old && ln kept link
RUN rm -r /data/gone /data/dir && mkdir /data/dir && touch /data/dir/new
"#;

fn put_data_on_overlayfs(host: &Host) {
    let script = "cd $0 && mkdir l u w data && \
                  mount -t overlay -o lowerdir=l,upperdir=u,workdir=w,volatile none data";
    host.inside("sh", &["-c", script, host.folder().to_str().unwrap()]).unwrap().ok().unwrap();
}

#[test]
fn status_reports_a_data_directory_that_has_moved_onto_overlayfs() {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);
    put_data_on_overlayfs(host);
    std::fs::write(host.data_dir().join("storage-driver"), "overlay2").unwrap();
    host.start().unwrap();
    host.run(&format!("swarm init --advertise-addr {}", host.address())).unwrap();

    let is_reported = || Ok(host.attempt("status")?.out.contains("no longer works there"));
    eventually("the finding", SHORT, is_reported).unwrap();
}

#[test]
fn a_data_directory_on_overlayfs_uses_plain_copies() {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);
    put_data_on_overlayfs(host);
    host.start().unwrap();

    check_files(host);
    assert!(host.run("info").unwrap().contains("Storage Driver: vfs"));
    assert!(host.log().contains("plain copies"));
}

#[test]
fn a_node_works_inside_a_user_namespace() {
    let mut lab = Lab::new(2).unwrap();
    lab.add_client().unwrap();
    let outer = lab.host(1);
    let inner = lab.host(2);
    let _namespace = UserNamespace::around(inner);
    outer.start().unwrap();
    inner.start().unwrap();

    check_files(inner);
    check_linked_devices(inner);
    let options = "--read-only --memory 64m --pids-limit 50 --ulimit memlock=-1 \
                   --oom-score-adj=-900 --device /dev/zero:/dev/other";
    inner.run(&format!("run --rm {options} built head -c1 /dev/other")).unwrap();

    outer.run(&format!("swarm init --advertise-addr {}", outer.address())).unwrap();
    inner.join(outer, "worker").unwrap();
    load_image(&lab).unwrap();
    outer.run("network create -d overlay --attachable net").unwrap();
    let options = "--network net -p 8080:80 --limit-memory 64m --constraint node.role==worker";
    outer.run(&format!("service create -d --name web {options} {IMAGE}")).unwrap();
    outer.wait_for_running("web", 1, LONG).unwrap();

    for host in [inner, outer] {
        let responds = || lab.client().whoami(host.port_v4(8080)).map(|_| true);
        eventually("the published port", SHORT, responds).unwrap();
    }
    inner.run("run --rm --network net built nslookup -type=a web.").unwrap();
}

/// Builds the image `built`, and uses its files in every way that depends on how layers are stored.
fn check_files(host: &Host) {
    let context = host.folder().join("context");
    fs::create_dir(&context).unwrap();
    fs::copy("/bin/busybox", context.join("busybox")).unwrap();
    fs::write(context.join("Dockerfile"), DOCKERFILE).unwrap();
    let context = context.display();
    let run = |command: &str| host.run(command).unwrap();

    run(&format!("build -t built {context}"));
    run("run --name app built mv /data/dir/new /data/dir/moved");
    run(&format!("cp {context}/Dockerfile app:/data/dir/copied"));
    let changes = "C /data\nC /data/dir\nA /data/dir/copied\nA /data/dir/moved\nD /data/dir/new\n";
    assert_eq!(run("diff app"), changes);

    run("commit app committed");
    run(&format!("export -o {context}/a.tar app"));
    run(&format!("import {context}/a.tar exported"));
    for source in [
        "-v /data -w /data committed",
        "-w /data exported",
        "--mount type=image,src=committed,dst=/image -w /image/data built",
    ] {
        let listed = run(&format!("run --rm --network none {source} find . -type f"));
        let mut files: Vec<&str> = listed.lines().collect();
        files.sort_unstable();
        assert_eq!(files, ["./dir/copied", "./dir/moved", "./kept", "./link"], "{source}");
    }
}

/// A device's hard links are left out with it, both in a layer and by `ADD`.
fn check_linked_devices(host: &Host) {
    let context = host.folder().join("devices");
    let context = context.to_str().unwrap();
    let script = "mkdir $0; cd $0; mknod null c 1 3; ln null link; touch kept
                  /bin/busybox tar -cf a.tar null link kept; rm null link
                  (echo FROM built; echo ADD a.tar /added/) >Dockerfile";
    host.inside("sh", &["-ec", script, context]).unwrap().ok().unwrap();

    host.run(&format!("import {context}/a.tar devices")).unwrap();
    host.run(&format!("build -t added {context}")).unwrap();
    assert_eq!(host.run("run --rm --network none added ls /added").unwrap(), "kept\n");
}

/// A process that holds the namespaces of an unprivileged system container.
struct UserNamespace(Child);

impl UserNamespace {
    /// Moves the host's link into the namespaces, and makes its daemon start there.
    fn around(host: &Host) -> Self {
        let mut command = Command::new("unshare");
        command.args(["-Umn", "--propagation", "slave", "cat"]).stdin(Stdio::piped());
        let holder = Self(command.spawn().unwrap());
        let pid = holder.0.id().to_string();
        let is_ready = || Ok(fs::read_to_string(format!("/proc/{pid}/comm"))? == "cat\n");
        eventually("the user namespace", SHORT, is_ready).unwrap();

        // The IDs keep their numbers, so that the daemon can use the test's files and cgroups.
        for map in ["uid_map", "gid_map"] {
            fs::write(format!("/proc/{pid}/{map}"), "0 0 65536").unwrap();
        }
        host.inside("ip", &["link", "set", "eth0", "netns", &pid]).unwrap().ok().unwrap();

        // On a hybrid host, the v2 hierarchy also lacks the controllers for limits.
        let script = "ip link set lo up; ip link set eth0 up; ip address add $0/24 dev eth0
                      cd /sys/fs/cgroup; test ! -d unified || mount --bind unified $PWD";
        let enter = ["nsenter", "-t", &pid, "-U", "-m", "-n"];
        let args = [&enter[1..], &["sh", "-ec", script, host.address()]].concat();
        host.inside("nsenter", &args).unwrap().ok().unwrap();
        host.set_wrapper_command(&enter);
        holder
    }
}

impl Drop for UserNamespace {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
