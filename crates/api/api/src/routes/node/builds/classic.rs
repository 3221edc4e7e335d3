//! `POST /build`: the classic builder API, also used for BuildKit by clients without buildx.
//!
//! The response body owns the build, so it is cancelled when the client disconnects.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use builder::StepOrder;
use buildkit::proto::Exporter;
use buildkit::{BuildJob, ProgressEvent};
use docker_api::{ApiRequest, ApiResult, Query};
use futures::{StreamExt, TryStreamExt, stream};
use http_body_util::BodyExt;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use types::{Fault, ImageName, Ulimit};

use super::build_fault;
use crate::server::ApiServer;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Output {
    r#type: String,
    attrs: Option<BTreeMap<String, String>>,
}

pub(crate) async fn build(server: ApiServer, request: ApiRequest) -> ApiResult {
    let builds = server.builds();
    let query = &request.query;
    let pace =
        if query.get("version") == "2" { StepOrder::Concurrent } else { StepOrder::Sequential };
    let is_quiet = query.flag("q");
    let mut attrs = attributes(query)?;
    if let Some(name) = query.get("networkmode").strip_prefix("container:") {
        let id = standalone::find(&server.node().runtime, name)?.id;
        attrs.insert("force-network-mode".into(), format!("container:{id}"));
    }
    let job = BuildJob {
        id: buildkit::random_id(),
        attrs,
        entitlements: Vec::from_iter(
            (query.get("networkmode") == "host").then(|| "network.host".into()),
        ),
        exporters: exporters(query)?,
        logins: registry_credentials(&request).unwrap_or_default(),
        client: builds.protocol.session(query.get("session")).await.map_err(build_fault)?,
        placement: Some(super::placement::for_request(server.clone(), &request)),
        ..BuildJob::default()
    };
    let mut context = None;
    if query.get("remote").is_empty() {
        let body = request.into_body().into_data_stream().map_err(std::io::Error::other);
        context = Some(builds.builder.upload(&job, body.boxed()).await.map_err(build_fault)?);
    }
    if pace == StepOrder::Sequential {
        builds.builder.check_legacy(&job, context.as_ref()).map_err(build_fault)?;
    }
    let progress = job
        .progress
        .batches()
        .map(move |events| if is_quiet { Vec::new() } else { progress_lines(events, pace) });
    let builder = builds.builder.clone();
    let mut task = JoinSet::new();
    task.spawn(async move {
        let response = builder.build(&job, context, pace).await;
        job.progress.close();
        match response {
            Ok(response) => last_lines(&response, pace, is_quiet),
            Err(failure) => vec![error_line(failure, pace)],
        }
    });
    let end = stream::once(async move { task.join_all().await.concat() });
    Ok(docker_api::json_lines(progress.chain(end).flat_map(stream::iter)))
}

/// Converts the query to BuildKit's frontend attributes.
fn attributes(query: &Query) -> Result<BTreeMap<String, String>, Fault> {
    if query.flag("squash") {
        return Err(Fault::invalid("squash", "is not supported")
            .hint("use a multi-stage build and copy the files into the final stage"));
    }
    if !matches!(query.get("isolation"), "" | "default") {
        return Err(Fault::invalid("isolation", "only default is supported on Linux"));
    }
    let remote = match query.get("remote") {
        "client-session" => "",
        "upload-request" => {
            let fault = Fault::invalid("remote", "upload-request is not supported");
            return Err(fault.hint("use buildx, or DOCKER_BUILDKIT=0"));
        }
        url => url,
    };
    let ulimits = document::<Vec<Ulimit>>(query, "ulimits")?.into_iter();
    let ulimits =
        Vec::from_iter(ulimits.map(|Ulimit { name, soft, hard }| format!("{name}={soft}:{hard}")));
    let mut all = vec![
        ("context", remote.to_owned()),
        ("add-hosts", Vec::from_iter(query.all("extrahosts")).join(",")),
        ("cache-from", document::<Vec<String>>(query, "cachefrom")?.join(",")),
        ("ulimit", ulimits.join(",")),
    ];
    let plain = RENAMED.into_iter().chain(SAME.split(' ').map(|name| (name, name)));
    all.extend(plain.map(|(name, key)| (key, query.get(name).to_owned())));
    all.extend(query.flag("nocache").then(|| ("no-cache", String::new())));
    all.extend(query.flag("pull").then(|| ("image-resolve-mode", "pull".to_owned())));
    let mut all = BTreeMap::from_iter(all.into_iter().map(|(key, value)| (key.to_owned(), value)));
    for (name, prefix) in [("buildargs", "build-arg"), ("labels", "label")] {
        let pairs = document::<BTreeMap<String, Option<String>>>(query, name)?.into_iter();
        all.extend(pairs.filter_map(|(key, value)| Some((format!("{prefix}:{key}"), value?))));
    }
    Ok(all)
}

fn exporters(query: &Query) -> Result<Vec<Exporter>, Fault> {
    let tags = Vec::from_iter(query.all("t").filter(|tag| !tag.is_empty()));
    tags.iter().try_for_each(|tag| ImageName::parse(tag).map(drop))?;
    let outputs = document::<Vec<Output>>(query, "outputs")?.into_iter();
    let mut all = Vec::from_iter(
        outputs.map(|item| Exporter { kind: item.r#type, attrs: item.attrs.unwrap_or_default() }),
    );
    all.extend(all.is_empty().then(|| Exporter { kind: "moby".into(), attrs: BTreeMap::new() }));
    all.retain(|exporter| exporter.kind != "cacheonly");
    for exporter in &mut all {
        exporter.attrs.remove("dest");
        exporter.attrs.entry("name".into()).or_insert_with(|| tags.join(","));
    }
    Ok(all)
}

fn document<T: DeserializeOwned + Default>(query: &Query, name: &'static str) -> Result<T, Fault> {
    match query.get(name) {
        "" | "null" => Ok(T::default()),
        text => serde_json::from_str(text).map_err(|error| Fault::invalid(name, error.to_string())),
    }
}

/// A header that cannot be read counts as none, as with dockerd.
fn registry_credentials(request: &ApiRequest) -> Option<BTreeMap<String, String>> {
    let header = request.headers().get("x-registry-config")?.to_str().ok()?;
    let json = URL_SAFE_NO_PAD
        .decode(header.replace('+', "-").replace('/', "_").trim_end_matches('='))
        .ok()?;
    let registry = |address: &str| match address.rsplit("://").next()?.split('/').next()? {
        "index.docker.io" | "registry-1.docker.io" => Some("docker.io".to_owned()),
        host => Some(host.to_owned()),
    };
    let all: BTreeMap<String, Value> = serde_json::from_slice(&json).ok()?;
    all.iter().map(|(address, login)| Some((registry(address)?, login.to_string()))).collect()
}

fn progress_lines(events: Vec<ProgressEvent>, pace: StepOrder) -> Vec<Value> {
    if pace == StepOrder::Concurrent {
        let trace = |bytes| json!({ "id": "moby.buildkit.trace", "aux": STANDARD.encode(bytes) });
        return buildkit::encode_events(events).map(trace).collect();
    }
    let line = |event| match event {
        // Standard error is red.
        ProgressEvent::Log(log) if log.stream == 2 => {
            Some(text(&format!("\x1b[91m{}\x1b[0m", String::from_utf8_lossy(&log.msg))))
        }
        ProgressEvent::Log(log) => Some(text(&String::from_utf8_lossy(&log.msg))),
        ProgressEvent::Vertex(vertex) if vertex.cached => Some(text(" ---> Using cache\n")),
        _ => None,
    };
    events.into_iter().filter_map(line).collect()
}

fn last_lines(response: &BTreeMap<String, String>, pace: StepOrder, is_quiet: bool) -> Vec<Value> {
    let Some(id) = response.get("containerimage.digest") else { return Vec::new() };
    let mut lines = vec![json!({ "aux": { "ID": id } })];
    if pace == StepOrder::Concurrent {
        lines[0]["id"] = "moby.image.id".into();
    } else if !is_quiet {
        // docker-py finds the image ID by this message.
        lines.push(text(&format!("Successfully built {:.12}\n", id.trim_start_matches("sha256:"))));
        let names = response.get("image.name").into_iter().flat_map(|names| names.split(','));
        lines.extend(names.map(|name| {
            text(&format!("Successfully tagged {}\n", docker_api::object::familiar_name(name)))
        }));
    }
    lines.extend(is_quiet.then(|| text(&format!("{id}\n"))));
    lines
}

fn error_line(failure: buildkit::BuildError, pace: StepOrder) -> Value {
    let Some((command, code)) = failure.exit.filter(|_| pace == StepOrder::Sequential) else {
        return json!({ "errorDetail": { "message": failure.message }, "error": failure.message });
    };
    let message = format!("The command '{command}' returned a non-zero code: {code}");
    json!({ "errorDetail": { "code": code, "message": message }, "error": message })
}

fn text(text: &str) -> Value {
    json!({ "stream": text })
}

const RENAMED: [(&str, &str); 4] = [
    ("dockerfile", "filename"),
    ("networkmode", "force-network-mode"),
    ("shmsize", "shm-size"),
    ("cgroupparent", "cgroup-parent"),
];
const SAME: &str =
    "target platform memory memswap cpushares cpuperiod cpuquota cpusetcpus cpusetmems";
