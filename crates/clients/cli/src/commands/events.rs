//! `shoal events`, in Docker's line format.

use docker_api::object::Event;
use http::Method;

use super::service_logs::time_param;
use super::{list_filters, print_line};
use crate::client::{Daemon, JsonLines, request};
use crate::error::CliError;
use crate::output::Template;

#[derive(clap::Args, Debug)]
pub(crate) struct Events {
    #[command(flatten)]
    pub(crate) filters: super::Filters,
    /// Output format: `json` or a Go template
    #[arg(long, value_name = "TEMPLATE")]
    pub(crate) format: Option<String>,
    /// Include past events since a timestamp (2026-01-31T12:00:00) or a relative time (10m)
    #[arg(long, value_name = "TIME", default_value = "", hide_default_value = true)]
    pub(crate) since: String,
    /// Stop streaming at this time
    #[arg(long, value_name = "TIME", default_value = "", hide_default_value = true)]
    pub(crate) until: String,
}

pub(super) async fn run(daemon: &mut Daemon, args: &Events) -> Result<(), CliError> {
    let template = match args.format.as_deref() {
        None | Some("json") => None,
        Some(template) => Some(Template::parse(template)?),
    };
    let times = [time_param("since", &args.since)?, time_param("until", &args.until)?].concat();
    let path = list_filters(&args.filters)
        .append_to(&format!("/events?{}", times.trim_start_matches('&')));
    let response = daemon.send(request(Method::GET, &path, docker_api::Body::default())?).await?;
    let mut lines = JsonLines::new(response);
    while let Some(event) = lines.next::<Event>().await? {
        let object =
            || serde_json::to_value(&event).map_err(|error| CliError::invalid_response(&error));
        match &template {
            Some(template) => print_line(template.render(&object()?)?)?,
            None if args.format.is_some() => print_line(object()?)?,
            None => print_line(line(&event))?,
        }
    }
    Ok(())
}

/// `2026-11-22T18:59:59.000000000Z service create ID (name=web)`.
fn line(event: &Event) -> String {
    let time = base::time::format_rfc3339_ns(event.time_nano);
    let attributes = event.actor.attributes.iter().map(|(key, value)| format!("{key}={value}"));
    let attributes = attributes.collect::<Vec<_>>().join(", ");
    let text = format!("{time} {} {} {}", event.kind, event.action, event.actor.id);
    if attributes.is_empty() { text } else { format!("{text} ({attributes})") }
}

#[cfg(test)]
mod tests {
    use docker_api::object::Actor;

    use super::*;

    #[test]
    fn a_line_is_dockers() {
        let attributes = [("name".to_owned(), "web".to_owned()), ("a".into(), "b".into())].into();
        let event = Event {
            kind: "service".into(),
            action: "create".into(),
            actor: Actor { id: "x".into(), attributes },
            time_nano: 1,
            ..Event::default()
        };
        let expected = "1970-01-01T00:00:00.000000001Z service create x (a=b, name=web)";
        assert_eq!(line(&event), expected);
    }
}
