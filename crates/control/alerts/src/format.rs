//! Builds the request for each kind of webhook.
//!
//! Messages quote task errors and host names, so each format escapes them: they can't mention
//! anybody, hide a link or add a header.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use types::{AlertFormat, AlertMessage};

/// Discord rejects longer content.
const DISCORD_CHARS_MAX: usize = 2_000;
/// ntfy turns a body of 4,096 bytes or more into an attachment.
const NTFY_BYTES_MAX: usize = 4_000;

/// The parts of a `POST` request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Payload {
    pub headers: Vec<(&'static str, String)>,
    /// A parameter to add to the URL.
    pub query: Option<(&'static str, &'static str)>,
    pub body: String,
}

/// Tells the receiver which cluster a message is from.
#[derive(Clone, Debug, Default)]
pub struct ClusterIdentity {
    id: String,
    name: Option<String>,
}

impl From<&types::Cluster> for ClusterIdentity {
    fn from(cluster: &types::Cluster) -> Self {
        let name = cluster.spec.labels.get(types::labels::CLUSTER_NAME).filter(|it| !it.is_empty());
        let name = name.map(|name| name.chars().take(types::limits::NAME_CHARS_MAX).collect());
        Self { id: cluster.id.to_string(), name }
    }
}

/// Returns `None` for a heartbeat, which has no content.
pub(crate) fn payload(
    format: AlertFormat,
    cluster: &ClusterIdentity,
    message: &AlertMessage,
) -> Option<Payload> {
    let as_json = |value: serde_json::Value, query| Payload {
        headers: vec![("content-type", "application/json".to_owned())],
        query,
        body: value.to_string(),
    };
    let text = || format!("{}\n{}", title(cluster, message), details(message));
    Some(match format {
        AlertFormat::Heartbeat => return None,
        AlertFormat::Json => as_json(document(cluster, message), None),
        AlertFormat::Slack => {
            let text = text().replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
            as_json(json!({ "text": text, "mrkdwn": false }), None)
        }
        AlertFormat::Discord => {
            let content: String =
                escape_markdown(&text()).chars().take(DISCORD_CHARS_MAX).collect();
            let body = json!({ "content": content, "allowed_mentions": { "parse": [] } });
            // Without this, Discord reports success before it has stored the message.
            as_json(body, Some(("wait", "true")))
        }
        AlertFormat::Ntfy => ntfy(cluster, message),
    })
}

fn title(cluster: &ClusterIdentity, message: &AlertMessage) -> String {
    let summary = message.problems.first().map_or("", |problem| &problem.message);
    let place = cluster.name.as_ref().map(|name| format!(" in {name}")).unwrap_or_default();
    format!("{}{place}: {summary}", if message.is_resolved { "Resolved" } else { "Problem" })
}

/// The lines below the title.
fn details(message: &AlertMessage) -> String {
    if message.is_resolved {
        let lasted = message.created.since(message.since).0 / 1_000;
        return match lasted {
            ..120 => format!("It lasted {lasted} seconds."),
            120..7_200 => format!("It lasted {} minutes.", lasted / 60),
            _ => format!("It lasted {} hours.", lasted / 3_600),
        };
    }
    let others = message.problems.iter().skip(1);
    let mut lines: Vec<String> =
        others.map(|problem| format!("Also: {}", problem.message)).collect();
    lines.extend((message.omitted > 0).then(|| format!("And {} more.", message.omitted)));
    lines.extend(message.problems.first().map(|problem| format!("Next step: {}", problem.hint)));
    lines.join("\n")
}

fn document(cluster: &ClusterIdentity, message: &AlertMessage) -> serde_json::Value {
    let problems = message.problems.iter().map(|problem| {
        json!({
            "kind": problem.kind,
            "object": problem.object,
            "message": problem.message,
            "hint": problem.hint,
        })
    });
    json!({
        "id": message.id.to_string(),
        "status": if message.is_resolved { "resolved" } else { "firing" },
        "cluster": cluster.id,
        "cause": message.cause,
        "title": title(cluster, message),
        "since": message.since.to_string(),
        "time": message.created.to_string(),
        "problems": problems.collect::<Vec<_>>(),
        "omitted": message.omitted,
    })
}

fn ntfy(cluster: &ClusterIdentity, message: &AlertMessage) -> Payload {
    let title = title(cluster, message);
    // Headers are ASCII, and ntfy decodes anything in the form of RFC 2047.
    let is_plain = title.bytes().all(|byte| (b' '..=b'~').contains(&byte)) && !title.contains("=?");
    let title = if is_plain { title } else { format!("=?UTF-8?B?{}?=", STANDARD.encode(title)) };
    let (priority, tag) =
        if message.is_resolved { ("default", "white_check_mark") } else { ("high", "warning") };
    let mut body = details(message);
    body.truncate(body.floor_char_boundary(NTFY_BYTES_MAX));
    let headers = vec![
        ("content-type", "text/plain; charset=utf-8".to_owned()),
        ("title", title),
        ("priority", priority.to_owned()),
        ("tags", tag.to_owned()),
    ];
    Payload { headers, query: None, body }
}

fn escape_markdown(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if "\\*_~`|[]<>#".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use base::{IdGenerator, Timestamp};
    use serde_json::Value;
    use types::AlertProblem;

    use super::*;

    fn payload_for(format: AlertFormat, text: &str, count: usize) -> Payload {
        payload_from(None, format, text, count)
    }

    fn payload_from(
        name: Option<String>,
        format: AlertFormat,
        text: &str,
        count: usize,
    ) -> Payload {
        let problem = AlertProblem {
            kind: "crash-loop".into(),
            object: "web".into(),
            message: text.into(),
            hint: "look".into(),
        };
        let message = AlertMessage {
            id: IdGenerator::new(1).generate(),
            cause: "service/1/availability".into(),
            is_resolved: false,
            created: Timestamp(60_000),
            since: Timestamp(30_000),
            problems: vec![problem; count],
            omitted: 0,
        };
        payload(format, &ClusterIdentity { id: "c".into(), name }, &message).unwrap()
    }

    fn body(payload: &Payload) -> Value {
        serde_json::from_str(&payload.body).unwrap()
    }

    #[test]
    fn a_chat_message_names_its_cluster() {
        let payload = payload_from(Some("<prod>".into()), AlertFormat::Slack, "down", 1);
        assert_eq!(body(&payload)["text"], "Problem in &lt;prod&gt;: down\nNext step: look");
    }

    #[test]
    fn slack_gets_no_mentions_or_links_from_a_tasks_error() {
        let sent = body(&payload_for(AlertFormat::Slack, "<!channel> & <http://x|y>", 1));
        let text = "Problem: &lt;!channel&gt; &amp; &lt;http://x|y&gt;\nNext step: look";
        assert_eq!(sent, json!({ "text": text, "mrkdwn": false }));
    }

    #[test]
    fn discord_gets_no_mentions_or_markdown_and_at_most_2000_characters() {
        let sent = payload_for(AlertFormat::Discord, "@everyone [a](b) shop_web", 1);
        let content = "Problem: @everyone \\[a\\](b) shop\\_web\nNext step: look";
        assert_eq!(body(&sent), json!({ "content": content, "allowed_mentions": { "parse": [] } }));
        assert_eq!(sent.query, Some(("wait", "true")));
        let long = body(&payload_for(AlertFormat::Discord, &"ü".repeat(300), 10));
        assert_eq!(long["content"].as_str().unwrap().chars().count(), 2_000);
    }

    #[test]
    fn ntfy_gets_an_ascii_title_and_a_short_body() {
        let title = |text| payload_for(AlertFormat::Ntfy, text, 1).headers[1].1.clone();
        assert_eq!(title("web is down"), "Problem: web is down");
        assert_eq!(title("ü"), "=?UTF-8?B?UHJvYmxlbTogw7w=?=");
        assert!(payload_for(AlertFormat::Ntfy, &"ü".repeat(300), 10).body.len() < 4_096);
    }
}
