//! Seed inputs for the fuzz targets, at least one for each format. The product's own encoders
//! produce them, and they are the same every time.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::sync::Arc;

use base::{Id, Millis, Timestamp};
use flate2::Compression;
use flate2::write::GzEncoder;
use shim::proto::{FailureKind, ShimReport, ShimRequest};
use state::{Change, ChangeAuthor, ChangeSet, Proposal, Snapshot};
use tar::{Builder, EntryType, Header};
use testkit::fixture;
use tunnel::OffloadHeader;
use types::{
    EncryptionBackend, EndpointMode, EndpointPart, Network, NetworkCheck, NetworkDriver, NetworkId,
    NetworkMapUpdate, NetworkPart, NetworkSpec, NodeId, ObjectMeta, PathCheck, PortPart,
    PortProtocol, PublishMode, ServiceId, ServicePart, TaskId, TunnelCheck,
};

const CLUSTER: &str = "node a ready
     node b ready
     service web replicas=3
     task web.1 @a running
     task web.2 @b assigned
     task web.3 pending";

const JOIN_TOKEN: &str =
    "SWMTKN-1-3pu6hszjas19xyp7ghgosyx9k8atbfcr8p2is99znpy26u2lkl-1awxwuwd3z9j1z3puu7rcgdbx";

/// As Docker's CLI sends them.
const API_BODIES: [&str; 4] = [
    r#"{"TaskTemplate":{"ContainerSpec":{"Mounts":[{"Type":"volume","Source":"d-{{.Task.Slot}}",
    "VolumeOptions":{"Labels":{"shoal.copies":"1","shoal.max-loss":"9s","shoal.backup":"/b",
    "shoal.backup-keep":"7d 4w","shoal.backup-schedule":"@daily"}}}]}}}"#,
    r#"{"Name":"web","Labels":null,"TaskTemplate":{"ContainerSpec":{"Image":"nginx:1",
    "Env":["A=b"],"StopGracePeriod":1000,"DNSConfig":{}},"Resources":{"Limits":{"NanoCPUs":5}},
    "RestartPolicy":{"Condition":"any","Delay":5000000000},"Placement":{"Preferences":
    [{"Spread":{"SpreadDescriptor":"node.labels.a"}}]},"Networks":[{"Target":"a"}]},
    "mode":{"Replicated":{"Replicas":3}},"UpdateConfig":{"MaxFailureRatio":0.5},
    "EndpointSpec":{"Ports":[{"TargetPort":80}]}}"#,
    r#"{"Name":"a","Driver":"overlay","IPAM":{"Config":[{"Subnet":"10.0.0.0/8"}]},"Options":{}}"#,
    r#"{"ListenAddr":"0.0.0.0","Spec":{"CAConfig":{"NodeCertExpiry":1}},"SubnetSize":24}"#,
];
const SECCOMP: &str = r#"{"defaultAction":"SCMP_ACT_ERRNO","defaultErrnoRet":1,"syscalls":[
    {"names":["read","clone"],"action":"SCMP_ACT_ALLOW","args":[{"index":0,"value":7,"valueTwo":1,
    "op":"SCMP_CMP_MASKED_EQ"}],"includes":{"caps":["CAP_SYS_ADMIN"]},
    "excludes":{"arches":["x"]}}]}"#;
const CHECKSUM_LISTS: [&str; 2] =
    ["00  shoal.rpm\n1f *./shoal.deb\n", "\u{feff}SHA256 (shoal.deb) = 1f\r\n"];
const API_QUERIES: [&str; 2] = [
    "filters=%7B%22label%22%3A%7B%22a%3Db%22%3Atrue%7D%2C%22until%22%3A%5B%2210m%22%5D%7D&\
     since=1.5",
    "status=true&since=2026-01-31T12:00:00Z&filters={\"name\":[\"a\"]}",
];

/// The seeds of the target of that name.
#[must_use]
pub fn seeds(target: &str) -> Vec<Vec<u8>> {
    let texts = |texts: &[&str]| texts.iter().map(|text| text.as_bytes().to_vec()).collect();
    match target {
        "api_body" => texts(&API_BODIES),
        "dockerfile" => texts(&DOCKERFILES),
        "compose_file" => texts(&[COMPOSE_FILE]),
        "container_request" => texts(&[CONTAINER_REQUEST]),
        "api_query" => texts(&API_QUERIES),
        "api_frames" => vec![
            [
                docker_api::frame(docker_api::StdStream::Stdout, &[b"a\n"]),
                docker_api::frame(docker_api::StdStream::Stderr, &[b""]),
            ]
            .concat(),
        ],
        "log_record" | "log_header" | "log_entry" => store::fuzzing::log_seeds(),
        "log_search" => texts(&[concat!(
            "(?i)err(or)?\n",
            r#"{"log":"error\n","stream":"stderr","time":"2027-01-10T07:00:00.000000000Z"}"#,
            "\n"
        )]),
        "proposal" => vec![proposal()],
        "snapshot" => vec![snapshot()],
        "shim_frames" => vec![shim_frames()],
        "cluster_file" => Vec::from_iter(cluster_file()),
        "copy_frame" => vec![copy_frame()],
        "backup_documents" => texts(&BACKUP_DOCUMENTS),
        "netd_frames" | "netd_journal" => netd::fuzzing::seeds(&network_map()),
        "netd_question" => DNS_QUERIES.iter().map(|(name, kind)| dns_query(name, *kind)).collect(),
        "echo_packet" => netd::fuzzing::echo_packet_seeds(),
        "neighbor_frame" => netd::fuzzing::neighbor_frame_seeds(),
        "netd_server_answer" => vec![dns_response()],
        "layer" => {
            let plain = layer();
            let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
            packed.write_all(&plain).expect("memory takes everything");
            vec![packed.finish().expect("memory takes everything"), plain, layer_for_others()]
        }
        "copied_in" => vec![layer()],
        "seccomp_profile" => texts(&[SECCOMP]),
        "template" => texts(&[
            "{{.Service.Name}}-{{.Task.Slot}}",
            "{{if eq .Node.Hostname \"a\"}}x{{else}}{{.Node.ID}}{{end}}",
            "{{index .Service.Labels \"b\"}}",
        ]),
        "image_archive" => vec![archive()],
        "image_documents" => texts(&[CONFIG, MANIFEST, INDEX]),
        "image_changes" => texts(&IMAGE_CHANGES),
        "image_name" => texts(IMAGE_NAMES),
        "constraint" => texts(CONSTRAINTS),
        "schedule" => texts(&["*/5 1-3,7 * jan mon-fri\nEurope/Berlin", "@daily", "0 2 29 2 ?"]),
        "path_message" => path_messages(),
        "web_labels" | "web_request" => texts(&crate::web::SEEDS),
        "web_stream" => texts(&crate::web_stream::SEEDS),
        "checksum_list" => texts(&CHECKSUM_LISTS),
        "encrypted_file" => crate::encrypted::SEEDS.map(<[u8]>::to_vec).to_vec(),
        "supplied_ca" => vec![crate::ca::seed()],
        "access_rules" => texts(&crate::access_rules::SEEDS),
        "cdi_file" => texts(&CDI_FILES),
        "plugin_config" => texts(&[PLUGIN_CONFIG]),
        "plugin_documents" => texts(&PLUGIN_DOCUMENTS),
        "join_token" => texts(&[JOIN_TOKEN]),
        "network_check" => vec![network_check()],
        "slice_update" => slices::fuzzing::slice_update_seeds(),
        "tunnel_split" => vec![super_packet(&[]), super_packet(&VXLAN), vec![0; 60]],
        "tunnel_join" => vec![segments(&super_packet(&[])), segments(&super_packet(&VXLAN))],
        _ => Vec::new(),
    }
}

/// A frame with three and a half segments of TCP, perhaps with headers of a tunnel around it.
fn super_packet(outer: &[u8]) -> Vec<u8> {
    let size = 40_u16;
    let payload = [7; 140];
    let mut packet = outer.to_vec();
    packet.extend(IP_TCP);
    packet.extend(payload);
    let inner = packet.len() - outer.len();
    let whole = packet.len();
    let mut length = |at: usize, value: usize| {
        packet[at..at + 2].copy_from_slice(&(value as u16).to_be_bytes());
    };
    length(outer.len() + 2, inner);
    let at = outer.len() as u16;
    let (gso_type, tunnel) = if outer.is_empty() {
        (1, [0, 0])
    } else {
        length(2, whole);
        length(24, whole - 20);
        (0x21, [20, at])
    };
    let words = [at + 40, size, at + 20, 16, 0, 0, 0, 0, 0, tunnel[0], tunnel[1]];
    let mut frame = vec![1, gso_type];
    frame.extend(words.into_iter().flat_map(u16::to_ne_bytes));
    frame.extend(packet);
    frame
}

/// Splits a frame into its on-the-wire segments, each prefixed with its length.
fn segments(frame: &[u8]) -> Vec<u8> {
    let header = OffloadHeader::parse(frame, 24).expect("a header");
    let mut packet = frame[24..].to_vec();
    let mut all = Vec::new();
    let cut = tunnel::split(&header, &mut packet, |segment| {
        all.extend((segment.len() as u16).to_be_bytes());
        all.extend(segment);
    });
    cut.expect("the seed is sound");
    all
}

/// From 10.0.0.1 to 10.0.0.2, with PSH set. The lengths are filled in later.
const IP_TCP: [u8; 40] = [
    0x45, 0, 0, 0, 0, 1, 0x40, 0, 64, 6, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2, 0x9c, 0x40, 0, 80, 0, 0,
    0, 1, 0, 0, 0, 1, 0x50, 0x18, 1, 0, 0, 0, 0, 0,
];

/// IPv4, UDP, VXLAN and Ethernet; lengths are filled in.
const VXLAN: [u8; 50] = [
    0x45, 0, 0, 0, 0, 1, 0, 0, 64, 17, 0, 0, 10, 1, 0, 1, 10, 1, 0, 2, 0xc3, 0x50, 0x12, 0xb5, 0,
    0, 0, 0, 8, 0, 0, 0, 0, 16, 1, 0, 2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1, 8, 0,
];

const CONFIG: &str = r#"{"architecture":"amd64","os":"linux","created":"2026-01-01T00:00:00Z",
    "config":{"Env":["A=B"],"Cmd":["/x"],"User":"1:1","WorkingDir":"/","StopSignal":"SIGINT"},
    "rootfs":{"type":"layers","diff_ids":[]}}"#;
const MANIFEST: &str = r#"{"config":{"mediaType":"application/vnd.oci.image.config.v1+json",
    "digest":"sha256:00","size":2},"layers":[]}"#;
const INDEX: &str = r#"{"manifests":[{"mediaType":"application/vnd.oci.image.index.v1+json",
    "digest":"sha256:00","platform":{"os":"linux","architecture":"arm64","variant":"v8"}}]}"#;

fn proposal() -> Vec<u8> {
    let view = fixture(CLUSTER).view;
    let nodes = view.nodes().map(|node| Change::CreateNode(Box::new(node.as_ref().clone())));
    let changes = nodes.collect();
    let atoms = vec![ChangeSet { author: ChangeAuthor::Api, changes }];
    wire::encode_proposal(&Proposal::new(Timestamp(7), atoms))
}

fn snapshot() -> Vec<u8> {
    let mut bytes = Vec::new();
    let written = wire::encode_snapshot(&fixture(CLUSTER).view, |piece| {
        bytes.extend_from_slice(piece);
        Ok::<(), std::convert::Infallible>(())
    });
    written.expect("memory takes everything");
    bytes
}

/// The encrypted network of the mesh, which all nodes are on.
pub(crate) fn checked_network() -> (Snapshot, Network) {
    let mut spec = NetworkSpec::ingress();
    spec.options.insert("encrypted".into(), String::new());
    let id = NetworkId(Id::from_u128(1).expect("a small number"));
    let network = Network {
        id,
        meta: ObjectMeta::default(),
        spec: Arc::new(spec),
        vni: 4_096,
        mtu: 1_370,
        subnets: Vec::new(),
    };
    (fixture(CLUSTER).view, network)
}

const IMAGE_NAMES: &[&str] = &[
    "busybox",
    "docker.io/library/busybox:1.36",
    "localhost:5000/a/b-c.d_e@sha256:\
     0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
    "sha256:deadbeef",
    "[::1]:5000/x",
];

/// Returns a node's report on its paths to itself, a known node and an unknown node.
const CONSTRAINTS: &[&str] = &[
    "node.role==manager",
    "node.labels.zone != a b",
    "node.ip==10.0.0.0/8",
    "engine.labels.disk == ssd",
    "node.platform.arch==x86_64",
    "prefer node.labels.kernel>=6.6 || service!=db",
];

fn path_messages() -> Vec<Vec<u8>> {
    let address = ([192, 0, 2, 1], 2377).into();
    let probe =
        traversal::Message::Probe { token: 1, replies_to: 2, seen: Some(address), is_full: false };
    let offer =
        traversal::Message::Offer { addresses: vec![address], is_open: true, has_udp: true };
    vec![probe.encode(), offer.encode()]
}

fn network_check() -> Vec<u8> {
    let (view, network) = checked_network();
    let tunnel = TunnelCheck {
        path: "relay a".into(),
        reason: "idle".into(),
        backend: EncryptionBackend::UserSpace,
        generation: 2,
        handshake_age: Some(Millis(61_000)),
        sent_bytes: 1 << 40,
        received_bytes: 7,
        drops: [("wrong-key".into(), 3), ("forged".into(), 1)].into(),
        problem: "no handshake with it".into(),
    };
    let path = |node: NodeId| PathCheck {
        node,
        sent: 50,
        answered: 49,
        round_trip_us: 812,
        wanted_mtu: 1_370,
        measured_mtu: 1_300,
        tunnel: Some(tunnel.clone()),
    };
    let nodes = view.nodes().map(|node| node.id).chain([NodeId::MAX]);
    wire::fuzzing::network_check_seed(&NetworkCheck {
        network: network.id,
        problems: vec!["the device is missing".into()],
        paths: nodes.map(path).collect(),
        unknown_senders: vec![[192, 0, 2, 7].into()],
    })
}

const CDI_FILES: [&str; 2] = [
    "cdiVersion: 0.6.0\nkind: a.com/gpu\ndevices:\n- name: \"0\"\n  containerEdits:\n    \
     deviceNodes:\n    - path: /dev/x\n      permissions: rw\n    env: [A=B]\n",
    r#"{"cdiVersion": "0.5.0", "kind": "a/b", "devices": [{"name": "all", "containerEdits":
        {"mounts": [{"hostPath": "/a", "containerPath": "/b"}], "hooks":
        [{"hookName": "createContainer", "path": "/bin/x"}]}}]}"#,
];

const BACKUP_DOCUMENTS: [&str; 3] = [
    "<ListBucketResult><EncodingType>url</EncodingType><IsTruncated>true</IsTruncated>\
     <Contents><Key>keys/a+%2B</Key><Size>1</Size></Contents></ListBucketResult>",
    r#"{"nodes":[{"name":"a\\xff\\u00e9\\n","type":"file","mtime":"2026-01-02T03:04:05.6Z"}]}"#,
    "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY='b'\nAWS_ENDPOINT_URL=http://127.0.0.1:1",
];

fn cluster_file() -> Option<Vec<u8>> {
    let key = pki::DataKey::from_bytes([7; 32]);
    store::export::export(&fixture(CLUSTER).view, &key, base::Timestamp(1))
}

fn copy_frame() -> Vec<u8> {
    let dir = |parent| replication::TreeEntry {
        parent,
        name: ".a".into(),
        mode: 0o40_755,
        ..Default::default()
    };
    let tree = replication::FileTree { entries: [0, 0, 1].map(dir).into() };
    let mut bytes = Vec::new();
    replication::frame::Frame::End(replication::frame::CopyState { tree, ..Default::default() })
        .encode(&mut bytes);
    bytes
}

fn shim_frames() -> Vec<u8> {
    let failed = ShimReport::Failed { kind: FailureKind::User, code: 126, message: "no".into() };
    [
        ShimRequest::Signal(15).encode(),
        ShimRequest::KillAll.encode(),
        ShimReport::Hello { shim_pid: 7, features: 1 }.encode(),
        ShimReport::Started { pid: 7, start_ticks: 8, at_ms: 9 }.encode(),
        failed.encode(),
        ShimReport::Exited { code: 1, oom: true, at_ms: 2 }.encode(),
    ]
    .concat()
}

/// One network, with one VIP service and one DNS round-robin service.
pub(crate) fn network_map() -> NetworkMapUpdate {
    let id = |number| Id::from_u128(number).expect("a small number");
    let network = NetworkId(id(1));
    let subnet = "10.0.1.0/24".parse().expect("a subnet");
    let port = PortPart {
        name: "http".into(),
        protocol: PortProtocol::Tcp,
        target: 80,
        published: 0,
        mode: PublishMode::Ingress,
        host: String::new(),
    };
    let service = |number, name: &str, v4| ServicePart {
        network,
        service: ServiceId(id(number)),
        name: name.into(),
        stack: String::new(),
        aliases: vec!["alias".into()],
        mode: if v4 == 0 { EndpointMode::Dnsrr } else { EndpointMode::Vip },
        v4: (v4 != 0).then(|| [10, 0, 1, v4].into()),
        v6: None,
        ports: vec![port.clone()],
        access: Default::default(),
    };
    let endpoint = |number: u8| EndpointPart {
        network,
        task: TaskId(id(100 + u128::from(number))),
        service: Some(ServiceId(id(3))),
        node: NodeId(id(9)),
        number: 9,
        v4: Some([10, 0, 1, number].into()),
        v6: Some([0xfd00, 0, 0, 0, 0, 0, 0, number.into()].into()),
        names: vec![format!("db.{number}.x"), format!("db.{number}")],
        serving: true,
        is_abandoned: false,
        own_ports: Vec::new(),
    };
    NetworkMapUpdate {
        full: true,
        index: 7,
        networks: vec![NetworkPart {
            id: network,
            name: "front".into(),
            driver: NetworkDriver::Overlay,
            vni: 7,
            mtu: 1_450,
            ingress: false,
            internal: false,
            encrypted: false,
            subnets: vec![(subnet, [10, 0, 1, 1].into())],
            options: BTreeMap::new(),
            config_from: String::new(),
            plugin: String::new(),
        }],
        services: vec![service(2, "web", 2), service(3, "db", 0)],
        endpoints: (3..40).map(endpoint).collect(),
        ..NetworkMapUpdate::default()
    }
}

/// Names, and types of records: A, PTR, AAAA, SRV, and any.
const DNS_QUERIES: [(&str, u16); 7] = [
    ("web", 1),
    ("tasks.db.front", 28),
    ("DB", 255),
    ("2.1.0.10.in-addr.arpa", 12),
    ("_http._tcp.db", 33),
    ("http.tcp.web.front", 33),
    ("www.example", 1),
];

/// A query as a C library sends it, including the response size that it accepts.
pub(crate) fn dns_query(name: &str, kind: u16) -> Vec<u8> {
    let mut bytes = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 1];
    for label in name.split('.') {
        bytes.push(label.len() as u8);
        bytes.extend(label.as_bytes());
    }
    bytes.push(0);
    bytes.extend(kind.to_be_bytes());
    bytes.extend([0, 1]);
    // OPT: 1,232 bytes.
    bytes.extend([0, 0, 41, 4, 208, 0, 0, 0, 0, 0, 0]);
    bytes
}

/// Two addresses with different TTLs.
fn dns_response() -> Vec<u8> {
    let mut bytes = dns_query("www.example", 1);
    let opt = bytes.split_off(bytes.len() - 11);
    bytes[2..8].copy_from_slice(&[0x81, 0x80, 0, 1, 0, 2]);
    for (ttl, last) in [(60, 1), (300, 2)] {
        bytes.extend([0xc0, 12, 0, 1, 0, 1]);
        bytes.extend(u32::to_be_bytes(ttl));
        bytes.extend([0, 4, 192, 0, 2, last]);
    }
    [bytes, opt].concat()
}

/// A file, a directory, links that lead outside, a whiteout and a device.
fn layer() -> Vec<u8> {
    let mut tar = Builder::new(Vec::new());
    let mut add = |kind, name: &str, link: &str, content: &[u8]| {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(0o755);
        header.set_size(content.len() as u64);
        // Set the name directly, because the library rejects paths that escape the archive.
        let field = &mut header.as_old_mut().name;
        field[..name.len()].copy_from_slice(name.as_bytes());
        header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
        header.set_cksum();
        tar.append(&header, content).expect("memory takes everything");
    };
    add(EntryType::Directory, "etc/", "", b"");
    add(EntryType::Regular, "etc/passwd", "", b"root:x:0:0::/:");
    add(EntryType::Symlink, "out", "../beside", b"");
    add(EntryType::Regular, "out/x", "", b"x");
    add(EntryType::Regular, "../beside/y", "", b"y");
    add(EntryType::Link, "hard", "../../etc/passwd", b"");
    add(EntryType::Regular, "etc/.wh.gone", "", b"");
    add(EntryType::Fifo, "pipe", "", b"");
    tar.into_inner().expect("memory takes everything")
}

/// Returns a layer with references to other layers, long names, attributes, and a sparse file with
/// its map inside.
fn layer_for_others() -> Vec<u8> {
    let mut tar = Builder::new(Vec::new());
    let mut add = |kind, name: &str, records: &[(&str, &[u8])], content: &[u8]| {
        tar.append_pax_extensions(records.iter().copied()).expect("memory takes everything");
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(0o755);
        header.set_size(content.len() as u64);
        if kind == EntryType::Link {
            header.set_link_name("a/file").expect("it is short");
        }
        tar.append_data(&mut header, name, content).expect("memory takes everything");
    };
    let long = "long/".repeat(40);
    let mut sparse = b"1\n1000\n4\n".to_vec();
    sparse.resize(512, 0);
    sparse.extend(b"text");
    let map: [(&str, &[u8]); 4] = [
        ("GNU.sparse.major", b"1"),
        ("GNU.sparse.minor", b"0"),
        ("GNU.sparse.name", b"a/sparse"),
        ("GNU.sparse.realsize", b"2000"),
    ];
    add(EntryType::Regular, "a/file", &[("SCHILY.xattr.user.x", b"two\nlines")], b"content");
    add(EntryType::Regular, "GNUSparseFile.0/sparse", &map, &sparse);
    add(EntryType::Regular, &long, &[("mtime", b"-1.5")], b"");
    add(EntryType::Link, "b/link", &[], b"");
    add(EntryType::Regular, "a/.wh.file", &[], b"");
    add(EntryType::Regular, "b/.wh..wh..opq", &[], b"");
    tar.into_inner().expect("memory takes everything")
}

/// As `docker save` writes it, without a layer.
fn archive() -> Vec<u8> {
    let mut tar = Builder::new(Vec::new());
    let manifest = r#"[{"Config":"c.json","RepoTags":["a/b:1"],"Layers":[]}]"#;
    for (name, content) in [("manifest.json", manifest), ("c.json", CONFIG)] {
        let mut header = Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(content.len() as u64);
        header.set_cksum();
        tar.append_data(&mut header, name, content.as_bytes()).expect("memory takes everything");
    }
    tar.into_inner().expect("memory takes everything")
}

const CONTAINER_REQUEST: &str = r#"{"Image":"a","Cmd":"sh","StopSignal":"RTMIN+3",
"ExposedPorts":{"80-82/udp":null},"HostConfig":{"Binds":["/a:/b:ro,z","vol:/c:nocopy"],
"Tmpfs":{"/t":"size=1m"},"CpusetCpus":"0-1,3","PublishAllPorts":true,"Memory":67108864,
"PortBindings":{"80/tcp":[{"HostIp":"::1","HostPort":"80-90"}]},"SecurityOpt":["label:disable"]},
"NetworkingConfig":{"EndpointsConfig":{"n":{"MacAddress":"02:00:00:00:00:01","Links":["a:b"]}}}}"#;

const DOCKERFILES: [&str; 3] = [
    "# escape=`\nARG A=é/b.c\nFROM scratch AS a\nARG A\nENV B=${A##*/} `\n C=${A//?./x}${A%.*}",
    "FROM scratch AS a\nONBUILD COPY --parents --chmod=u+x a/./**/[b-c] <<-E /\n\t$A\nE\nFROM a",
    "FROM scratch\nADD http://h/a.git?tag=b /\nRUN --mount=type=cache,dst=/c,uid=1 <<'E'\n#!a\nE",
];

const COMPOSE_FILE: &str = "export A='1'\nB=\"$A\\n\" # b\0services:
  a: &a {image: '${A:-b}', ports: ['1-2:3-4/udp'], volumes: ['./a:/b:ro'], command: a 'b c'}
  b: {<<: *a, extends: a, depends_on: [a], user: !reset null, mem_limit: 1g, restart: on-failure:2}
";

const IMAGE_CHANGES: [&str; 2] = [
    "ENV A=1 B=\"${A:-x} y\"\nCMD [\"a\"]\nEXPOSE 80-81/udp\nWORKDIR $A",
    "HEALTHCHECK --interval=5s CMD true\nLABEL a='b'\nVOLUME /a",
];

const PLUGIN_CONFIG: &str = r#"{"interface": {"types": ["docker.volumedriver/1.0"], "socket": "a"},
"entrypoint": ["/a"], "propagatedMount": "/mnt", "network": {"type": "host"}, "pidhost": true,
"linux": {"capabilities": ["CAP_SYS_ADMIN"], "devices": [{"path": "/dev/fuse"}]},
"mounts": [{"name": "m", "source": "/a", "destination": "/b", "settable": ["source"]}],
"env": [{"name": "A", "value": "1", "settable": ["value"]}], "args": {"name": "args"}}"#;

const PLUGIN_DOCUMENTS: [&str; 4] = [
    "unix:///run/plugin.sock\n",
    "tcp://[::1]:8080/",
    r#"{"Addr": "https://host:1", "TLSConfig": {"CAFile": "/a", "CertFile": "", "KeyFile": ""}}"#,
    r#"{"Err": "", "Implements": ["VolumeDriver"], "Error": "no"}"#,
];
