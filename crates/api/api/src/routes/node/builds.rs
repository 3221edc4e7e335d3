//! `/grpc`, `/session` and `/build/prune`: the BuildKit endpoints and the build cache.
//!
//! A hijacked connection requires the permission of the most privileged call that can be made on
//! it.

pub(crate) mod classic;
pub(crate) mod placement;

use std::sync::Arc;

use base::time::format_rfc3339_ns;
use builder::Builder;
use buildkit::proto::{PruneRequest, Timestamp, UsageRecord};
use buildkit::{BuildBackend, BuildError};
use docker_api::{ApiRequest, ApiResult, Transport};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{HeaderValue, header};
use serde_json::{Value, json};
use tracing::Instrument;
use types::{ErrorCode, Fault};

use crate::server::ApiServer;

/// The builder, and the server of its protocol.
pub(crate) struct Builds {
    builder: Arc<Builder>,
    protocol: buildkit::BuildkitServer,
}

impl Builds {
    pub(crate) fn new(builder: Builder) -> Self {
        let builder = Arc::new(builder);
        Self { protocol: buildkit::BuildkitServer::new(builder.clone()), builder }
    }

    pub(crate) async fn usage(&self) -> Result<Vec<UsageRecord>, Fault> {
        self.builder.usage(PruneRequest::default()).await.map_err(build_fault)
    }
}

pub(crate) async fn grpc(server: ApiServer, request: ApiRequest) -> ApiResult {
    let protocol = server.builds().protocol.clone();
    let placement = placement::for_request(server, &request);
    upgrade(request, |stream| protocol.serve(Box::new(stream), Some(placement)).boxed())
}

pub(crate) async fn session(server: ApiServer, request: ApiRequest) -> ApiResult {
    let protocol = server.builds().protocol.clone();
    let headers = request.headers().clone();
    upgrade(request, |stream| protocol.attach(headers, Box::new(stream)).boxed())
}

fn upgrade(
    mut request: ApiRequest,
    speak: impl FnOnce(Box<dyn Transport>) -> BoxFuture<'static, ()> + Send + 'static,
) -> ApiResult {
    let hijack = request
        .hijack()
        .ok_or_else(|| Fault::invalid("Upgrade", "the header is missing: set it to h2c"))?;
    let (mut response, taken) = hijack.accept("application/grpc");
    response.headers_mut().insert(header::UPGRADE, HeaderValue::from_static("h2c"));
    let spoken = async {
        if let Some(stream) = taken.await {
            speak(stream).await;
        }
    };
    tokio::spawn(spoken.in_current_span());
    Ok(response)
}

pub(crate) async fn prune(server: ApiServer, request: ApiRequest) -> ApiResult {
    let query = &request.query;
    let now = server.node().now();
    // `system prune` sends its label filters to every kind of object.
    let filters = query.filters(&[&FIELDS[..], &["until", "label", "label!"]].concat())?;
    let terms = |field: &&'static str| {
        let operator = if *field == "id" { "~=" } else { "==" };
        let field = *field;
        filters.values(field).iter().map(move |value| format!("{field}{operator}{value}"))
    };
    let bytes = |name| query.number::<i64>(name).map(Option::unwrap_or_default);
    let age_ms = docker_api::until_filter(&filters, now)?.map_or(0, |until| now.since(until).0);
    let choice = PruneRequest {
        filter: vec![Vec::from_iter(FIELDS.iter().flat_map(terms)).join(",")],
        all: query.flag("all"),
        keep_duration: (age_ms as i64).saturating_mul(1_000_000),
        reserved_space: bytes("reserved-space")?.max(bytes("keep-storage")?),
        max_used_space: bytes("max-used-space")?,
        min_free_space: bytes("min-free-space")?,
    };
    let removed = match filters.values("label") {
        [] => server.builds().protocol.prune(choice).await.map_err(build_fault)?,
        _ => Vec::new(),
    };
    let ids = Vec::from_iter(removed.iter().map(|record| record.id.clone()));
    let reclaimed: i64 =
        removed.iter().filter(|record| !record.shared).map(|record| record.size).sum();
    let report =
        json!({ "CachesDeleted": (!ids.is_empty()).then_some(&ids), "SpaceReclaimed": reclaimed });
    Ok(docker_api::pruned(&request, &ids, &report))
}

/// A record of the cache in `/system/df`.
pub(crate) fn cache_record(record: &UsageRecord) -> Value {
    let time = |at: Option<Timestamp>| at.map(|at| format_rfc3339_ns(at.ns()));
    json!({
        "ID": record.id, "Type": record.record_type, "Description": record.description,
        "InUse": record.in_use, "Shared": record.shared, "Size": record.size,
        "CreatedAt": time(record.created_at), "LastUsedAt": time(record.last_used_at),
        "UsageCount": record.usage_count,
    })
}

fn build_fault(failure: BuildError) -> Fault {
    Fault::new(ErrorCode::Invalid, failure.message)
}

const FIELDS: [&str; 6] = ["id", "type", "description", "inuse", "shared", "private"];
