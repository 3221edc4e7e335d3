//! Brings a plan up to date, by deriving only the routes that the changes can affect.
//!
//! The result always equals a plan that is derived from scratch. The changes are found by comparing
//! snapshots, so none can be missed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use state::{Definitions, Snapshot, StateEvent};
use types::web::{LabelDialect, WebSettings, WebSpec};
use types::{
    ClusterSpec, Record, SecretOrConfigKind, Service, ServiceId, ServiceSpec, WebCertificate,
};

use crate::WebPlan;
use crate::delegation::delegated_stacks;
use crate::delivery::Serving;
use crate::keys::{KeyPolicy, covers_api};
use crate::links::Link;
use crate::parts::manager_addresses;
use crate::plan::{Group, Owner, has_labels, invalid_labels};

/// The settings that affect every route.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rules {
    pub dialect: LabelDialect,
    pub settings: WebSettings,
    /// `None` in a plan that has never been derived.
    format_level: Option<u32>,
    is_rehearsal: bool,
}

/// What a plan was derived from.
#[derive(Clone, Debug, Default)]
pub(crate) struct Basis {
    pub rules: Arc<Rules>,
    /// The names of the certificates that are valid for the API's name.
    pub api_certificates: Arc<Vec<String>>,
    definitions: Definitions,
    delegated_stacks: Arc<BTreeSet<String>>,
    key_holders: KeyHolders,
}

/// The facts about nodes that decide where keys go, and when they are replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct KeyHolders {
    managers: Vec<IpAddr>,
    has_workers: bool,
}

/// What has to be derived again.
#[derive(Default)]
struct Outdated {
    services: BTreeSet<ServiceId>,
    /// The links that these services had before.
    former_links: BTreeSet<Link>,
    certificates: BTreeSet<String>,
    all_certificates: bool,
}

impl Rules {
    pub(crate) fn of(view: &Snapshot) -> Self {
        Self {
            dialect: view.label_dialect(),
            settings: view.web_settings(),
            format_level: Some(view.format_level()),
            is_rehearsal: view.is_rehearsal(),
        }
    }

    pub(crate) fn with_settings(view: &Snapshot, spec: &ClusterSpec) -> Self {
        let dialect = spec.label_dialect(view.format_level());
        Self { dialect, settings: spec.web_settings(), ..Self::of(view) }
    }

    pub(crate) fn api_name(&self) -> Option<&str> {
        self.settings.api_name.as_deref().filter(|_| self.dialect != LabelDialect::None)
    }

    pub(crate) fn read(&self, spec: &ServiceSpec) -> WebSpec {
        let web = spec.public_web(self.dialect, &self.settings);
        web.unwrap_or_else(|fault| invalid_labels(spec, &fault))
    }

    /// `true` if a change to this certificate can affect other hosts than its own.
    fn is_shared(&self, record: &WebCertificate) -> bool {
        let api_name = self.settings.api_name.as_deref();
        record.name.starts_with('*')
            || api_name.is_some_and(|name| covers_api(name, &record.name, &record.current))
    }
}

impl Basis {
    pub(crate) fn new(view: &Snapshot, rules: Rules) -> Self {
        Self {
            rules: Arc::new(rules),
            api_certificates: Arc::default(),
            definitions: view.definitions(),
            delegated_stacks: Arc::new(delegated_stacks(view)),
            key_holders: KeyHolders::of(view),
        }
    }

    fn changed_certificates<'a>(
        &'a self,
        other: &'a Definitions,
    ) -> impl Iterator<Item = &'a WebCertificate> {
        self.definitions.changed_records(other).filter_map(|record| match record {
            Record::Certificate(certificate) => Some(certificate),
            _ => None,
        })
    }

    /// `true` if a change can affect every route.
    fn is_obsolete(&self, view: &Snapshot, now: &Definitions) -> bool {
        let file = self.rules.settings.traefik_file.as_ref();
        let mut files = self.definitions.changed_files(now);
        let mut records = self.definitions.changed_records(now);
        *self.rules != Rules::of(view)
            || files.any(|it| it.kind == SecretOrConfigKind::Config && Some(&it.spec.name) == file)
            || records.any(|it| {
                matches!(it, Record::Token(_) | Record::SignInRule(_) | Record::GitFollow(_))
            }) && *self.delegated_stacks != delegated_stacks(view)
    }
}

impl KeyHolders {
    fn of(view: &Snapshot) -> Self {
        Self { managers: manager_addresses(view), has_workers: view.has_workers() }
    }
}

impl WebPlan {
    /// `false` if the event leaves the plan as it is. A task's event only changes the ports of an
    /// update that [`crate::uses_old_ports`] is about.
    #[must_use]
    pub fn may_change_with(event: &StateEvent) -> bool {
        use StateEvent::{Cluster, Node, Records, SecretOrConfig, Service};
        matches!(event, Cluster | Node(_) | Service(_) | SecretOrConfig(_) | Records)
    }

    /// Makes this the plan for `view`, which may be older or newer than the last one.
    pub fn refresh(&mut self, view: &Snapshot) {
        let now = view.definitions();
        if self.basis.is_obsolete(view, &now) {
            *self = Self::new(view);
            return;
        }

        let was_at_limit = self.links.may_exceed_limit(view);
        let before = std::mem::replace(&mut self.basis.definitions, now.clone());
        let mut outdated = self.relink_services(view, &before, &now);
        for secret in before.changed_files(&now).filter(|it| it.kind == SecretOrConfigKind::Secret)
        {
            outdated.services.extend(self.links.holders(&Link::Secret(secret.spec.name.clone())));
        }
        for record in self.basis.changed_certificates(&before) {
            outdated.all_certificates |= self.basis.rules.is_shared(record);
            outdated.certificates.insert(record.name.clone());
        }
        self.basis.key_holders = KeyHolders::of(view);

        // A service that is set aside can block any host, and its secrets are unknown.
        let was_incomplete = self.is_incomplete;
        let is_entangled = was_incomplete || was_at_limit || self.links.may_exceed_limit(view);
        let affects_all = is_entangled && !outdated.services.is_empty()
            || was_incomplete && before.changed_files(&now).next().is_some();
        if !affects_all {
            self.derive_again(view, outdated, None);
        }
        if affects_all || self.is_incomplete && !was_incomplete {
            *self = Self::new(view);
        }
    }

    /// Returns the services whose routes may read the secret with this name.
    #[must_use]
    pub fn possible_readers(&self, view: &Snapshot, secret: &str) -> Vec<ServiceId> {
        // The secrets of a service that is set aside are unknown.
        match self.is_incomplete {
            true => view.services().map(|service| service.id).collect(),
            false => self.links.holders(&Link::Secret(secret.to_owned())),
        }
    }

    /// Returns the plan after creating or updating a service, and the services that this can
    /// affect. `self` must be the plan for `view`.
    pub(crate) fn with_change(
        &self,
        view: &Snapshot,
        change: Owner<'_>,
    ) -> (Self, BTreeSet<ServiceId>) {
        let mut plan = self.clone();
        let spec = Arc::new(change.spec.clone());
        let web = self.basis.rules.read(&spec);
        let linked = self.links.describe(&spec, &web, Serving::Newest);
        let former_links = plan.links.set(change.id, Some(linked));

        let mut services = BTreeSet::from([change.id]);
        let old = view.service(change.id).map(|service| &service.spec);
        for name in old.into_iter().chain([&spec]).map(|spec| spec.name.to_lowercase()) {
            services.extend(self.links.holders(&Link::Login(name)));
        }

        let is_at_limit = self.links.may_exceed_limit(view) || plan.links.may_exceed_limit(view);
        if !is_at_limit && !self.is_incomplete {
            let outdated = Outdated { services, former_links, ..Outdated::default() };
            let affected = plan.derive_again(view, outdated, Some(change));
            if !plan.is_incomplete {
                return (plan, affected);
            }
        }
        let all = view.services().map(|service| service.id).chain([change.id]).collect();
        (Self::derive(view, Rules::of(view), Some(change)), all)
    }

    /// Returns the names whose routes, certificate or key may differ from those in `other`. That
    /// includes the names of stored certificates that no route uses.
    #[must_use]
    pub fn changed_hosts(&self, view: &Snapshot, other: &Self) -> BTreeSet<String> {
        let ours = &self.basis;
        let theirs = &other.basis;
        let records = || ours.changed_certificates(&theirs.definitions);
        let mut hosts = BTreeSet::from_iter(records().map(|record| record.name.clone()));
        hosts.extend(self.routes.diff(&other.routes).map(|it| key_of(&it).0.clone()));
        hosts.extend(self.certificates.diff(&other.certificates).map(|it| key_of(&it).clone()));
        hosts.extend(self.covered.diff(&other.covered).map(|it| key_of(&it).clone()));

        if ours.rules != theirs.rules
            || ours.key_holders != theirs.key_holders
            || self.is_incomplete != other.is_incomplete
            || records().any(|record| ours.rules.is_shared(record))
        {
            hosts.extend(self.certificates.keys().chain(self.covered.keys()).cloned());
            hosts.extend(view.web_certificates().map(|record| record.name.clone()));
        }
        hosts
    }

    /// Like [`KeyPolicy::new`], without reading every certificate.
    #[must_use]
    pub fn key_policy<'a>(&self, view: &'a Snapshot) -> KeyPolicy<'a> {
        let names = self.basis.api_certificates.iter();
        KeyPolicy::among(view, names.filter_map(|name| view.web_certificate(name)))
    }

    /// Records a stored service's links, and returns those that it had.
    pub(crate) fn link_service(&mut self, view: &Snapshot, id: ServiceId) -> BTreeSet<Link> {
        let Some(service) = view.service(id).filter(|it| has_labels(&it.spec)) else {
            return self.links.set(id, None);
        };
        let linked = view.isolate("routes", id, || {
            let web = self.basis.rules.read(&service.spec);
            self.links.describe(&service.spec, &web, Serving::of(view, id))
        });
        self.is_incomplete |= linked.is_none();
        self.links.set(id, linked)
    }

    fn relink_services(
        &mut self,
        view: &Snapshot,
        before: &Definitions,
        now: &Definitions,
    ) -> Outdated {
        let mut versions: BTreeMap<ServiceId, Vec<&Service>> = BTreeMap::new();
        for service in before.changed_services(now) {
            versions.entry(service.id).or_default().push(service);
        }
        self.links.changing_ports().for_each(|id| _ = versions.entry(id).or_default());

        let mut outdated = Outdated::default();
        for (id, versions) in versions {
            if !matches!(versions[..], [old, new] if old.spec == new.spec) {
                let names = versions.iter().map(|it| Link::Login(it.spec.name.to_lowercase()));
                outdated.services.extend(names.flat_map(|name| self.links.holders(&name)));
            }

            // A service that was set aside has no links, but may be blocking hosts.
            let is_unlinked =
                self.links.service(id).is_none() && versions.iter().any(|it| has_labels(&it.spec));
            if is_unlinked || !self.is_current(view, id) {
                outdated.former_links.extend(self.link_service(view, id));
                outdated.services.insert(id);
            }
        }
        outdated
    }

    /// Most changes to a service's record, such as its status, don't affect its routes.
    fn is_current(&self, view: &Snapshot, id: ServiceId) -> bool {
        let spec = view.service(id).map(|it| &it.spec).filter(|spec| has_labels(spec));
        match (self.links.service(id), spec) {
            (Some(known), Some(spec)) if known.spec == *spec => {
                view.isolate("routes", id, || Serving::of(view, id) == known.serving) == Some(true)
            }
            (None, None) => true,
            _ => false,
        }
    }

    /// Returns the services whose routes were derived.
    fn derive_again(
        &mut self,
        view: &Snapshot,
        outdated: Outdated,
        change: Option<Owner<'_>>,
    ) -> BTreeSet<ServiceId> {
        let Outdated { services, former_links, mut certificates, mut all_certificates } = outdated;
        let mut group = Group { members: services, change, ..Group::default() };
        let before = self.clone();
        for link in self.links.close_over(&mut group.members, former_links) {
            match link {
                Link::Host(host) => {
                    self.remove_host(&host);
                    certificates.insert(host);
                }
                Link::Login(name) => {
                    group.logins.extend(view.service_by_name(&name).map(|it| it.id))
                }
                Link::Traefik => group.has_traefik = true,
                Link::Secret(_) => {}
            }
        }
        if !group.members.is_empty() {
            group.members.iter().for_each(|id| _ = self.label_problems.remove(id));
            self.add_group(view, &group);
        }

        let is_new_wildcard = |name: &String| {
            name.starts_with('*') && self.requests.get(name) != before.requests.get(name)
        };
        all_certificates |= self.tls_domains != before.tls_domains;
        if all_certificates || certificates.iter().any(is_new_wildcard) {
            self.assign_all_certificates(view);
        } else {
            let policy = self.key_policy(view);
            certificates.iter().for_each(|host| self.assign_certificate(view, &policy, host));
        }
        group.members
    }
}

fn key_of<'a, K, V>(difference: &DiffItem<'a, 'a, K, V>) -> &'a K {
    match *difference {
        DiffItem::Add(key, _)
        | DiffItem::Remove(key, _)
        | DiffItem::Update { old: (key, _), .. } => key,
    }
}
