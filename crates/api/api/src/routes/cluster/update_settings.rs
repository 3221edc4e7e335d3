//! Translates the update order `auto` for clients that lack it, and warns about settings that
//! defeat a rollback.
//!
//! Such a client reads `stop-first`, as it would from Docker. If it sends the spec back, as `docker
//! service update` does, the order stays `auto`.

use std::sync::Arc;

use base::Millis;
use serde_json::Value;
use types::{FailureAction, Fault, Healthcheck, ServiceSpec, UpdateConfig, UpdateOrder, limits};

pub(super) fn hide_auto_order(spec: &mut Arc<ServiceSpec>) {
    if spec.update.as_ref().is_some_and(|config| config.order == UpdateOrder::Auto) {
        let spec = Arc::make_mut(spec);
        spec.update = spec.update.take().map(UpdateConfig::without_auto);
    }
}

/// `true` if the `stop-first` of a client that lacks `auto` stands for `auto`. `known` is the spec
/// that the request replaces. The previous release's command line says so in `stated`.
pub(super) fn means_auto(
    document: &Value,
    stated: &str,
    known: Option<&ServiceSpec>,
) -> Result<bool, Fault> {
    // The daemon fills in the runtime, and `docker stack deploy` sends none.
    let runtime = field(document, "TaskTemplate").and_then(|it| field(it, "Runtime"));
    let is_read_back = runtime.and_then(Value::as_str).is_some_and(|text| !text.is_empty());
    let order = known.and_then(|spec| spec.update.as_ref()).map(|config| config.order);
    match stated {
        "" => Ok(is_read_back && order == Some(UpdateOrder::Auto)),
        "given" => Ok(false),
        "default" => Ok(true),
        _ => Err(Fault::invalid("updateOrder", "leave it out, and set UpdateConfig.Order")),
    }
}

/// Warns if an update would be over before the health check could make it roll back. The managers
/// don't know the image's own check.
pub(super) fn monitor_warning(spec: &ServiceSpec, known: Option<&ServiceSpec>) -> Option<String> {
    let config = spec.update.as_ref().filter(|it| it.failure_action == FailureAction::Rollback)?;
    let check = spec.task.container.healthcheck.as_ref();
    let check = check.filter(|it| **it != Healthcheck::default())?;
    let is_disabled = check.test.first().is_some_and(|it| it == "NONE");
    // Scaling, for example, is no occasion to repeat the warning.
    let is_unchanged = known.is_some_and(|known| {
        let container = &known.task.container;
        known.update == spec.update
            && container.healthcheck == spec.task.container.healthcheck
            && container.image == spec.task.container.image
    });

    let interval = Some(check.interval.as_millis()).filter(|it| *it > Millis::ZERO);
    let interval = interval.unwrap_or(limits::HEALTH_INTERVAL_DEFAULT);
    let retries = if check.retries == 0 { limits::HEALTH_RETRIES_DEFAULT } else { check.retries };
    let needed = interval.0.saturating_mul(retries);
    let monitor = config.monitor.as_millis();
    if is_disabled || is_unchanged || monitor.0 >= needed {
        return None;
    }

    // The further interval covers the checks' own time.
    let enough = needed.saturating_add(interval.0).div_ceil(1_000);
    let seconds = |millis: u64| millis as f64 / 1_000.;
    Some(format!(
        "a task that turns unhealthy won't roll the update back, because its health check takes \
         {}s to fail and the update is monitored for {}s: use `--update-monitor {enough}s`, or \
         `monitor: {enough}s` under `update_config`",
        seconds(needed),
        seconds(monitor.0),
    ))
}

fn field<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
    let mut fields = value.as_object()?.iter();
    fields.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(document: &Value) -> ServiceSpec {
        docker_api::decode_value(document.clone()).unwrap()
    }

    #[test]
    fn a_client_without_auto_reads_stop_first_and_changes_nothing_by_sending_it_back() {
        let with_order = |order: &str| json!({ "UpdateConfig": { "Order": order } });
        let auto = read(&with_order(""));
        assert_eq!(auto, read(&with_order("auto")));

        let mut shown = Arc::new(auto.clone());
        hide_auto_order(&mut shown);
        let shown = json!(shown);
        assert_eq!(shown["UpdateConfig"]["Order"], "stop-first");
        assert_eq!(means_auto(&shown, "", Some(&auto)), Ok(true));

        for order in ["stop-first", "start-first"] {
            assert_eq!(means_auto(&shown, "", Some(&read(&with_order(order)))), Ok(false));
        }
        assert_eq!(means_auto(&with_order("stop-first"), "", Some(&auto)), Ok(false));
        assert_eq!(means_auto(&shown, "given", Some(&auto)), Ok(false));
        assert_eq!(means_auto(&shown, "default", None), Ok(true));
        assert!(means_auto(&shown, "first", None).is_err());
    }

    #[test]
    fn a_rollback_that_the_health_check_cannot_trigger_gets_a_warning() {
        const SECOND: u64 = 1_000_000_000;
        let spec = |action: &str, monitor: u64, check: &Value| {
            let update = json!({ "FailureAction": action, "Monitor": monitor * SECOND });
            let task = json!({ "ContainerSpec": { "Healthcheck": check } });
            read(&json!({ "UpdateConfig": update, "TaskTemplate": task }))
        };
        let warning = |spec: ServiceSpec| monitor_warning(&spec, None);

        let quick = json!({ "Test": ["CMD", "true"], "Interval": 5 * SECOND });
        let short = spec("rollback", 5, &quick);
        assert_eq!(monitor_warning(&short, Some(&short)), None);
        assert!(warning(short).unwrap().contains("--update-monitor 20s"));
        let usual = json!({ "Test": ["CMD", "true"] });
        assert!(warning(spec("rollback", 5, &usual)).unwrap().contains("monitor: 120s"));

        assert_eq!(warning(spec("rollback", 20, &quick)), None);
        assert_eq!(warning(spec("pause", 5, &quick)), None);
        for check in [Value::Null, json!({}), json!({ "Test": ["NONE"] })] {
            assert_eq!(warning(spec("rollback", 5, &check)), None, "{check}");
        }
    }
}
