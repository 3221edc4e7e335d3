//! The lines of `shoal explain` about held updates, autoscaling and sleep.

use state::Snapshot;
use types::Service;
use types::delivery::{HoldDecision, HoldPhase, ScaleCause, ScaleTarget, TrafficComparison};

use super::LiveLoad;

pub(super) fn last_decision(service: &Service) -> Option<String> {
    let HoldDecision { version, at, phase, verdict } = service.delivery.decisions.last()?;
    Some(format!("version {version}, phase {}, at {at}: {verdict}", phase.name()))
}

pub(super) fn hold_lines(view: &Snapshot, service: &Service, live: &LiveLoad) -> Vec<String> {
    let mut lines = Vec::new();
    let Some(hold) = service.hold() else { return lines };
    lines.push(format!("the update is in phase {} since {}", hold.phase.name(), hold.since));
    if hold.phase.has_new_tasks() {
        let running = view.ready_new_slots(service).len();
        lines.push(format!("{running} of {} new tasks running", service.wanted_new_tasks()));
    }
    lines.extend(trial_lines(live));
    if let Some(volume) = view.dropped_volume(service) {
        lines.push(format!(
            "the old tasks are not restarted or moved while the update is held, because the new \
             version no longer follows volume {volume}"
        ));
    }

    let name = &service.spec.name;
    let promote = format!("`shoal service promote {name}`");
    let rollback = format!("`shoal service rollback {name}`");
    match hold.phase {
        HoldPhase::Switched => {
            lines
                .push(format!("run {rollback} to switch back, or {promote} to stop the old tasks"));
        }
        _ if service.awaits_promotion() => {
            lines.push(format!("run {promote} to continue, or {rollback} to cancel"));
        }
        _ => {}
    }
    lines
}

/// Describes the requests that a held update is being judged by, and the time that is left.
#[must_use]
pub fn trial_lines(live: &LiveLoad) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(TrafficComparison { new, stable }) = live.traffic {
        lines.push(format!(
            "so far, {} of {} requests failed, against {} of {} on the old tasks",
            new.errors, new.attempts, stable.errors, stable.attempts
        ));
    }
    lines.extend(live.remaining.map(|left| format!("this phase ends in {} s", left.0 / 1_000)));
    lines
}

pub(super) fn scale_lines(service: &Service, live: &LiveLoad) -> Vec<String> {
    let mut lines = Vec::new();
    let scale = service.delivery.scale.filter(|_| !service.spec.is_stopped());
    let Some(scale) = scale else { return lines };
    if scale.is_asleep {
        lines.push("it is asleep: the next request through the HTTP proxy wakes it".to_owned());
    }
    if let Some(left) = live.sleeps_in {
        lines.push(format!("it will sleep in {} s unless a request arrives", left.0 / 1_000));
    }

    let policy = service.spec.scale_policy();
    let load = |value: u64| describe_load(service, value);
    if let Some(policy) = policy {
        let (ScaleTarget::Cpu(target) | ScaleTarget::Requests(target)) = policy.target;
        let range = format!("between {} and {} replicas", policy.min, policy.max);
        lines.push(format!("it scales {range}, aiming for {}", load(target)));
        let current = live.load.map(|value| value.round() as u64);
        lines.extend(current.map(|value| format!("the load is {}", load(value))));
    }

    lines.extend(last_scaling(service));
    if let Some(since) = scale.overloaded_since {
        lines.push(format!("it has been overloaded at its maximum since {since}"));
    }
    lines
}

/// Describes the latest decision to scale, sleep or wake.
#[must_use]
pub fn last_scaling(service: &Service) -> Option<String> {
    let scale = service.delivery.scale.filter(|_| !service.spec.is_stopped())?;
    let count = service.wanted_replicas().filter(|count| *count != scale.previous)?;

    let reason = match scale.cause {
        ScaleCause::HighLoad | ScaleCause::LowLoad => {
            format!("the load was {}", describe_load(service, scale.load))
        }
        ScaleCause::Idle => "it had no requests".to_owned(),
        ScaleCause::Request => "a request arrived".to_owned(),
        ScaleCause::Backup => "a backup needed a task".to_owned(),
        ScaleCause::Deploy => "it was deployed".to_owned(),
        ScaleCause::Other => "the reason is unknown".to_owned(),
    };
    let change = format!("from {} to {count} replicas", scale.previous);
    Some(format!("it went {change} at {}: {reason}", scale.since))
}

fn describe_load(service: &Service, value: u64) -> String {
    match service.spec.scale_policy().map(|policy| policy.target) {
        Some(ScaleTarget::Cpu(_)) => format!("{value}% CPU per task"),
        _ => format!("{value} requests in progress per task"),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use types::delivery::{SCALE, ScaleState};

    use super::*;

    #[test]
    fn a_scaling_decision_names_its_counts_and_load() {
        let view = testkit::fixture("service web label.shoal.http=a.example.com").view;
        let mut service = Service::clone(view.service_by_name("web").unwrap());
        let live = LiveLoad::default();
        assert!(scale_lines(&service, &live).is_empty());
        assert!(hold_lines(&view, &service, &live).is_empty());

        Arc::make_mut(&mut service.spec).labels.insert(SCALE.into(), "2-9 requests=20".into());
        service.delivery.scale = Some(ScaleState {
            replicas: Some(4),
            cause: ScaleCause::HighLoad,
            previous: 2,
            load: 35,
            ..ScaleState::default()
        });
        let text = scale_lines(&service, &live).join("\n");
        for part in ["between 2 and 9", "from 2 to 4 replicas", "the load was 35 requests"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
