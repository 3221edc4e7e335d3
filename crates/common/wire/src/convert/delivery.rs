//! Conversions of a service's hold, its decisions and its autoscaling state.

use std::collections::{BTreeMap, BTreeSet};

use base::Timestamp;
use types::Fault;
use types::delivery::{
    Baseline, DeliveryState, Hold, HoldCause, HoldDecision, HoldPhase, HoldStep, RequestCounts,
    ScaleCause, ScaleState, StableVersion, TrafficComparison, Verdict, VersionOutcome,
};

use super::{all, id, optional_id, required, unknown};
use crate::store_v1::step_hold::Step;
use crate::{id_bytes, v1};

impl From<&DeliveryState> for v1::DeliveryState {
    fn from(state: &DeliveryState) -> Self {
        let versions = |outcome: VersionOutcome| {
            state.outcomes.iter().filter(move |(_, it)| **it == outcome).map(|(number, _)| *number)
        };
        let mut superseded = state.superseded_failures.clone();
        superseded.extend(versions(VersionOutcome::Superseded));

        Self {
            hold: state.hold.as_ref().map(Into::into),
            decisions: state.decisions.iter().map(Into::into).collect(),
            scale: state.scale.map(Into::into),
            baseline: state.baseline.as_ref().map(|it| v1::Baseline {
                version: it.version,
                revision: it.revision,
                was_listening: it.was_listening,
                idle_ports: super::task::ports_to_wire(&it.idle_ports),
            }),
            failed_versions: versions(VersionOutcome::Failed).collect(),
            superseded_versions: superseded.into_iter().collect(),
            versions_on_trial: versions(VersionOutcome::OnTrial).collect(),
            worked_versions: versions(VersionOutcome::Worked).collect(),
            good_revision: state.good_revision,
        }
    }
}

impl TryFrom<v1::DeliveryState> for DeliveryState {
    type Error = Fault;

    fn try_from(state: v1::DeliveryState) -> Result<Self, Fault> {
        let mut superseded_failures = BTreeSet::from_iter(state.failed_versions.iter().copied());
        superseded_failures.retain(|number| state.superseded_versions.contains(number));

        let mut outcomes = BTreeMap::new();
        for (versions, outcome) in [
            (state.versions_on_trial, VersionOutcome::OnTrial),
            (state.worked_versions, VersionOutcome::Worked),
            (state.superseded_versions, VersionOutcome::Superseded),
            (state.failed_versions, VersionOutcome::Failed),
        ] {
            outcomes.extend(versions.into_iter().map(|number| (number, outcome)));
        }

        Ok(Self {
            hold: state.hold.map(TryInto::try_into).transpose()?,
            decisions: all(state.decisions)?,
            scale: state.scale.map(Into::into),
            baseline: state.baseline.map(|it| Baseline {
                version: it.version,
                revision: it.revision,
                was_listening: it.was_listening,
                idle_ports: super::task::ports_from_wire(&it.idle_ports),
            }),
            outcomes,
            superseded_failures,
            good_revision: state.good_revision,
        })
    }
}

impl From<&Hold> for v1::UpdateHold {
    fn from(hold: &Hold) -> Self {
        Self {
            phase: hold.phase as i32,
            since: hold.since.0,
            index: hold.index,
            started: hold.started.0,
            first_revision: hold.first_revision,
            stable: hold.stable.clone().map(|StableVersion { version, revision, pinned }| {
                v1::StableVersion { version, revision, pinned }
            }),
            command: hold.command.map(|task| id_bytes(task.0)).unwrap_or_default(),
            prepared: hold.is_prepared,
        }
    }
}

impl TryFrom<v1::UpdateHold> for Hold {
    type Error = Fault;

    fn try_from(hold: v1::UpdateHold) -> Result<Self, Fault> {
        Ok(Self {
            phase: phase(hold.phase)?,
            since: Timestamp(hold.since),
            index: hold.index,
            started: Timestamp(hold.started),
            first_revision: hold.first_revision,
            stable: hold.stable.map(|v1::StableVersion { version, revision, pinned }| {
                StableVersion { version, revision, pinned }
            }),
            command: optional_id(&hold.command, "hold.command")?,
            is_prepared: hold.prepared,
        })
    }
}

fn phase(number: i32) -> Result<HoldPhase, Fault> {
    let found = HoldPhase::ALL.into_iter().find(|phase| *phase as i32 == number);
    found.ok_or_else(|| unknown("hold.phase", number))
}

impl From<&HoldDecision> for v1::HoldDecision {
    fn from(decision: &HoldDecision) -> Self {
        Self {
            version: decision.version,
            at: decision.at.0,
            phase: decision.phase as i32,
            verdict: Some((&decision.verdict).into()),
        }
    }
}

impl TryFrom<v1::HoldDecision> for HoldDecision {
    type Error = Fault;

    fn try_from(decision: v1::HoldDecision) -> Result<Self, Fault> {
        Ok(Self {
            version: decision.version,
            at: Timestamp(decision.at),
            phase: phase(decision.phase)?,
            verdict: required(decision.verdict, "decision.verdict")?.try_into()?,
        })
    }
}

impl From<&Verdict> for v1::HoldVerdict {
    fn from(verdict: &Verdict) -> Self {
        Self {
            cause: verdict.cause as u32,
            detail: verdict.detail.clone(),
            task: verdict.task.map(|task| id_bytes(task.0)).unwrap_or_default(),
            traffic: verdict.traffic.map(|traffic| v1::TrafficComparison {
                new_attempts: traffic.new.attempts,
                new_errors: traffic.new.errors,
                stable_attempts: traffic.stable.attempts,
                stable_errors: traffic.stable.errors,
            }),
        }
    }
}

impl TryFrom<v1::HoldVerdict> for Verdict {
    type Error = Fault;

    fn try_from(verdict: v1::HoldVerdict) -> Result<Self, Fault> {
        Ok(Self {
            cause: HoldCause::from_number(verdict.cause).unwrap_or_default(),
            detail: verdict.detail,
            task: optional_id(&verdict.task, "verdict.task")?,
            traffic: verdict.traffic.map(|it| TrafficComparison {
                new: RequestCounts { attempts: it.new_attempts, errors: it.new_errors },
                stable: RequestCounts { attempts: it.stable_attempts, errors: it.stable_errors },
            }),
        })
    }
}

impl From<&HoldStep> for Step {
    fn from(step: &HoldStep) -> Self {
        match step {
            HoldStep::Check => Self::Check(true),
            HoldStep::PinStable => Self::PinStable(true),
            HoldStep::RunCommand(task) => Self::RunCommand(id_bytes(task.0)),
            HoldStep::Advance => Self::Advance(true),
            HoldStep::Promote(verdict) => Self::Promote(verdict.into()),
            HoldStep::Fail(verdict) => Self::Fail(verdict.into()),
            HoldStep::Pause(verdict) => Self::Pause(verdict.into()),
        }
    }
}

impl TryFrom<Step> for HoldStep {
    type Error = Fault;

    fn try_from(step: Step) -> Result<Self, Fault> {
        Ok(match step {
            Step::Check(_) => Self::Check,
            Step::PinStable(_) => Self::PinStable,
            Step::RunCommand(task) => Self::RunCommand(id(&task, "step.run_command")?),
            Step::Advance(_) => Self::Advance,
            Step::Promote(verdict) => Self::Promote(verdict.try_into()?),
            Step::Fail(verdict) => Self::Fail(verdict.try_into()?),
            Step::Pause(verdict) => Self::Pause(verdict.try_into()?),
        })
    }
}

impl From<ScaleState> for v1::ScaleState {
    fn from(scale: ScaleState) -> Self {
        Self {
            replicas: scale.replicas,
            asleep: scale.is_asleep,
            cause: scale.cause as u32,
            since: scale.since.0,
            previous: scale.previous,
            load: scale.load,
            overloaded_since: scale.overloaded_since.map(|since| since.0),
        }
    }
}

impl From<v1::ScaleState> for ScaleState {
    fn from(scale: v1::ScaleState) -> Self {
        Self {
            replicas: scale.replicas,
            is_asleep: scale.asleep,
            cause: ScaleCause::from_number(scale.cause).unwrap_or_default(),
            since: Timestamp(scale.since),
            previous: scale.previous,
            load: scale.load,
            overloaded_since: scale.overloaded_since.map(Timestamp),
        }
    }
}
