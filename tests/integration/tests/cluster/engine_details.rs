//! Tests the fields and corner cases of Docker's API that third-party tools depend on.

use std::io::Read;

use integration::steps::busybox::{BUSYBOX, idle, script};
use integration::steps::cli::{raw_request, workstation};
use integration::{Host, IMAGE, Registry, SHORT, eventually};
use serde_json::{Value, json};

/// Sends a request as Docker's CLI, and returns the status and the body.
fn call(host: &Host, line: &str) -> (u16, String) {
    let head = format!("{line} HTTP/1.0\r\nUser-Agent: Docker-Client/29\r\n\r\n");
    let (head, mut stream) = raw_request(host, head.as_bytes());
    let mut body = String::new();
    stream.read_to_string(&mut body).unwrap();
    (head[9..12].parse().unwrap(), body)
}

fn post(host: &Host, path: &str, body: &Value) -> (u16, String) {
    let body = body.to_string();
    let head = format!("POST {path} HTTP/1.0\r\nContent-Type: application/json\r\n");
    let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    let (head, mut stream) = raw_request(host, request.as_bytes());
    let mut body = String::new();
    stream.read_to_string(&mut body).unwrap();
    (head[9..12].parse().unwrap(), body)
}

fn get(host: &Host, path: &str) -> Value {
    let (status, body) = call(host, &format!("GET {path}"));
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).unwrap()
}

#[test]
fn the_fields_that_go_clients_dereference_are_there() {
    let lab = workstation();
    let host = lab.host(1);
    let info = get(host, "/info");
    assert!(info["RegistryConfig"]["IndexConfigs"]["docker.io"].is_object(), "{info}");
    assert!(info["CDISpecDirs"].is_array(), "{info}");
    assert_eq!(get(host, "/version")["Components"][0]["Details"]["Experimental"], "false");
    assert_eq!(get(host, "/networks/"), get(host, "/networks"));

    idle(host, "--name app --annotation a=b");
    assert_eq!(get(host, "/containers/json")[0]["HostConfig"]["Annotations"], json!({ "a": "b" }));
    let stats = get(host, "/containers/app/stats?stream=0&one-shot=1");
    let per_cpu = &stats["cpu_stats"]["cpu_usage"]["percpu_usage"];
    assert_eq!(per_cpu.is_array(), info["CgroupVersion"] == "1", "{stats}");
    for arguments in ["waux", "-eLf", "--sort=comm", "-o%20pid,etimes,args"] {
        let top = get(host, &format!("/containers/app/top?ps_args={arguments}"));
        assert!(top["Processes"].to_string().contains("sleep"), "{arguments}: {top}");
    }

    host.run(&format!("swarm init --advertise-addr {}", host.address())).unwrap();
    let check = "--health-cmd false --health-retries 600";
    host.run(&format!("service create -d --name slow {check} {IMAGE}")).unwrap();
    eventually("a starting task with a container", SHORT, || {
        let status = &get(host, "/tasks")[0]["Status"];
        Ok(status["State"] == "starting" && status["ContainerStatus"]["ContainerID"].is_string())
    })
    .unwrap();
}

#[test]
fn images_are_imported_measured_and_pulled_as_with_docker() {
    let lab = workstation();
    let host = lab.host(1);
    let dir = host.folder();
    let pack = "head -c 100001 /dev/urandom >a && ln a b && tar -cf linked.tar a b && \
                tar -cf - a | head -c 100513 >short.tar";
    host.inside("sh", &["-c", &format!("cd {} && {pack}", dir.display())]).unwrap().ok().unwrap();
    host.run(&format!("import {} short", dir.join("short.tar").display())).unwrap();
    host.run(&format!("import {} linked", dir.join("linked.tar").display())).unwrap();
    let size = get(host, "/images/linked/history")[0]["Size"].as_u64().unwrap();
    assert!((100_001..200_000).contains(&size), "{size}");
    assert_eq!(get(host, "/images/linked/json")["Size"], size);
    let usage = get(host, "/system/df?type=image");
    assert_eq!(usage["ImageUsage"]["TotalSize"], usage["LayersSize"]);

    let _registry = Registry::serve(&lab, None).unwrap();
    let missing = call(host, "POST /images/create?fromSrc=http://127.0.0.1:5000/nothing");
    assert_eq!(missing.0, 404, "{}", missing.1);
    let remote = "127.0.0.1:5000/app";
    for (image, tag) in [("short", "1"), ("linked", "2")] {
        host.run(&format!("tag {image} {remote}:{tag}")).unwrap();
        host.run(&format!("push {remote}:{tag}")).unwrap();
        host.run(&format!("rmi {remote}:{tag}")).unwrap();
    }
    let (status, progress) = call(host, &format!("POST /images/create?fromImage={remote}"));
    let mut tags = host.run(&format!("images {remote} --format {{{{.Tag}}}}")).unwrap();
    tags.retain(|c| c != '\n');
    assert!(["12", "21"].contains(&tags.as_str()), "{tags}, {status}: {progress}");

    host.run(&format!("rmi {remote}:1")).unwrap();
    host.run(&format!("pull -a {remote}")).unwrap();
    host.run(&format!("image inspect {remote}:1")).unwrap();

    host.run("create --name old short none").unwrap();
    let id = get(host, "/images/short/json")["Id"].clone();
    host.run("tag linked short").unwrap();
    assert_eq!(get(host, "/containers/json?all=1")[0]["Image"], id);
}

#[test]
fn the_hosts_files_and_shared_mounts_reach_a_container_and_back() {
    let lab = workstation();
    let host = lab.host(1);
    let hosts = host.run(&format!("run --rm --network host {BUSYBOX} {IMAGE} cat /etc/hosts"));
    assert_eq!(hosts.unwrap(), std::fs::read_to_string("/etc/hosts").unwrap());

    let shared = host.folder().join("shared");
    let shared = shared.display();
    let shell = |line: String| host.inside("sh", &["-c", &line]).unwrap().ok();
    shell(format!("mkdir {shared} && mount -t tmpfs --make-shared shared {shared}")).unwrap();
    idle(host, &format!("--name fuse --privileged -v {shared}:/s:rshared"));
    script(host, "fuse", "mkdir /s/m && mount -t tmpfs t /s/m && echo text >/s/m/file").unwrap();
    let seen = shell(format!("cat {shared}/m/file"));
    shell(format!("mount --make-rprivate {shared}")).unwrap();
    let private = host.attempt(&format!("run --rm -v {shared}/m:/s:rshared {IMAGE}"));
    shell(format!("umount --lazy {shared}")).unwrap();
    assert_eq!(seen.unwrap(), "text\n");
    assert!(private.unwrap().failure().unwrap().contains("but it is not a shared mount"));

    idle(host, "--name open --network host");
    for options in ["--volumes-from fuse:nocopy", "--link open"] {
        assert!(host.run(&format!("create {options} {IMAGE}")).is_err(), "{options}");
    }
    assert_eq!(call(host, "GET /events?since=20&until=10").0, 400);

    let rejection = |line: &str| host.attempt(line).unwrap().failure().unwrap();
    let data = format!("create -v {}:/d:rprivate {IMAGE}", host.data_dir().display());
    assert!(rejection(&data).contains("must use either propagation mode"));
    idle(host, "--name apart --network none");
    let linked = format!("run --rm --link apart {BUSYBOX} {IMAGE} true");
    assert!(rejection(&linked).contains("does not belong to the default network"));
    assert!(rejection("network disconnect -f nosuch nobody").contains("nosuch not found"));
    host.run("network disconnect -f bridge nobody").unwrap();
}

#[test]
fn an_archive_may_name_a_parent_directory_inside_itself() {
    let lab = workstation();
    let host = lab.host(1);
    idle(host, "--name target");
    let copy = |name: &str| {
        let dir = host.folder().display();
        let pack =
            format!("cd {dir} && echo text >f && tar -P --transform s,f,{name}, -cf a.tar f");
        host.inside("sh", &["-c", &pack]).unwrap().ok().unwrap();
        let archive = std::fs::read(host.folder().join("a.tar")).unwrap();
        let head = format!(
            "PUT /containers/target/archive?path=/etc HTTP/1.0\r\nContent-Length: {}\r\n\r\n",
            archive.len()
        );
        raw_request(host, &[head.as_bytes(), &archive].concat()).0
    };
    assert!(copy("d/../inside").contains(" 200 "));
    assert!(!copy("d/../../outside").contains(" 200 "));
    assert_eq!(script(host, "target", "cat /etc/inside; test ! -e /outside").unwrap(), "text\n");
}

#[test]
fn builds_report_mistakes_and_keep_times_and_ancestors_as_with_docker() {
    let lab = workstation();
    let host = lab.host(1);
    let dir = host.folder().join("context");
    std::fs::create_dir(&dir).unwrap();
    let shell = |line: &str| {
        let line = format!("cd {} && {line}", dir.display());
        host.inside("sh", &["-c", &line]).unwrap().ok().unwrap()
    };
    let legacy_build = |query: &str, dockerfile: &str| {
        std::fs::write(dir.join("Dockerfile"), dockerfile).unwrap();
        shell("tar -cf ../context.tar Dockerfile");
        let archive = std::fs::read(host.folder().join("context.tar")).unwrap();
        let length = archive.len();
        let head = format!("POST /build?{query} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n");
        let (head, mut stream) = raw_request(host, &[head.as_bytes(), &archive].concat());
        stream.read_to_end(&mut Vec::new()).unwrap();
        head[9..12].to_owned()
    };

    let labelled = format!("FROM {IMAGE}\nLABEL a=b");
    assert_eq!(legacy_build("t=app", "# only a comment"), "400");
    assert_eq!(legacy_build("platform=foo", &labelled), "400");
    assert_eq!(legacy_build("t=app", &labelled), "200");
    host.run("create --name child app").unwrap();
    let found = host.run(&format!("ps -a --filter ancestor={IMAGE} --format {{{{.Names}}}}"));
    assert_eq!(found.unwrap(), "child\n");

    // One file is older than the build's time, and the other is newer.
    shell("printf 'FROM scratch\\nCOPY * /dir/' >Dockerfile && touch -d @5 old");
    let dir = dir.display();
    let outputs = format!("-o {dir}/../files -o type=tar,dest={dir}/../files.tar");
    host.run(&format!("build --build-arg SOURCE_DATE_EPOCH=1600000000 {outputs} {dir}")).unwrap();
    let times = shell("tar -xf ../files.tar && stat -c %Y dir dir/* ../files/dir/*");
    assert_eq!(times, "1600000000\n".repeat(5));
}

#[test]
fn a_containers_output_ends_only_once_it_has_left_its_networks() {
    let lab = workstation();
    let host = lab.host(1);
    let send = |line: &str, headers: &str| {
        let head = format!("{line} HTTP/1.1\r\nHost: shoal\r\n{headers}\r\n\r\n");
        raw_request(host, head.as_bytes())
    };

    for (line, headers) in [
        ("POST /containers/job/attach?stream=1&stdout=1", "Connection: Upgrade\r\nUpgrade: tcp"),
        ("POST /containers/job/attach?stream=1&stdout=1", "Connection: close"),
        ("GET /containers/job/logs?follow=1&stdout=1", "Connection: close"),
    ] {
        host.run("network create one").unwrap();
        host.run("network create two").unwrap();
        idle(host, "--name job --network one --network two");
        let (_, mut output) = send(line, headers);
        std::thread::scope(|threads| {
            threads.spawn(|| send("POST /containers/job/kill", "Connection: close"));
            output.read_to_end(&mut Vec::new()).unwrap();

            let mut state = String::new();
            let (_, mut body) = send("GET /containers/job/json", "Connection: close");
            body.read_to_string(&mut state).unwrap();
            assert!(state.contains(r#""Status":"exited""#), "{line}: {state}");
            for network in ["one", "two"] {
                let (head, _) = send(&format!("DELETE /networks/{network}"), "Connection: close");
                assert!(head.starts_with("HTTP/1.1 204"), "{line}: {head}");
            }
        });
        host.run("container rm job").unwrap();
    }
}

#[test]
fn a_container_with_an_empty_command_is_created_but_does_not_start() {
    let lab = workstation();
    let host = lab.host(1);
    let config = json!({ "Image": IMAGE, "Entrypoint": [""], "Cmd": [""] });
    let (status, body) = post(host, "/containers/create?name=empty", &config);
    assert_eq!(status, 201, "{body}");
    assert_eq!(get(host, "/containers/empty/json")["Config"]["Cmd"], json!([""]));
    let (status, body) = call(host, "POST /containers/empty/start");
    assert!(status == 400 && body.contains("not found"), "{status} {body}");
}

#[test]
fn the_additions_of_recent_api_versions_are_served() {
    let lab = workstation();
    let host = lab.host(1);
    assert_eq!(get(host, &format!("/images/{IMAGE}/attestations")), json!([]));
    assert_eq!(call(host, "GET /images/absent/attestations").0, 404);

    idle(host, "--name model");
    let model = get(host, "/containers/model/json");
    let mut config = model["Config"].clone();
    config["HostConfig"] = model["HostConfig"].clone();
    config["HostConfig"]["Umask"] = json!(0o027);
    assert_eq!(post(host, "/containers/create?name=masked", &config).0, 201);
    host.run("start masked").unwrap();
    let masks = script(host, "masked", "grep -h Umask /proc/1/status /proc/self/status").unwrap();
    assert_eq!(masks.matches("0027").count(), 2, "{masks}");
    assert_eq!(get(host, "/containers/masked/stats?stream=0&one-shot=1")["os_type"], "linux");

    let request = "GET /events?since=1 HTTP/1.0\r\nAccept: application/json-seq\r\n\r\n";
    let mut start = [0; 2];
    raw_request(host, request.as_bytes()).1.read_exact(&mut start).unwrap();
    assert_eq!(&start, b"\x1e{");
}
