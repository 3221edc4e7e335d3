//! Checks routes and the proxy's settings, and renews certificates on request.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Timestamp;
use state::{Change, EntryStamp, Snapshot};
use types::web::{CertificateSource, HTTP_CERT, TRAEFIK_LABELS, WebPreview, check_users, key_id};
use types::{
    ClusterSpec, ErrorCode, Fault, Record, RecordKind, SecretOrConfigId, ServiceId, ServiceSpec,
    WebCertificate, labels,
};

use super::ClusterRequest;

/// A certificate's record has a few kilobytes, so this many fit into one proposal.
pub(super) const RECORDS_PER_WRITE: usize = 32;

impl ClusterRequest {
    /// Checks a service's routes and followed tag, and returns the warnings about them.
    pub fn check_routes(
        &self,
        id: Option<ServiceId>,
        spec: &ServiceSpec,
    ) -> Result<Vec<String>, Fault> {
        self.check_routes_in(&self.view, id, spec)
    }

    pub(super) fn check_routes_in(
        &self,
        view: &Snapshot,
        id: Option<ServiceId>,
        spec: &ServiceSpec,
    ) -> Result<Vec<String>, Fault> {
        if spec.follow_tag_period()?.is_some() && ::web::follow_tag::followed_name(spec).is_none() {
            return Err(Fault::invalid(labels::FOLLOW_TAG, "the image has a digest, but no tag"));
        }
        let web = ::web::check_service(view, || self.api.web_plan(view), id, spec)?;
        let known = id.and_then(|id| view.service(id));
        // A certificate that has expired meanwhile must not prevent scaling or a new image.
        if known.is_some_and(|known| known.spec.labels == spec.labels) {
            return Ok(web.warnings);
        }
        for route in &web.routes {
            let CertificateSource::Secret(name) = &route.certificate else { continue };
            let Some(secret) = view.secret_for(spec, name) else { continue };
            let text = base::decode_text(&secret.spec.content.0).unwrap_or_default();
            pki::web::check(&text, &route.host, self.api.now())
                .map_err(|error| Fault::invalid(HTTP_CERT, format!("secret {name}: {error}")))?;
        }
        Ok(web.warnings)
    }

    /// Rejects a change to the `--traefik-file` config that would take a route down.
    pub(super) fn check_routes_of_traefik_file(
        &self,
        id: SecretOrConfigId,
        change: &Change,
    ) -> Result<(), Fault> {
        let config = self.view.data(id).filter(|it| it.kind == types::SecretOrConfigKind::Config);
        let name = config.map(|config| &config.spec.name);
        let Some(name) =
            name.filter(|it| self.view.web_settings().traefik_file.as_ref() == Some(it))
        else {
            return Ok(());
        };

        let mut after = self.view.clone();
        let stamp = EntryStamp { index: after.index() + 1, time: self.api.now().max(after.time()) };
        after.preview(stamp, &self.deploy, change).map_err(|rejection| rejection.to_fault())?;
        ::web::check_traefik_file_update(&self.view, &after).map_err(|reason| {
            let message = format!("config {name} is in use as --traefik-file: {reason}");
            Fault::new(ErrorCode::FailedPrecondition, message)
        })
    }

    /// Checks that every route that reads this secret still works with `content`.
    pub(super) fn check_route_secret(
        &self,
        id: SecretOrConfigId,
        content: &[u8],
    ) -> Result<(), Fault> {
        let Some(secret) = self.view.data(id).filter(|it| *it.spec.content.0 != *content) else {
            return Ok(());
        };
        let name = &secret.spec.name;
        if secret.kind == types::SecretOrConfigKind::Config
            && self.view.web_settings().traefik_file.as_ref() == Some(name)
        {
            return ::web::parse_traefik_file(content).map(drop).map_err(|reason| {
                let message = format!("config {name} is in use as --traefik-file: {reason}");
                Fault::new(ErrorCode::FailedPrecondition, message)
            });
        }

        if secret.kind == types::SecretOrConfigKind::Secret
            && self.view.web_settings().acme_eab.entries().any(|(_, it)| it == name)
        {
            ::web::AccountBinding::parse(content).map_err(|reason| {
                let message = format!("secret {name} is in use as --acme-eab: {reason}");
                Fault::new(ErrorCode::FailedPrecondition, message)
            })?;
        }

        let text = &base::decode_text(content).unwrap_or_default();
        let readers = match secret.kind {
            types::SecretOrConfigKind::Config => return Ok(()),
            _ => self.api.web_plan(&self.view).possible_readers(&self.view, name),
        };
        for spec in readers.iter().filter_map(|id| Some(&self.view.service(*id)?.spec)) {
            let is_this =
                |name: &str| self.view.secret_for(spec, name).is_some_and(|it| it.id == id);
            let routes = spec.web(self.view.label_dialect()).unwrap_or_default().routes;
            for route in routes.iter().filter(|route| route.secrets().any(is_this)) {
                let checked = match &route.certificate {
                    CertificateSource::Secret(name) if is_this(name) => {
                        let pair = pki::web::check(text, &route.host, self.api.now());
                        pair.map(drop).map_err(|error| error.to_string())
                    }
                    _ if route.client_ca.as_deref().is_some_and(is_this) => {
                        ::web::check_client_ca(text).map_err(|reason| format!("it {reason}"))
                    }
                    _ => check_users(text),
                };
                checked.map_err(|reason| {
                    let user = format!("{} of service {}", route.host, spec.name);
                    let message = format!("secret {name} is in use by {user}: {reason}");
                    Fault::new(ErrorCode::FailedPrecondition, message)
                })?;
            }
        }
        Ok(())
    }

    /// Reports what would be served with Traefik's labels on, and these cluster labels changed. An
    /// empty value removes its label.
    pub fn preview_web(&self, changes: BTreeMap<String, String>) -> Result<WebPreview, Fault> {
        let mut spec = super::cluster_record(&self.view)?.spec.clone();
        spec.labels.insert(TRAEFIK_LABELS.to_owned(), "on".to_owned());
        for (label, value) in changes {
            match value.is_empty() {
                true => spec.labels.remove(&label),
                false => spec.labels.insert(label, value),
            };
        }

        types::validate_cluster_spec(&spec)?;
        follow_settings(&self.view, &self.api.web_plan(&self.view), &spec)?;
        Ok(::web::preview(&self.view, &spec, self.api.now()))
    }

    /// Makes a new certificate for this name due now.
    pub async fn renew_certificate(&self, name: &str) -> Result<(), Fault> {
        let plan = self.api.web_plan(&self.view);
        let name = plan.certificate_name(name);
        let is_served = plan.certificates.contains_key(name);

        let _writing = self.api.lock_certificates().await;
        let mut record =
            self.api.snapshot().web_certificate(name).filter(|_| is_served).cloned().ok_or_else(
                || {
                    let fault =
                        Fault::new(ErrorCode::NotFound, format!("no certificate for {name}"));
                    fault.hint("run `shoal web ls` to see the names")
                },
            )?;
        self.check_not_rehearsal("certificate renewals")?;
        record.due = Timestamp::ZERO;
        self.write(vec![Change::SetRecord(Arc::new(Record::Certificate(record)))]).await.map(drop)
    }

    /// Makes a new certificate due for every name, and returns the IDs of their current keys.
    pub async fn rotate_web_keys(&self) -> Result<BTreeMap<String, String>, Fault> {
        self.check_not_rehearsal("certificate renewals")?;

        let _writing = self.api.lock_certificates().await;
        let view = self.api.snapshot();
        let plan = self.api.web_plan(&view);
        let change = |record: &WebCertificate| match plan.certificates.contains_key(&record.name) {
            true => {
                let record = WebCertificate { due: Timestamp::ZERO, ..record.clone() };
                Change::SetRecord(Arc::new(Record::Certificate(record)))
            }
            // Otherwise the old key would come back with its service.
            false => Change::RemoveRecord((RecordKind::Certificate, record.name.clone())),
        };

        let policy = plan.key_policy(&view);
        let (kept, replaced): (Vec<_>, Vec<_>) = view.web_certificates().partition(|record| {
            !plan.certificates.contains_key(&record.name) && policy.must_remember(record)
        });

        let changes: Vec<_> = replaced.into_iter().map(change).collect();
        for batch in changes.chunks(RECORDS_PER_WRITE) {
            self.write(batch.to_vec()).await?;
        }

        let mut old_keys = key_ids(&view, &plan);
        old_keys.retain(|name, _| kept.iter().all(|record| record.name != *name));
        Ok(old_keys)
    }

    /// The ID of each name's current key.
    #[must_use]
    pub fn web_key_ids(&self) -> BTreeMap<String, String> {
        key_ids(&self.view, &self.api.web_plan(&self.view))
    }
}

fn key_ids(view: &Snapshot, plan: &::web::WebPlan) -> BTreeMap<String, String> {
    let own = view.web_certificates().map(|it| (it.name.clone(), key_id(&it.current.key)));
    let mut ids: BTreeMap<_, _> = own.collect();
    for (host, wildcard) in &plan.covered {
        ids.extend(
            view.web_certificate(wildcard).map(|it| (host.clone(), key_id(&it.current.key))),
        );
    }
    ids
}

impl super::ClusterApi {
    /// Returns the routes and the wanted certificates in `view`.
    #[must_use]
    pub fn web_plan(&self, view: &Snapshot) -> ::web::WebPlan {
        self.dispatcher.web_plan.of(view)
    }

    /// Certificate records have no version, and only the leader writes them. Hold this lock from
    /// reading a record until its replacement is stored, but never while waiting for a CA.
    pub async fn lock_certificates(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.certificate_writes.lock().await
    }

    /// Returns the CA for private names, and creates it if this is its first use.
    pub async fn web_ca(&self) -> Result<types::WebCa, Fault> {
        let view = self.snapshot();
        if view.web_ca().is_none() {
            let cluster = super::cluster_record(&view)?.id.to_string();
            let (certificate, key) =
                pki::web::generate_ca(&cluster, self.now()).map_err(|error| {
                    Fault::new(ErrorCode::Internal, base::chain(&error).to_string())
                })?;
            let ca = Record::WebCa(types::WebCa { certificate, key: types::RedactedString(key) });
            let changes = vec![Change::SetRecord(Arc::new(ca))];
            self.store_changes(state::ChangeAuthor::Cluster, "", changes).await?;
        }
        // If another caller was first, its CA is the one that was kept.
        let stored = self.snapshot().web_ca().cloned();
        stored.ok_or_else(|| Fault::new(ErrorCode::Internal, "the CA was not stored"))
    }
}

/// Checks new settings. Returns the updates that give services with Traefik's labels an address in
/// the routing mesh, if the settings turn those labels on.
pub(super) fn follow_settings(
    view: &Snapshot,
    plan: &::web::WebPlan,
    spec: &ClusterSpec,
) -> Result<Vec<Change>, Fault> {
    if let Some(name) = spec.web_settings().api_name {
        ::web::check_api_name(view, plan, &name)?;
    }
    ::web::load_traefik_file(view, &spec.web_settings())
        .map_err(|reason| Fault::invalid("--traefik-file", reason))?;
    for (_, secret) in spec.web_settings().acme_eab.entries() {
        ::web::AccountBinding::load(view, secret)
            .map_err(|reason| Fault::invalid("--acme-eab", reason))?;
    }

    let dialect = spec.label_dialect(view.format_level());
    let is_in_mesh =
        |it: &types::Service| view.revision(it.id, it.revision).is_some_and(|it| it.mesh);
    let joining = view.services().filter(|service| {
        service.spec.uses_proxy(dialect) && !is_in_mesh(service) && !service.spec.mode.is_job()
    });
    let update = |service: &Arc<types::Service>| Change::UpdateService {
        id: service.id,
        expect: service.meta.spec_version,
        spec: Arc::clone(&service.spec),
    };
    Ok(joining.map(update).collect())
}
