//! Decides which callers see the values in specs and events, and hides them from the others.

use std::borrow::Cow;

use docker_api::object::{Driver, Event, SecretOrConfigRequest};
use types::public_spec::{HIDDEN, is_shown, keys_only, shown_labels};
use types::{Caller, Labels, Permission};

/// The attributes of the events of containers and images, apart from their labels.
const SHOWN_ATTRIBUTES: &[&str] =
    &["execDuration", "execID", "exitCode", "image", "name", "oldName", "reclaimed", "signal"];

/// Returns `true` if the caller may see the whole spec of a service with these labels.
pub(crate) fn sees_values(caller: &Caller, labels: &Labels) -> bool {
    access::allows(caller, Permission::Deploy, crate::token_access::stack_of(labels))
}

/// The same for a network, secret or config, which a stack may use without owning it.
pub(crate) fn sees_resource(caller: &Caller, labels: &Labels) -> bool {
    sees_values(caller, labels) || access::is_shared_with_caller(caller, Permission::Deploy, labels)
}

/// Returns a service's labels. Filters must match these too, or they would confirm a guessed value.
pub(crate) fn labels_for<'a>(caller: &Caller, labels: &'a Labels) -> Cow<'a, Labels> {
    if sees_values(caller, labels) {
        Cow::Borrowed(labels)
    } else {
        Cow::Owned(shown_labels(labels))
    }
}

/// The same for a network, secret or config.
pub(crate) fn resource_labels_for<'a>(caller: &Caller, labels: &'a Labels) -> Cow<'a, Labels> {
    if sees_resource(caller, labels) {
        Cow::Borrowed(labels)
    } else {
        Cow::Owned(shown_labels(labels))
    }
}

pub(crate) fn secret_or_config(spec: SecretOrConfigRequest) -> SecretOrConfigRequest {
    let driver = |driver: Driver| Driver { options: keys_only(&driver.options), name: driver.name };
    SecretOrConfigRequest {
        name: spec.name,
        labels: shown_labels(&spec.labels),
        driver: spec.driver.map(driver),
        templating: spec.templating,
        ..SecretOrConfigRequest::default()
    }
}

/// The events of containers and images carry their labels, and those of an `exec` its command line.
pub(crate) fn event(mut event: Event) -> Event {
    if !matches!(event.kind.as_str(), "container" | "image") {
        return event;
    }

    if let Some((verb, _)) = event.action.split_once(':').filter(|it| it.0 != "health_status") {
        event.action = format!("{verb}: {HIDDEN}");
    }
    for (key, value) in &mut event.actor.attributes {
        if !SHOWN_ATTRIBUTES.contains(&key.as_str()) && !is_shown(key) {
            HIDDEN.clone_into(value);
        }
    }
    event
}
