//! Logs each write, and adds to the audit trail what no entry of the Raft log shows: refusals, and
//! requests that enter a container, read a stored value or change only this node.

use std::time::{Duration, Instant};

use base::Timestamp;
use docker_api::{ApiRequest, ApiResult, Body, ErrorOrigin, Query, error_response};
use http::{HeaderMap, Method, Response, StatusCode, Uri};
use manager::api::{containers, find};
use membership::MembershipStatus;
use parking_lot::Mutex;
use state::Snapshot;
use types::audit::{AuditClass, AuditFilter, AuditRecord};
use types::{Caller, CallerTransport, Fault, Permission};

use crate::caller::{caller_of, client_address};
use crate::router::{Route, RouteMatch, RouteScope};
use crate::routes::node_queries::ANSWER_BYTES_MAX;
use crate::server::{ApiServer, RequestSource};
use crate::token_rejections::LineBudget;

const TAIL_DEFAULT: usize = 1_000;
const TAIL_MAX: usize = 100_000;

/// The dashboard repeats its reads, so each is recorded once in this time.
const READ_WINDOW: Duration = Duration::from_secs(60);
const READS_REMEMBERED_MAX: usize = 1_000;
/// The CLI tries these during a deploy or a removal, and does without them if it is refused.
const PROBES: [&str; 3] = ["/images/{}/json", "/shoal/images/{}/json", "/shoal/overview/volumes"];

/// Strangers can't use up the share of refusals that callers with a token have.
#[derive(Default)]
pub(crate) struct AuditBudgets {
    recent_reads: Mutex<Vec<(Instant, AuditRecord)>>,
    pub(crate) anonymous: Mutex<LineBudget>,
    known: Mutex<LineBudget>,
}

impl AuditBudgets {
    fn is_repeated(&self, read: &AuditRecord) -> bool {
        let mut recent = self.recent_reads.lock();
        recent.retain(|(at, _)| at.elapsed() < READ_WINDOW);
        let is_repeated = recent.iter().any(|(_, other)| other == read);
        if !is_repeated && recent.len() < READS_REMEMBERED_MAX {
            recent.push((Instant::now(), read.clone()));
        }
        is_repeated
    }
}

/// A request that has matched a route.
pub(crate) struct Call<'a> {
    server: &'a ApiServer,
    caller: &'a Caller,
    from: RequestSource,
    route: &'a Route,
    parameter: String,
    /// The address from which a token was used.
    client: Option<String>,
    /// What the trail calls the request, until it has been recorded.
    action: Option<&'static str>,
}

/// A request may have had an effect before its client disconnected.
impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.record_action(&self.parameter.clone(), "(interrupted)");
    }
}

impl<'a> Call<'a> {
    pub(crate) fn new(
        server: &'a ApiServer,
        caller: &'a Caller,
        from: RequestSource,
        RouteMatch { route, parameter }: &RouteMatch<'a>,
        headers: &HeaderMap,
    ) -> Self {
        let client = (caller.via == CallerTransport::Token).then(|| client_address(headers));
        // Only the manager that the client has reached records its request.
        let action = recorded_action(route).filter(|_| from == RequestSource::Client);
        Self { server, caller, from, route, parameter: parameter.clone(), client, action }
    }

    /// `name` is what a handler has called the object.
    pub(crate) async fn conclude(
        mut self,
        name: Option<&String>,
        responded: ApiResult,
    ) -> ApiResult {
        let object = name.unwrap_or(&self.parameter).clone();
        if is_write(self.route) {
            self.log(&object, &responded);
        }

        let status = match &responded {
            Ok(response) => response.status(),
            Err(fault) => error_response(fault, ErrorOrigin::Node).status(),
        };
        let is_refused = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        if is_refused || status == StatusCode::NOT_FOUND {
            self.action = None;
        }
        self.record_action(&object, if status.as_u16() < 400 { "" } else { "(failed)" });

        match responded {
            Ok(response) if is_refused && self.from == RequestSource::Client => {
                let (head, body) = response.into_parts();
                let bytes = docker_api::read_body_limited(body, ANSWER_BYTES_MAX).await?;
                self.refused(&object, &docker_api::parse_error_response(status, &bytes));
                Ok(Response::from_parts(head, docker_api::full(bytes)))
            }
            Err(fault) if is_refused && self.from == RequestSource::Client => {
                self.refused(&object, &fault);
                Err(fault)
            }
            responded => responded,
        }
    }

    fn record_action(&mut self, object: &str, outcome: &str) {
        if let Some(action) = self.action.take() {
            let record = self.record(action.to_owned(), object);
            let detail = format!("{} {outcome}", record.detail).trim().to_owned();
            let record = AuditRecord { detail, ..record };
            if !action.starts_with("read") || !self.server.audit_budgets().is_repeated(&record) {
                record_access(self.server, record);
            }
        }
    }

    fn call(&self) -> String {
        format!("{} {}", self.route.method, self.route.pattern)
    }

    fn log(&self, object: &str, responded: &ApiResult) {
        let caller = &self.caller.name;
        let via = self.caller.via.name();
        let call = self.call();
        let client = self.client.as_deref();
        match responded {
            Ok(response) => {
                let result = response.status().as_u16();
                tracing::info!(caller, via, call, object, result, client, "write");
            }
            Err(fault) => {
                let result = fault.to_string();
                tracing::info!(caller, via, call, object, result, client, "write refused");
            }
        }
    }

    fn refused(&self, object: &str, fault: &Fault) {
        if PROBES.contains(&self.route.pattern) {
            return;
        }
        let server = self.server;
        let record = self.record(self.call(), object);
        let (budget, key) = match self.caller.token_name() {
            Some(_) => (&server.audit_budgets().known, &record.caller),
            None => (&server.audit_budgets().anonymous, &record.client),
        };
        if let Some(skipped) = budget.lock().admit(key, Instant::now()) {
            record_refusal(
                server,
                AuditRecord { detail: fault.message.clone(), ..record },
                skipped,
            );
        }
    }

    fn record(&self, action: String, object: &str) -> AuditRecord {
        let path = self.route.pattern.trim_start_matches("/shoal");
        let kind = path.split('/').nth(1).unwrap_or_default().trim_end_matches('s');
        // A container's name is followed by the program or the port.
        let parts = object.split_once(':').filter(|_| kind == "container");
        let (object, detail) = parts.unwrap_or((object, ""));
        AuditRecord {
            caller: self.caller.name.clone(),
            client: self.client.clone().unwrap_or_default(),
            action,
            r#type: kind.to_owned(),
            object: object.to_owned(),
            detail: detail.trim().to_owned(),
            ..AuditRecord::default()
        }
    }
}

fn is_write(route: &Route) -> bool {
    // A terminal is resized with every move of its window's edge.
    (route.method != Method::GET || route.pattern.ends_with("/attach/ws"))
        && route.permission > Permission::View
        && !route.pattern.ends_with("/resize")
        && !route.pattern.starts_with(docker_api::object::PREVIEW_ROOT)
}

/// Returns `None` for an ordinary read, and for a change that has its own entry in the log.
fn recorded_action(route: &Route) -> Option<&'static str> {
    let has_entry = matches!(route.scope, RouteScope::Write | RouteScope::Relay | RouteScope::Both);
    match (route.method.as_str(), route.pattern) {
        ("GET", "/containers/{}/archive") => Some("copy from"),
        ("PUT", "/containers/{}/archive") => Some("copy to"),
        ("GET", "/containers/{}/export") => Some("export"),
        ("GET", "/containers/{}/attach/ws") => Some("attach"),
        ("GET", "/shoal/stacks/{}/inputs") => Some("read values"),
        ("GET", "/shoal/stacks/{}/source") => Some("read files"),
        ("GET", "/swarm") => Some("read settings and join tokens"),
        ("GET", "/swarm/unlockkey") => Some("read unlock key"),
        ("GET", "/shoal/backup-key") => Some("read"),
        ("POST", "/shoal/swarm/backup") => Some("back up"),
        ("POST", "/shoal/replace-tasks") => Some("replace"),
        ("DELETE", "/shoal/volumes/{}" | "/shoal/swarm/unknown/{}") => Some("remove"),
        ("POST", "/exec/{}/start") => None,
        _ if has_entry || !is_write(route) => None,
        ("DELETE", _) => Some("remove"),
        (_, pattern) => pattern.rsplit('/').find(|segment| *segment != "{}"),
    }
}

pub(crate) fn record_access(server: &ApiServer, record: AuditRecord) {
    add(server, AuditRecord { class: AuditClass::Access, ..record });
}

/// `skipped` refusals have gone unrecorded since the last one.
pub(crate) fn record_refusal(server: &ApiServer, mut record: AuditRecord, skipped: u64) {
    if skipped > 0 {
        record.detail.insert_str(0, &format!("(after {skipped} unrecorded refusals) "));
    }
    add(server, AuditRecord { class: AuditClass::Refusal, ..record });
}

/// A worker has no trail.
fn add(server: &ApiServer, mut record: AuditRecord) {
    if let MembershipStatus::Manager(cluster) = server.node().status.get_now() {
        resolve_object(&cluster.snapshot(), &mut record);
        cluster.record(record);
    }
}

/// Replaces an ID with the object's name, and adds its stack.
fn resolve_object(view: &Snapshot, record: &mut AuditRecord) {
    let object = record.object.as_str();
    let (name, service) = match record.r#type.as_str() {
        "stack" => return record.stack.clone_from(&record.object),
        "container" | "task" => match containers::by_any_name(view, object) {
            Ok(task) => (Some(find::task_name(view, task)), view.service(task.service)),
            Err(_) => (None, view.service_by_name(object)),
        },
        "service" => (None, find::service(view, object).ok()),
        _ => return,
    };
    if let Some(service) = service {
        record.object = name.unwrap_or_else(|| service.spec.name.clone());
        record.stack = service.spec.stack().unwrap_or_default().to_owned();
    }
}

/// Any manager responds from its own files, even without a leader.
pub(crate) async fn list(server: ApiServer, request: ApiRequest) -> ApiResult {
    let cluster = server.cluster().await?;
    let query = &request.query;
    let time =
        |name: &str, default: u64| query.number(name).map(|it| Timestamp(it.unwrap_or(default)));
    let [caller, stack, object] = ["caller", "stack", "object"].map(|it| query.get(it).to_owned());
    let filter = AuditFilter {
        since: time("since", 0)?,
        until: time("until", u64::MAX)?,
        caller,
        stack,
        object,
    };

    let tail = query.number("tail")?.unwrap_or(TAIL_DEFAULT);
    if tail > TAIL_MAX {
        let problem = format!("use at most {TAIL_MAX}, and get earlier records with --until");
        return Err(Fault::invalid("tail", problem));
    }
    Ok(docker_api::json(&cluster.audit(caller_of(request.extensions()), filter, tail).await?))
}

/// Responds to another manager that mirrors this one's trail.
pub(crate) async fn serve_files(server: &ApiServer, uri: Uri) -> Response<Body> {
    let query = Query::parse(uri.query().unwrap_or_default());
    let served = async { server.cluster().await?.serve_audit_files(&query).await };
    served.await.unwrap_or_else(|fault| error_response(&fault, ErrorOrigin::Cluster))
}
