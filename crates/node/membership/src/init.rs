//! `swarm init`: generates a new cluster's CA, tokens and first node, and starts its manager.
//!
//! Everything that can be checked is checked before anything is written to disk.

use std::sync::Arc;

use anyhow::Context as _;
use anyhow::Result;
use base::{IdGenerator, Timestamp};
use futures::future::BoxFuture;
use interfaces::Clock as _;
use interfaces::store::Store as _;
use ipnet::Ipv6Net;
use pki::NodeTls;
use pki::files::StoredIdentity;
use pki::{CertificateSubject, JoinToken, NodeKey, RootCa};
use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use types::{Availability, Cluster, ClusterId, Fault, NetworkId, NodeId};
use types::{ManagerStatus, NetworkSpec, NodeRole, NodeSpec, NodeState, NodeStatus};
use wiring::RunningManager;

use crate::checks::check_not_member;
use crate::enter::{FormerTasks, add_how_to_cancel};
use crate::swarm_dir::MemberSettings;
use crate::{
    FirstManager, InitOptions, JOIN_TIMEOUT, Member, Membership, address, internal, udp_ports,
};

/// A new cluster, before anything is written to disk.
pub(super) struct InitPlan {
    root: RootCa,
    pub(super) node: NodeId,
    pub(super) raft_id: u64,
    pub(super) availability: Availability,
    pub(super) cluster: Cluster,
    /// The initial ingress network for the routing mesh.
    pub(super) ingress: NetworkId,
}

impl InitPlan {
    pub(super) fn new(
        request: &InitOptions,
        mut ids: IdGenerator,
        now: Timestamp,
    ) -> Result<Self, Fault> {
        let spec = request.spec.clone();
        types::validate_cluster_spec(&spec)?;
        types::validate_address_pools(&request.address_pools, request.address_pool_mask)?;
        let (data_path_port, encryption_ports) =
            types::validate_udp_ports(request.data_path_port, &request.encryption_ports)?;
        let broken = |error: anyhow::Error| internal(&error);
        let root = RootCa::generate(now).map_err(|error| broken(error.into()))?;
        let token = || -> Result<String, Fault> {
            let token = JoinToken::generate(root.digest()).map_err(|error| broken(error.into()))?;
            Ok(token.text().to_string())
        };
        let unlock_key = match spec.autolock {
            true => manager::new_unlock_key()?,
            false => String::new(),
        };
        let cluster = Cluster {
            id: ClusterId(ids.generate()),
            meta: types::ObjectMeta::default(),
            spec,
            ca_certificate: root.certificate_pem(),
            ca_key: root.key_pem().to_owned(),
            worker_token: token()?,
            manager_token: token()?,
            unlock_key,
            trust: String::new(),
            ca_rotation: None,
            restored: None,
            plugins: Vec::new(),
            floating_ips: Vec::new(),
            former_backup_keys: Vec::new(),
            backup_key_state: types::BackupKeyState::Unsaved,
            exported_trust: None,
            forced: None,
            removals: Default::default(),
            unknown_writers: Default::default(),
            backup_key: types::RedactedString(manager::new_unlock_key()?),
            backup: None,
            format_level: types::limits::FORMAT_LEVEL,
            epoch: 1,
            data_path_port: u32::from(data_path_port),
            encryption_ports,
            network_key_generation: 1,
            address_pools: match request.address_pools.is_empty() {
                true => vec![types::POOL_DEFAULT.into()],
                false => request.address_pools.clone(),
            },
            address_pool_mask: match request.address_pool_mask {
                0 => types::POOL_MASK,
                mask => mask,
            },
            next_node_number: 1,
            ula_prefix: Some(ula_prefix(ids.generate().as_u128())),
            next_vni: types::limits::VNI_MIN,
            next_ports: std::collections::BTreeMap::new(),
        };
        let ingress = NetworkId(ids.generate());
        let node = NodeId(ids.generate());
        let raft_id = store::new_raft_id(ids.generate().as_u128() as u64);
        Ok(Self { root, node, raft_id, availability: request.availability, cluster, ingress })
    }

    /// Checks that the UDP ports that every node needs are free on this host.
    pub(super) async fn check_ports(&self) -> Result<(), Fault> {
        let path = u16::try_from(self.cluster.data_path_port).unwrap_or_default();
        let ports = udp_ports::of_cluster(path, &self.cluster.encryption_ports);
        udp_ports::check_free(&ports, udp_ports::RELEASE_TIMEOUT).await
    }

    /// This node's key and certificate.
    pub(super) fn certificate(&self, now: Timestamp) -> Result<StoredIdentity> {
        let key = NodeKey::generate()?;
        let subject = CertificateSubject {
            node: self.node.0,
            role: pki::CertificateRole::Manager,
            cluster: self.cluster.id.0,
        };
        let expiry = self.cluster.spec.certificate_expiry;
        let issued = self.root.issue(&key.signing_request()?, &subject, expiry, now)?;
        Ok(StoredIdentity {
            key,
            chain_pem: issued.chain_pem,
            roots_pem: self.root.certificate_pem(),
        })
    }
}

impl Membership {
    /// Makes this node the first manager of a new cluster.
    pub fn init(
        self: &Arc<Self>,
        request: InitOptions,
    ) -> BoxFuture<'_, Result<FirstManager, Fault>> {
        Box::pin(async move {
            if request.accept_loss && !request.force_new_cluster {
                return Err(Fault::invalid("--accept-loss", "requires --force-new-cluster"));
            }

            // Outside a cluster there is no state to keep, so create a new cluster, as Docker does.
            let has_cluster = || self.dir.has_log() || !matches!(self.dir.load(), Ok(None));
            if request.force_new_cluster && has_cluster() {
                return self.force_new_cluster(&request).await;
            }
            let mut active = self.change().await;
            check_not_member(&active)?;
            let listen = &request.listen_addr;
            let advertise = &request.advertise_addr;
            let addresses = address::read(listen, advertise, &request.data_path_addr).await?;
            let advertise = addresses.advertise;
            let plan = InitPlan::new(&request, self.parts.ids.fork(), self.clock.now())?;
            let settings = MemberSettings::new(addresses, vec![advertise.to_string()]);
            plan.check_ports().await?;

            let start = |former| self.create_cluster(&plan, settings, former);
            self.enter_cluster(&mut active, start).await?;
            active.wait_until_ready().await.map_err(add_how_to_cancel)?;
            Ok(FirstManager {
                node: plan.node,
                worker_token: plan.cluster.worker_token.clone(),
                address: advertise.to_string(),
                warning: None,
            })
        })
    }

    async fn create_cluster(
        self: &Arc<Self>,
        plan: &InitPlan,
        settings: MemberSettings,
        former: FormerTasks,
    ) -> Result<Member> {
        let stored = plan.certificate(self.clock.now())?;
        self.dir.identity().save(&stored)?;
        let tls = NodeTls::new(&stored.key, &stored.chain_pem, &stored.roots_pem)?;
        // The first networks must not collide with this host's.
        self.start_data_path(&settings).await;
        let manager = self.open_manager(&settings, &tls, plan.raft_id).await?;
        let started = async {
            manager.store().raft().bootstrap().await.context("cannot initialize the Raft store")?;
            let mut leadership = manager.store().leadership();
            let leads = leadership.wait_for(|now| now.is_elected());
            tokio::time::timeout(JOIN_TIMEOUT, leads)
                .await
                .context("this manager did not become the leader")??;
            self.write_initial_state(&manager, plan, &settings, &tls).await?;
            self.dir.keys().lock_with(&plan.cluster.unlock_key)?;
            self.dir.save(&settings)
        };
        if let Err(error) = started.await {
            manager.stop().await;
            return Err(error);
        }
        if self.remove_former_tasks(former).await {
            self.start_data_path(&settings).await;
        }
        self.start_agent(settings, tls, Some(manager)).await
    }

    async fn write_initial_state(
        &self,
        manager: &RunningManager,
        plan: &InitPlan,
        settings: &MemberSettings,
        tls: &NodeTls,
    ) -> Result<()> {
        let status = NodeStatus {
            state: NodeState::Unknown,
            message: String::new(),
            address: settings.advertise.ip().to_string(),
            ..NodeStatus::default()
        };
        let node = types::Node {
            id: plan.node,
            meta: types::ObjectMeta::default(),
            spec: NodeSpec {
                role: NodeRole::Manager,
                availability: plan.availability,
                ..NodeSpec::default()
            },
            description: self.description.borrow().clone(),
            status,
            role: NodeRole::Manager,
            manager: Some(ManagerStatus {
                raft_id: plan.raft_id,
                address: settings.advertise.to_string(),
            }),
            number: 0,
            certificate_expires: tls.identity().not_after,
            available_since: base::Timestamp::ZERO,
        };
        let changes = vec![
            Change::CreateCluster(Box::new(plan.cluster.clone())),
            Change::CreateNode(Box::new(node)),
            Change::CreateNetwork { id: plan.ingress, spec: Arc::new(NetworkSpec::ingress()) },
        ];
        let atoms = vec![ChangeSet { author: ChangeAuthor::Api, changes }];
        let applied = manager.store().propose(Proposal::new(self.clock.now(), atoms)).await?;
        applied.results.into_iter().collect::<Result<Vec<()>, _>>()?;
        Ok(())
    }
}

/// Generates a unique local prefix: `fd` followed by 40 random bits (RFC 4193, section 3.2).
fn ula_prefix(random: u128) -> Ipv6Net {
    let bits = 0xfd << 120 | (random >> 88) << 80;
    Ipv6Net::new_assert(bits.into(), 48)
}
