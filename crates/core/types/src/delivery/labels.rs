//! Reads and validates the delivery labels of a service.
//!
//! Earlier releases stored these labels without reading them. A label that is invalid, or doesn't
//! suit its service, is therefore ignored in a stored spec and only rejected when it is submitted.

use base::Millis;

use super::values::parse_period;
use super::{BlueGreen, Canary, ScalePolicy, ScaleTarget, parse_command};
use crate::labels::{BLUE_GREEN, CANARY, PRE_DEPLOY, PRE_DEPLOY_TASK, SCALE, SLEEP_AFTER};
use crate::web::{HTTP, HTTP_PREVIEW, parse_host};
use crate::{Fault, NetworkId, ServiceMode, ServiceSpec, TaskSpec};

const FOLLOWED_VOLUME: &str = "cannot be used with a local named volume, which should have only \
                               one writer: remove the label, or set shoal.follow-volume=off";
const NEEDS_PROXY: &str = "requires the HTTP proxy: name the service's route in shoal.http";

impl TaskSpec {
    /// `true` if this is the template of a pre-deploy command, whose task isn't a replica.
    #[must_use]
    pub fn is_pre_deploy(&self) -> bool {
        self.container.labels.contains_key(PRE_DEPLOY_TASK)
    }
}

impl ServiceSpec {
    #[must_use]
    pub fn pre_deploy(&self) -> Option<Vec<String>> {
        self.read_pre_deploy(self.labels.get(PRE_DEPLOY)?).ok()
    }

    #[must_use]
    pub fn canary(&self) -> Option<Canary> {
        self.read_canary(self.labels.get(CANARY)?).ok()
    }

    #[must_use]
    pub fn blue_green(&self) -> Option<BlueGreen> {
        self.read_blue_green(self.labels.get(BLUE_GREEN)?).ok()
    }

    /// The host name that reaches only the new tasks.
    #[must_use]
    pub fn preview_host(&self) -> Option<String> {
        self.read_preview(self.labels.get(HTTP_PREVIEW)?).ok()
    }

    #[must_use]
    pub fn scale_policy(&self) -> Option<ScalePolicy> {
        self.read_scale(self.labels.get(SCALE)?).ok()
    }

    #[must_use]
    pub fn sleep_after(&self) -> Option<Millis> {
        self.read_sleep(self.labels.get(SLEEP_AFTER)?).ok()
    }

    /// The CPU that counts as 100%, in billionths of a core: the reservation, or else the limit.
    #[must_use]
    pub fn cpu_basis(&self) -> Option<u64> {
        let resources = &self.task.resources;
        [resources.reservations.cpu_nanos, resources.limits.cpu_nanos]
            .into_iter()
            .find(|nanos| *nanos > 0)
    }

    /// Validates the delivery labels of a submitted spec. A problem that the `stored` spec already
    /// has is accepted, so that such a service can still be scaled and updated.
    pub fn validate_delivery(&self, stored: Option<&Self>) -> Result<(), Fault> {
        let known = stored.map(|spec| spec.delivery_faults()).unwrap_or_default();
        let mut faults = self.delivery_faults().into_iter();
        faults.find(|fault| !known.contains(fault)).map_or(Ok(()), Err)
    }

    /// The problems of the delivery labels. In a stored spec, each means that a label is ignored.
    #[must_use]
    pub fn delivery_faults(&self) -> Vec<Fault> {
        let mut faults = self.secret_env_faults();
        if self.task.is_pre_deploy() {
            faults.push(Fault::invalid(PRE_DEPLOY_TASK, "is set by Shoal: remove the label"));
        }

        for (label, text) in &self.labels {
            let problem = match label.as_str() {
                PRE_DEPLOY => self.read_pre_deploy(text).err(),
                CANARY => self.read_canary(text).err(),
                BLUE_GREEN => self.read_blue_green(text).err(),
                HTTP_PREVIEW => self.read_preview(text).err(),
                SCALE => self.read_scale(text).and_then(|it| self.check_at(it.max)).err(),
                SLEEP_AFTER => self.read_sleep(text).err(),
                _ => continue,
            };
            faults.extend(problem.map(|message| Fault::invalid(label.as_str(), message)));
        }
        faults
    }

    fn read_pre_deploy(&self, text: &str) -> Result<Vec<String>, String> {
        reject_if(self.mode.is_job(), "cannot be used with a job: add it to the job's command")?;
        parse_command(text)
    }

    fn read_canary(&self, text: &str) -> Result<Canary, String> {
        let canary = Canary::parse(text)?;
        self.check_two_sets().map(|()| canary)
    }

    fn read_blue_green(&self, text: &str) -> Result<BlueGreen, String> {
        let blue_green = BlueGreen::parse(text)?;
        self.check_two_sets().map(|()| blue_green)
    }

    fn read_preview(&self, text: &str) -> Result<String, String> {
        let host = parse_host(text.trim())?;
        reject_if(host.starts_with('*'), "cannot be a wildcard: use a single name")?;
        reject_if(!self.labels.contains_key(HTTP), NEEDS_PROXY)?;
        reject_if(
            self.canary().is_none() && self.blue_green().is_none(),
            "has no new tasks to reach: add shoal.canary or shoal.blue-green",
        )?;
        Ok(host)
    }

    fn read_scale(&self, text: &str) -> Result<ScalePolicy, String> {
        let policy = ScalePolicy::parse(text)?;
        self.check_replicated()?;
        // The label overrides the spec's replica count, so that count must not matter here.
        reject_if(self.may_follow_volumes(), FOLLOWED_VOLUME)?;

        match policy.target {
            ScaleTarget::Cpu(_) => reject_if(
                self.cpu_basis().is_none(),
                "the percentage needs a CPU reservation or limit: set --reserve-cpu or --limit-cpu",
            )?,
            ScaleTarget::Requests(_) => reject_if(!self.labels.contains_key(HTTP), NEEDS_PROXY)?,
        }
        Ok(policy)
    }

    fn read_sleep(&self, text: &str) -> Result<Millis, String> {
        let period = parse_period(text.trim())?;
        self.check_replicated()?;
        reject_if(!self.labels.contains_key(HTTP), NEEDS_PROXY)?;
        reject_if(
            !self.ports().is_empty(),
            "only requests through the HTTP proxy wake a service: remove its published ports",
        )?;
        Ok(period)
    }

    fn check_at(&self, replicas: u64) -> Result<(), String> {
        let scaled = Self { mode: ServiceMode::Replicated(replicas), ..self.clone() };
        let result = scaled
            .validate(crate::limits::OLDEST_PEER_LEVEL)
            .and_then(|()| scaled.validate_volumes());
        result.map_err(|fault| format!("the service cannot run {replicas} replicas: {fault}"))
    }

    fn check_replicated(&self) -> Result<(), String> {
        reject_if(
            !matches!(self.mode, ServiceMode::Replicated(_)),
            "cannot be used with a global service or a job: use --mode replicated",
        )
    }

    /// Checks that old and new tasks can run side by side.
    fn check_two_sets(&self) -> Result<(), String> {
        self.check_replicated()?;
        reject_if(
            self.labels.contains_key(CANARY) && self.labels.contains_key(BLUE_GREEN),
            "shoal.canary and shoal.blue-green cannot be combined: remove one of them",
        )?;
        reject_if(
            self.host_ports().next().is_some()
                || self.networks().any(|(id, _)| id == NetworkId::HOST),
            "cannot be used with host ports or the host network: publish ports in ingress mode",
        )?;
        reject_if(
            self.task.networks.iter().any(|network| !network.addresses.is_empty()),
            "old and new tasks cannot share fixed addresses: use a fixed virtual IP instead",
        )?;
        reject_if(self.may_follow_volumes(), FOLLOWED_VOLUME)?;
        reject_if(
            self.task.container.has_csi_mounts(),
            "cannot be used with a cluster volume: remove the label, and use a rolling update",
        )?;
        reject_if(
            self.task.container.isolation_stop().is_some(),
            "runs two versions at once, which --isolation-stop forbids: remove one of them",
        )
    }
}

fn reject_if(is_wrong: bool, message: &str) -> Result<(), String> {
    if is_wrong { Err(message.to_owned()) } else { Ok(()) }
}
