//! Keeps this manager's audit trail written, bounded and in step with the other managers'.
//!
//! Each manager fetches what it lacks from every other one. That needs no leader and no quorum.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use audit::{AuditTrail, FileName, Listing};
use base::Millis;
use bytes::Bytes;
use docker_api::object::AuditResponse;
use docker_api::{ApiResult, Body, Query};
use futures::future::{BoxFuture, join_all};
use http::{Request, Response, StatusCode};
use state::StoredObject;
use tokio::sync::{Mutex, Notify, Semaphore, watch};
use tokio::time::{sleep, timeout};
use types::audit::{AuditClass, AuditFilter, AuditRecord, RETENTION_DEFAULT};
use types::{Caller, ErrorCode, Fault, Permission};

use super::ClusterApi;
use crate::leader::ForwardOutcome;

/// Only managers reach this path.
pub const MIRROR_PATH: &str = "/audit-files";

/// Many records share one write to the disk.
const FLUSH_PAUSE: Duration = Duration::from_millis(250);
const FLUSH_RETRY: Duration = Duration::from_secs(5);
const MIRROR_PERIOD: Duration = Duration::from_secs(60);
const MIRROR_PAUSE: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// A reader waits this long for the other managers.
const READER_PATIENCE: Duration = Duration::from_secs(3);
const DISK_TIMEOUT: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Neither a hung disk nor many readers may use up the threads for blocking calls.
const DISK_CALLS_MAX: usize = 8;

pub(super) struct Mirroring {
    is_due: Notify,
    /// This manager has a record that no other one derives from the log.
    has_news: AtomicBool,
    disk_calls: Arc<Semaphore>,
    /// One reader at a time scans the files.
    reader: Arc<Mutex<()>>,
    /// Why the last write has failed.
    failure: watch::Sender<Option<String>>,
}

impl Default for Mirroring {
    fn default() -> Self {
        let disk_calls = Arc::new(Semaphore::new(DISK_CALLS_MAX));
        Self {
            is_due: Notify::new(),
            has_news: false.into(),
            disk_calls,
            reader: Arc::default(),
            failure: watch::Sender::default(),
        }
    }
}

impl ClusterApi {
    /// Records something that only this manager has seen. It gets its ID and time here.
    pub fn record(&self, record: AuditRecord) {
        let id = self.new_id().to_string();
        self.audit.add(AuditRecord { id, time: self.now(), ..record }.bounded());
        self.mirroring.has_news.store(true, Ordering::Relaxed);
        self.mirroring.is_due.notify_one();
    }

    pub fn run_audit_trail(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let run = || async {
                tokio::join!(self.keep_writing(), self.keep_mirroring());
            };
            self.restarts("audit-trail", StoredObject::Cluster).run(run).await;
        })
    }

    pub async fn flush_audit_trail(&self) -> Result<(), Fault> {
        self.on_disk(AuditTrail::flush).await
    }

    /// Says why this manager can't write its trail, for as long as that lasts.
    #[must_use]
    pub fn audit_failure(&self) -> watch::Receiver<Option<String>> {
        self.mirroring.failure.subscribe()
    }

    async fn keep_writing(&self) {
        loop {
            self.audit.wait_for_records().await;
            while let Err(fault) = self.flush_audit_trail().await {
                tracing::warn!(%fault, "cannot write the audit trail");
                self.mirroring.failure.send_replace(Some(fault.message));
                sleep(FLUSH_RETRY).await;
            }
            self.mirroring.failure.send_if_modified(|failure| failure.take().is_some());

            if let count @ 1.. = self.audit.take_dropped() {
                self.record(AuditRecord {
                    class: AuditClass::Access,
                    action: "lose".to_owned(),
                    r#type: "audit".to_owned(),
                    detail: format!(
                        "{count} earlier records, which a manager couldn't write in time"
                    ),
                    ..AuditRecord::default()
                });
            }
            sleep(FLUSH_PAUSE).await;
        }
    }

    async fn keep_mirroring(&self) {
        loop {
            sleep(MIRROR_PAUSE).await;
            let now = self.now();
            let retention = self.audit_retention();
            // Before that, the retention may be the default instead of the cluster's.
            if self.is_caught_up()
                && let Err(fault) = self.on_disk(move |trail| trail.prune(now, retention)).await
            {
                tracing::warn!(%fault, "cannot prune the audit trail");
            }

            // A new manager may not know the others yet.
            let mut changes = self.watch();
            let is_new = self.snapshot().managers().next().is_none();
            for failure in self.mirror_all(Duration::MAX).await {
                tracing::debug!(failure, "cannot mirror the audit trail");
            }
            tokio::select! {
                biased;
                () = self.mirroring.is_due.notified() => {}
                () = changes.wait_for(|_| true), if is_new => {}
                () = sleep(MIRROR_PERIOD) => {}
            }
        }
    }

    fn audit_retention(&self) -> Millis {
        self.snapshot().cluster().map_or(RETENTION_DEFAULT, |it| it.spec.audit_retention())
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&AuditTrail) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Fault> {
        let trail = self.audit.clone();
        let call = async {
            let permit = Arc::clone(&self.mirroring.disk_calls).acquire_owned().await;
            let call = move || work(&trail).inspect(|_| drop(permit));
            tokio::task::spawn_blocking(call).await.map_err(io::Error::other)?
        };
        let late = |_| Err(io::ErrorKind::TimedOut.into());
        let result = timeout(DISK_TIMEOUT, call).await.unwrap_or_else(late);
        result.map_err(|error| failure(format!("cannot use the audit trail's files: {error}")))
    }

    /// Returns a sentence for each manager whose files couldn't all be fetched in that time.
    async fn mirror_all(&self, patience: Duration) -> Vec<String> {
        let view = self.snapshot();
        let others = view.managers().filter_map(|node| {
            let peer =
                node.manager.as_ref().filter(|it| it.raft_id != self.leader.own_raft_id())?;
            Some((node.hostname().to_owned(), peer.address.clone()))
        });
        let others = Vec::from_iter(others);
        drop(view);

        let has_news = self.mirroring.has_news.swap(false, Ordering::Relaxed);
        let mirror = |(name, address): (String, String)| async move {
            let late = |_| Err(failure("it is slow or unreachable".to_owned()));
            let mirrored = timeout(patience, self.mirror(&address, has_news)).await;
            let fault = mirrored.unwrap_or_else(late).err()?;
            Some(format!("records that only manager {name} has may be missing: {fault}"))
        };
        join_all(others.into_iter().map(mirror)).await.into_iter().flatten().collect()
    }

    async fn mirror(&self, address: &str, has_news: bool) -> Result<(), Fault> {
        let own = self.flushed_listing().await?;
        let query = format!("digest={}&news={has_news}", digest(&own));
        let Some(body) = self.ask_manager(address, &query).await? else { return Ok(()) };
        let theirs: Listing =
            serde_json::from_slice(&body).map_err(|it| failure(it.to_string()))?;

        // A file that would be pruned at once isn't fetched.
        let mut both = own.clone();
        for (name, length) in &theirs {
            both.entry(name.clone()).and_modify(|it| *it = *length.max(it)).or_insert(*length);
        }
        let kept = audit::kept_files(&both, self.now(), self.audit_retention());

        for (name, length) in theirs.into_iter().rev().filter(|(name, _)| kept.contains_key(name)) {
            let mut offset = own.get(&name).copied().unwrap_or_default();
            while offset < length {
                let query = format!("file={name}&offset={offset}");
                let part = self.ask_manager(address, &query).await?;
                let Some(part) = part.filter(|part| !part.is_empty()) else { break };
                let start = offset;
                offset += part.len() as u64;
                let name = name.clone();
                self.on_disk(move |trail| trail.mirror(&name, start, &part)).await?;
            }
        }
        Ok(())
    }

    /// A full disk must not hide the records that are already on it.
    async fn flushed_listing(&self) -> Result<Listing, Fault> {
        self.on_disk(|trail| trail.flush().or(Ok(())).and_then(|()| trail.list())).await
    }

    /// Returns `None` if the manager has nothing new.
    async fn ask_manager(&self, address: &str, query: &str) -> Result<Option<Bytes>, Fault> {
        let request = Request::get(format!("{MIRROR_PATH}?{query}")).body(Body::default());
        let request = request.map_err(|error| failure(error.to_string()))?;
        let exchange = async {
            let ForwardOutcome::Answered(response) = self.leader.forward(address, request).await
            else {
                return Err(failure("it is unreachable".to_owned()));
            };
            let (head, body) = response.into_parts();
            let body = docker_api::read_body_limited(body, RESPONSE_BYTES_MAX).await?;
            match head.status {
                StatusCode::OK => Ok(Some(body)),
                // Release 0.5 has no trail.
                StatusCode::NO_CONTENT | StatusCode::NOT_FOUND => Ok(None),
                status => Err(docker_api::parse_error_response(status, &body)),
            }
        };
        let late = |_| Err(failure("it isn't responding".to_owned()));
        timeout(REQUEST_TIMEOUT, exchange).await.unwrap_or_else(late)
    }

    /// Responds to another manager's request for the list of files, or for a part of one.
    pub async fn serve_audit_files(&self, query: &Query) -> ApiResult {
        if let Some(offset) = query.number("offset")? {
            let name = FileName::try_from(query.get("file").to_owned());
            let name = name.map_err(|problem| Fault::invalid("file", problem))?;
            let part = self.on_disk(move |trail| trail.read(&name, offset)).await?;
            return Ok(Response::new(docker_api::full(part)));
        }

        let own = self.flushed_listing().await?;
        if query.number("digest")? == Some(digest(&own)) {
            return Ok(docker_api::no_content());
        }
        if query.flag("news") {
            self.mirroring.is_due.notify_one();
        }
        Ok(docker_api::json(&own))
    }

    /// Returns the last `count` matches among the records of the stacks that the caller may deploy.
    pub async fn audit(
        &self,
        caller: Caller,
        mut filter: AuditFilter,
        count: usize,
    ) -> Result<AuditResponse, Fault> {
        let mut warnings = self.mirror_all(READER_PATIENCE).await;
        if let Err(fault) = self.flush_audit_trail().await {
            warnings.push(format!("this manager's latest records are missing: {fault}"));
        }

        filter.since = filter.since.max(self.now() - self.audit_retention());
        let times = filter.since..=filter.until;
        let is_wanted = move |record: &AuditRecord| {
            let stack = Some(record.stack.as_str()).filter(|stack| !stack.is_empty());
            filter.matches(record) && access::allows(&caller, Permission::Deploy, stack)
        };
        let turn = timeout(DISK_TIMEOUT, Arc::clone(&self.mirroring.reader).lock_owned()).await;
        let turn = turn.map_err(|_| failure("too many are reading the audit trail".to_owned()))?;
        let find = move |trail: &AuditTrail| trail.find(times, count, is_wanted);
        let found = self.on_disk(move |trail| find(trail).inspect(|_| drop(turn))).await?;

        warnings.extend(found.damaged.first().map(|name| {
            format!("{name} is damaged: delete it, and this manager fetches any other copy")
        }));
        Ok(AuditResponse { records: found.records, has_more: found.has_more, warnings })
    }
}

/// If releases hash differently, managers only exchange their lists more often.
fn digest(listing: &Listing) -> u64 {
    let mut hasher = DefaultHasher::new();
    listing.hash(&mut hasher);
    hasher.finish()
}

fn failure(message: String) -> Fault {
    Fault::new(ErrorCode::Internal, message)
}
