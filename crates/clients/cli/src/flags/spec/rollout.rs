//! Applies the update and rollback options, and those that map to Shoal's labels. An empty value
//! unsets an option, and so does `off` for most of them.

use types::{Labels, ServiceSpec, UpdateConfig, delivery, labels};

use super::set;
use crate::args::service_options::Change;

pub(super) fn apply(spec: &mut ServiceSpec, change: &Change) {
    let update = Settings {
        parallelism: change.update_parallelism,
        delay: change.update_delay,
        monitor: change.update_monitor,
        action: change.update_failure_action,
        ratio: change.update_max_failure_ratio,
        order: change.update_order,
    };
    let rollback = Settings {
        parallelism: change.rollback_parallelism,
        delay: change.rollback_delay,
        monitor: change.rollback_monitor,
        action: change.rollback_failure_action,
        ratio: change.rollback_max_failure_ratio,
        order: change.rollback_order,
    };
    update.apply(&mut spec.update);
    rollback.apply(&mut spec.rollback);
    spec.rollback = spec.rollback.take().map(UpdateConfig::without_auto);
    for (label, value) in [
        (labels::UPDATE_DEADLINE, &change.update_deadline),
        (labels::DEPENDS_ON, &change.depends_on),
        (labels::SCHEDULE, &change.schedule),
        (labels::TIME_ZONE, &change.timezone),
        (labels::REBALANCE, &change.rebalance),
        (types::web::HTTP, &change.http),
        (labels::PORT_ALLOW, &change.port_allow),
        (labels::FOLLOW_TAG, &change.follow_tag),
        (delivery::PRE_DEPLOY, &change.pre_deploy),
        (delivery::CANARY, &change.canary),
        (delivery::BLUE_GREEN, &change.blue_green),
        (types::web::HTTP_PREVIEW, &change.http_preview),
        (delivery::SCALE, &change.scale),
        (delivery::SLEEP_AFTER, &change.sleep_after),
    ] {
        set_label(&mut spec.labels, label, value.as_ref());
    }
    let container = &mut spec.task.container.labels;
    set_label(container, labels::ISOLATION_STOP, change.isolation_stop.as_ref());
}

/// Sends the spelling that is stored, which daemons of every release understand.
pub(crate) fn set_label(labels: &mut Labels, label: &str, value: Option<&String>) {
    let Some(value) = value else { return };
    let stored = labels::find(label).map_or(Some(value.clone()), |it| it.stored_spelling(value));
    match stored.filter(|value| !value.is_empty()) {
        Some(value) => labels.insert(label.to_owned(), value),
        None => labels.remove(label),
    };
}

#[derive(PartialEq)]
struct Settings {
    parallelism: Option<u64>,
    delay: Option<base::Millis>,
    monitor: Option<base::Millis>,
    action: Option<types::FailureAction>,
    ratio: Option<f64>,
    order: Option<types::UpdateOrder>,
}

impl Settings {
    const NONE: Self = Self {
        parallelism: None,
        delay: None,
        monitor: None,
        action: None,
        ratio: None,
        order: None,
    };

    fn apply(self, config: &mut Option<UpdateConfig>) {
        if self == Self::NONE {
            return;
        }
        let config = config.get_or_insert_default();
        set(&mut config.parallelism, self.parallelism);
        set(&mut config.delay, self.delay.map(Into::into));
        set(&mut config.monitor, self.monitor.map(Into::into));
        set(&mut config.failure_action, self.action);
        set(&mut config.max_failure_ratio, self.ratio);
        set(&mut config.order, self.order);
    }
}
