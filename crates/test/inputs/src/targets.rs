//! The fuzz targets. Each calls a parser with the input, and checks the properties that any parsed
//! value must have. No state carries over between inputs.

use std::path::Path;

use base::{Id, Timestamp};
use docker_api::object::create::CreateRequest;
use docker_api::object::{InitRequest, NetworkRequest};
use docker_api::{Query, StreamDemuxer};
use pki::JoinToken;
use shim::proto::FrameDecoder;
use tunnel::{Coalescer, Offload, OffloadHeader};
use types::{ClusterSpec, Constraint, ImageName, Labels, Schedule, ServiceSpec, limits};

use crate::seeds::{checked_network, dns_query, network_map};

/// One decoder or parser.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    pub name: &'static str,
    pub run: fn(&[u8]),
}

pub const TARGETS: [Target; 48] = [
    Target { name: "api_body", run: api_body },
    Target { name: "dockerfile", run: dockerfile },
    Target { name: "compose_file", run: compose_file },
    Target { name: "container_request", run: container_request },
    Target { name: "api_query", run: api_query },
    Target { name: "api_frames", run: api_frames },
    Target { name: "log_record", run: store::fuzzing::log_record },
    Target { name: "log_header", run: store::fuzzing::log_header },
    Target { name: "log_entry", run: store::fuzzing::log_entry },
    Target { name: "proposal", run: proposal },
    Target { name: "snapshot", run: snapshot },
    Target { name: "shim_frames", run: shim_frames },
    Target { name: "cluster_file", run: cluster_file },
    Target { name: "copy_frame", run: copy_frame },
    Target { name: "backup_documents", run: backup_documents },
    Target { name: "netd_frames", run: netd::fuzzing::frames },
    Target { name: "netd_journal", run: netd::fuzzing::journal },
    Target { name: "netd_question", run: netd_question },
    Target { name: "netd_server_answer", run: netd_server_answer },
    Target { name: "echo_packet", run: netd::fuzzing::echo_packet },
    Target { name: "neighbor_frame", run: netd::fuzzing::neighbor_frame },
    Target { name: "layer", run: layer },
    Target { name: "copied_in", run: copied_in },
    Target { name: "seccomp_profile", run: runtime::fuzzing::seccomp_profile },
    Target { name: "template", run: template },
    Target { name: "image_archive", run: image_archive },
    Target { name: "image_documents", run: images::fuzzing::image_documents },
    Target { name: "image_changes", run: images::fuzzing::image_changes },
    Target { name: "image_name", run: image_name },
    Target { name: "constraint", run: constraint },
    Target { name: "schedule", run: schedule },
    Target { name: "log_search", run: runtime::fuzzing::log_search },
    Target { name: "cdi_file", run: runtime::fuzzing::cdi_file },
    Target { name: "plugin_config", run: managed_plugins::fuzzing::plugin_config },
    Target { name: "plugin_documents", run: plugin_client::fuzzing::documents },
    Target { name: "join_token", run: join_token },
    Target { name: "network_check", run: network_check },
    Target { name: "slice_update", run: slices::fuzzing::slice_update },
    Target { name: "tunnel_split", run: tunnel_split },
    Target { name: "tunnel_join", run: tunnel_join },
    Target { name: "web_labels", run: crate::web::labels },
    Target { name: "web_request", run: crate::web::request },
    Target { name: "web_stream", run: crate::web_stream::stream },
    Target { name: "path_message", run: path_message },
    Target { name: "checksum_list", run: checksum_list },
    Target { name: "encrypted_file", run: crate::encrypted::decrypt },
    Target { name: "supplied_ca", run: crate::ca::supplied },
    Target { name: "access_rules", run: crate::access_rules::run },
];

/// The target of that name.
///
/// # Panics
/// Panics if no target has that name.
#[must_use]
pub fn target(name: &str) -> Target {
    *TARGETS.iter().find(|target| target.name == name).expect("the name of a target")
}

/// Anything that parses must serialize to something that parses to the same value.
fn api_body(bytes: &[u8]) {
    if let Ok(spec) = docker_api::decode_json::<ServiceSpec>(bytes) {
        drop(spec.validate_volumes());
        let written = serde_json::to_vec(&spec).expect("a spec is written");
        let read: ServiceSpec =
            docker_api::decode_json(&written).expect("what was written is read");
        assert_eq!(serde_json::to_vec(&read).expect("and again"), written);
    }
    if let Ok(request) = docker_api::decode_json::<NetworkRequest>(bytes) {
        drop(request.spec());
    }
    drop(
        docker_api::decode_json::<InitRequest>(bytes)
            .map(|init| init.spec.to_spec(&ClusterSpec::default())),
    );
}

/// A digest must come from a line that names the file.
fn checksum_list(bytes: &[u8]) {
    let name = "shoal.deb";
    if let Ok(Some(digest)) = maintenance::find_digest(bytes, name) {
        let text = base::decode_text(bytes).expect("a list with a digest is text");
        assert!(text.lines().any(|line| line.contains(name) && line.contains(&digest)));
    }
}

/// The bytes before a NUL are `.env`, and those after it every other file.
fn compose_file(bytes: &[u8]) {
    let mut parts = bytes.rsplit(|byte| *byte == 0);
    let file = parts.next();
    let variables = parts.next();
    let read = |path: &str| Ok(if path == "/p/.env" { variables } else { file }.map(Vec::from));
    let options = compose::LoadOptions { files: vec!["/p/c.yml".into()], ..Default::default() };
    for uses_swarm_rules in [false, true] {
        // The file is merged over itself.
        let files = vec!["/p/c.yml".into(); 2];
        let stack =
            compose::LoadOptions { files, is_stack: true, uses_swarm_rules, ..options.clone() };
        if let Ok(project) = compose::load(&stack, &read) {
            drop(compose::swarm::differences(&project, &stack, &read));
        }
    }

    let Ok(project) = compose::load(&options, &read) else { return };
    drop(project.to_yaml());
    for (name, service) in project.services() {
        let replica = compose::container::ServiceContainer {
            service: name,
            name,
            number: None,
            image_id: "",
            links: &[],
        };
        drop(compose::container::create_request(&project, service, replica, &read));
        drop(compose::stack::service_request(&project, name, &read));
    }
}

/// Parses the bytes both as a Dockerfile and as its ignore file. A step's inputs must come before
/// it.
fn dockerfile(bytes: &[u8]) {
    use dockerfile::{
        Dockerfile, IgnorePatterns, PlanInputs, PlanOutcome, PlannerOptions, parse_ignore_file,
        plan_build,
    };
    let options = PlannerOptions::default();
    let mut checks = dockerfile::Linter::default();
    let ignored = IgnorePatterns::new(&parse_ignore_file(bytes)).unwrap_or_default();
    let Ok(file) = Dockerfile::parse(&String::from_utf8_lossy(bytes), &options.args, &mut checks)
    else {
        return;
    };
    let facts = PlanInputs { ignored, ..PlanInputs::default() };
    if let Ok(PlanOutcome::Plan(plan)) =
        plan_build(&file, &options, &facts, &mut checks, &dockerfile::PlanningBudget::default())
    {
        for (at, step) in plan.steps.iter().enumerate() {
            assert!(step.work.inputs().iter().all(|input| *input < at));
        }
    }
}

/// An accepted request is stored as JSON, and must come back the same.
fn container_request(bytes: &[u8]) {
    let Ok(mut request) = docker_api::decode_json(bytes).and_then(CreateRequest::parse) else {
        return;
    };
    let features = runtime::HostFeatures { cpus: "0-3".into(), ..Default::default() };
    if standalone::request::check(&mut request, &features).is_ok() {
        let CreateRequest { config, host, .. } = request;
        let settings = standalone::ContainerSettings { config, host, ..Default::default() };
        let written = serde_json::to_vec(&settings).expect("settings are written");
        assert_eq!(serde_json::from_slice(&written).ok(), Some(settings));
    }
}

fn api_query(bytes: &[u8]) {
    let query = Query::parse(&String::from_utf8_lossy(bytes));
    drop(query.filters(&["name", "label", "until"]).map(|filters| {
        drop(docker_api::until_filter(&filters, Timestamp(0)));
        filters.labels("label", &Labels::new())
    }));
    drop(docker_api::time_param(&query, "since", Timestamp(0)));
}

fn api_frames(bytes: &[u8]) {
    let mut frames = StreamDemuxer::default();
    for piece in bytes.chunks(7) {
        frames.push(piece);
        while let Ok(Some((stream, line))) = frames.next_frame() {
            let mut again = StreamDemuxer::default();
            again.push(&docker_api::frame(stream, &[&line]));
            assert_eq!(again.next_frame(), Ok(Some((stream, line))));
        }
    }
}

fn proposal(bytes: &[u8]) {
    let Ok(proposal) = wire::decode_proposal(bytes) else { return };
    let again = wire::encode_proposal(&proposal);
    let read = wire::decode_proposal(&again).expect("what was written is read");
    assert_eq!(wire::encode_proposal(&read), again);
    // Applying any proposal to any state must either fail or leave a valid state.
    let mut view = state::Snapshot::default();
    for atom in &proposal.change_sets {
        let stamp = state::EntryStamp { index: view.index() + 1, time: proposal.time };
        drop(view.apply(stamp, atom, &mut Vec::new()));
    }
}

fn snapshot(mut bytes: &[u8]) {
    let Ok(view) = wire::decode_snapshot(&mut bytes) else { return };
    let mut again = Vec::new();
    let written = wire::encode_snapshot(&view, |piece| {
        again.extend_from_slice(piece);
        Ok::<(), std::convert::Infallible>(())
    });
    written.expect("memory takes everything");
    wire::decode_snapshot(&mut again.as_slice()).expect("what was written is read");
}

/// Checks that a node's network report is bounded, and that any report can be evaluated.
fn network_check(bytes: &[u8]) {
    let Some(check) = wire::fuzzing::network_check(bytes) else { return };
    assert!(check.paths.len() <= limits::CHECK_PATHS_MAX);
    assert!(check.problems.len().max(check.unknown_senders.len()) <= limits::CHECK_TEXTS_MAX);
    let tunnels = check.paths.iter().filter_map(|path| path.tunnel.as_ref());
    for tunnel in tunnels.clone() {
        assert!(tunnel.drops.len() <= limits::TUNNEL_DROPS_MAX);
        assert!(tunnel.drops.keys().all(|cause| cause.len() <= limits::TUNNEL_DROP_BYTES_MAX));
    }
    let texts = check.problems.iter().chain(tunnels.map(|tunnel| &tunnel.problem));
    for text in texts {
        assert!(text.len() <= limits::STATUS_TEXT_BYTES_MAX && !text.contains(char::is_control));
    }
    let (view, network) = checked_network();
    let nodes: Vec<_> = dispatch::members(&view, &network).into_iter().collect();
    let answers = nodes.iter().map(|node| (*node, Ok(check.clone()))).collect();
    let verdicts = dispatch::diagnose_paths(&view, &network, &answers);
    let most = nodes.len() * (limits::CHECK_TEXTS_MAX + limits::CHECK_TEXTS_MAX + nodes.len());
    assert!(verdicts.len() <= most);
}

fn cluster_file(bytes: &[u8]) {
    drop(store::export::import(bytes.to_vec(), &pki::DataKey::from_bytes([7; 32])));
}

fn copy_frame(bytes: &[u8]) {
    if let Ok(replication::frame::Frame::End(state)) = replication::frame::Frame::parse(bytes)
        && state.tree.validate().is_ok()
    {
        for path in (0..state.tree.entries.len()).map(|at| state.tree.path(at)) {
            assert!(path.components().all(|part| matches!(part, std::path::Component::Normal(_))));
        }
    }
}

fn backup_documents(bytes: &[u8]) {
    let _ = backup::validate_directory(bytes);
    let _ = backup::ListingPage::parse(bytes);
    let _ = backup::S3Credentials::parse(&String::from_utf8_lossy(bytes));
}

fn shim_frames(bytes: &[u8]) {
    // Feed it in two pieces, because a frame may be split anywhere.
    let (first, second) = bytes.split_at(bytes.len() / 2);
    let mut requests = FrameDecoder::default();
    let mut reports = FrameDecoder::default();
    for piece in [first, second] {
        requests.push(piece);
        reports.push(piece);
        while let Ok(Some(request)) = requests.next_request() {
            let mut decoder = FrameDecoder::default();
            decoder.push(&request.encode());
            assert_eq!(decoder.next_request(), Ok(Some(request)));
        }
        while let Ok(Some(_)) = reports.next_report() {}
    }
}

fn netd_question(bytes: &[u8]) {
    let mut resolver = netd::fuzzing::Resolver::default();
    let network_map = network_map();
    resolver.apply(&network_map);
    let networks: Vec<_> = network_map.networks.iter().map(|part| part.id).collect();
    netd::fuzzing::query(bytes, &mut resolver, &networks);
    // A client that is on no network must not resolve other containers' names.
    netd::fuzzing::query(bytes, &mut resolver, &[]);
}

/// Parses a response to the query that the seed answers.
fn netd_server_answer(bytes: &[u8]) {
    netd::fuzzing::upstream_response(bytes, &dns_query("www.example", 1));
}

fn layer(bytes: &[u8]) {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let part = |name: &str| {
        let path = dir.path().join(name);
        std::fs::create_dir(&path).expect("a new folder");
        path
    };
    let first = part("first");
    let second = part("second");
    let beside = part("beside");
    images::fuzzing::layer(bytes, &first, &[]);
    let count = |path: &Path| std::fs::read_dir(path).expect("it is there").count();
    let before = count(&first);
    // Apply the layer on top of itself, so that its entries refer to existing paths.
    images::fuzzing::layer(bytes, &second, std::slice::from_ref(&first));
    assert_eq!(count(&first), before, "a layer changed the one below");
    assert_eq!((count(dir.path()), count(&beside)), (3, 0), "a layer left its folder");
}

/// Extracts an archive into a container whose file system has a symlink that leads outside.
fn copied_in(bytes: &[u8]) {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let inside = dir.path().join("inside");
    let outside = dir.path().join("outside");
    for path in [&inside, &outside] {
        std::fs::create_dir(path).expect("a new folder");
    }
    std::os::unix::fs::symlink(&outside, inside.join("a")).expect("a new link");
    images::fuzzing::extract_archive(bytes, &inside);
    let count = |path: &Path| std::fs::read_dir(path).expect("it is there").count();
    assert_eq!((count(dir.path()), count(&outside)), (2, 0), "an archive left the container");
}

/// A text without an action must stay as it is. Any other is expanded or rejected.
fn template(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let filled = template::TemplateContext::sample().expand(text);
    if !text.contains("{{") {
        assert_eq!(filled.as_deref(), Ok(text));
    }
}

fn image_archive(bytes: &[u8]) {
    let dir = tempfile::tempdir().expect("a temporary folder");
    images::fuzzing::image_archive(bytes, dir.path());
}

fn image_name(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    images::fuzzing::image_reference(text);
    let Ok(name) = ImageName::parse(text) else { return };
    let again = ImageName::parse(&name.to_string());
    assert_eq!(again.ok().as_ref(), Some(&name), "{text}");
}

fn constraint(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let Ok(constraint) = Constraint::parse(text) else { return };
    let again = Constraint::parse(&constraint.to_string());
    assert_eq!(again.ok().as_ref(), Some(&constraint), "{text}");
}

/// Cron's fields, and on the next line a time zone.
fn schedule(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let (fields, zone) = text.split_once('\n').unwrap_or((text, ""));
    let Ok(schedule) = Schedule::parse(fields, zone) else { return };
    let mut last = Timestamp(1_700_000_000_000);
    for _ in 0..4 {
        let Some(next) = schedule.next_after(last) else { return };
        assert!(next > last && next.0 % 1_000 == 0, "{text}: {next} after {last}");
        last = next;
    }
}

fn join_token(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Ok(token) = text.parse::<JoinToken>() {
        assert!(token.text().parse::<JoinToken>().is_ok(), "a token's own text is a token");
    }
    drop(text.parse::<Id>());
}

/// A frame from a TUN device, whose header cannot be trusted.
fn tunnel_split(bytes: &[u8]) {
    let Some(header) = OffloadHeader::parse(bytes, TUNNEL_HEADER) else { return };
    let mut packet = bytes[TUNNEL_HEADER..].to_vec();
    let length = packet.len();
    let mut count = 0;
    let mut longest = 0;
    let cut = tunnel::split(&header, &mut packet, |segment| {
        count += 1;
        longest = longest.max(segment.len());
    });
    assert_eq!(cut.unwrap_or(0), count, "what is refused is refused whole");
    assert!(longest <= length && count <= 2048);
}

/// Length-prefixed packets. Each of their bytes must come out exactly once.
fn tunnel_join(bytes: &[u8]) {
    let mut coalescer = Coalescer::new(Offload::Tunnel);
    let mut payload_in = 0;
    let mut payload_out = 0;
    let mut out = |frame: &mut [u8]| {
        let header = OffloadHeader::parse(frame, TUNNEL_HEADER).expect("a frame has a header");
        let mut packet = frame[TUNNEL_HEADER..].to_vec();
        let cut = tunnel::split(&header, &mut packet, |segment| payload_out += segment.len());
        cut.expect("what was joined can be cut");
    };
    let mut rest = bytes;
    while let Some((length, tail)) = rest.split_first_chunk::<2>() {
        let (packet, next) = tail.split_at(tail.len().min(u16::from_be_bytes(*length).into()));
        payload_in += packet.len();
        let open = |place: &mut [u8]| {
            place[..packet.len()].copy_from_slice(packet);
            Some(packet.len())
        };
        coalescer.receive(packet.len() + 16, open, &mut out);
        rest = next;
    }
    coalescer.flush(&mut out);
    assert_eq!(payload_out, payload_in);
}

const TUNNEL_HEADER: usize = 24;

fn path_message(bytes: &[u8]) {
    if let Some(message) = traversal::Message::decode(bytes) {
        assert_eq!(traversal::Message::decode(&message.encode()), Some(message));
    }
}
