//! The problems of autoscaled services.

use base::{Millis, Timestamp};
use types::Service;
use types::delivery::SCALE;

use crate::{Problem, ProblemKind, Subject};

/// A shorter peak is over before anyone could react.
const OVERLOAD_PATIENCE: Millis = Millis::from_secs(600);

pub(crate) fn overloaded(service: &Service, now: Timestamp) -> Option<Problem> {
    let since = service.delivery.scale?.overloaded_since?;
    let max = service.wanted_replicas().filter(|count| *count > 0)?;
    let name = &service.spec.name;
    (now.since(since) >= OVERLOAD_PATIENCE).then(|| {
        let limit = format!("its maximum of {max} replicas");
        Problem::new(
            ProblemKind::Overloaded,
            Subject { kind: "service", name: name.clone(), id: service.id.to_string() },
            format!("service {name} has been overloaded at {limit} since {since}"),
            format!("raise the maximum in {SCALE}, or see `shoal service stats {name}`"),
        )
    })
}

#[cfg(test)]
mod tests {
    use types::delivery::ScaleState;

    use super::*;

    #[test]
    fn overload_becomes_a_problem_after_ten_minutes() {
        let view = testkit::fixture("service web replicas=2").view;
        let mut service = Service::clone(view.service_by_name("web").unwrap());
        let overloaded_since = Some(Timestamp(1_000));
        service.delivery.scale = Some(ScaleState { overloaded_since, ..ScaleState::default() });

        assert!(overloaded(&service, Timestamp(600_999)).is_none());
        assert!(overloaded(&service, Timestamp(601_000)).is_some());
    }
}
