//! Formats log lines for syslog (RFC 3164 and RFC 5424), GELF 1.1, Fluentd's forward protocol and
//! journald.
//!
//! The shim splits very long lines. Depending on the protocol, the parts are joined again here or
//! marked as partial. A container's output is always treated as data: it can neither end a message
//! nor add a field.

#![allow(unsafe_code)]

use std::collections::BTreeMap;

use base::Timestamp;
use interfaces::runtime::{LogLine, LogStream};
use regex_lite::Regex;
use serde_json::{Map, Value, json};
use shim::logfile::LINE_BYTES_MAX;
use types::{LogAddress, LogDriver, container_id_for_name};

use crate::ContainerMetadata;

/// Formats the messages of one container.
pub(super) struct LogFormatter {
    kind: Protocol,
    /// The transport is a stream, so messages need framing.
    is_stream: bool,
    /// RFC 5424 messages are prefixed with their length (RFC 6587, 3.4.1). Docker does this only
    /// over TLS, so receivers on plain TCP read up to the newline.
    octet_counting: bool,
    host: String,
    pub(super) tag: String,
    id: String,
    name: String,
    image: String,
    image_id: String,
    command: String,
    created: f64,
    /// The labels and environment variables that the log options select.
    pub(super) extra: Vec<(String, String)>,
    /// The number of messages so far, from which their IDs are derived.
    count: u64,
    /// Timestamp of the last line that is completely contained in the messages so far.
    place: u64,
    /// For stdout and stderr, the long line whose end has not been read yet.
    partial_lines: [Option<LongLine>; 2],
}

/// A line that was too long for the shim to store in one piece.
#[derive(Clone, Debug, Default)]
struct LongLine {
    begun_ns: u64,
    name: String,
    /// The number of fragments sent.
    count: u32,
    /// Part of the line that was not sent yet.
    text: Vec<u8>,
}

/// One of several messages that together hold one line.
struct PartialMessage {
    name: String,
    number: u32,
    is_last: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    /// The number is the facility.
    Syslog(SyslogFormat, u8),
    Gelf,
    Fluentd(FluentdOptions),
    Journal,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FluentdOptions {
    /// Timestamps have nanosecond precision.
    sub_second: bool,
    /// The receiver is asked to acknowledge each message.
    request_ack: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SyslogFormat {
    /// The format for a local socket, without a host name.
    Local,
    Rfc3164,
    Rfc5424,
}

impl LogFormatter {
    pub(super) fn new(
        driver: &LogDriver,
        container: &ContainerMetadata,
        env: &[String],
        address: &LogAddress,
    ) -> Self {
        let option = |name: &str| driver.options.get(name).map_or("", String::as_str);
        let kind = match driver.name.as_str() {
            "gelf" => Protocol::Gelf,
            "fluentd" => Protocol::Fluentd(FluentdOptions {
                sub_second: option("fluentd-sub-second-precision") == "true",
                request_ack: option("fluentd-request-ack") == "true",
            }),
            "journald" => Protocol::Journal,
            _ => {
                let form = match option("syslog-format") {
                    "rfc5424" | "rfc5424micro" => SyslogFormat::Rfc5424,
                    "rfc3164" => SyslogFormat::Rfc3164,
                    _ => SyslogFormat::Local,
                };
                Protocol::Syslog(form, parse_facility(option("syslog-facility")))
            }
        };
        let id = container_id_for_name(&container.id);
        let host = nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned());
        let variables = env.iter().filter_map(|entry| entry.split_once('='));
        let variables =
            variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let chosen = |kind: &str, all: &BTreeMap<String, String>| {
            select_entries(all, option(kind), option(&format!("{kind}-regex")))
        };
        let extra = [chosen("labels", &container.labels), chosen("env", &variables)].concat();
        let mut form = Self {
            kind,
            is_stream: matches!(address, LogAddress::Tcp(_) | LogAddress::Stream(_)),
            octet_counting: driver.uses_tls(),
            host: host.unwrap_or_default(),
            tag: String::new(),
            id,
            name: container.name.clone(),
            image: container.image.clone(),
            image_id: container.image_id.clone(),
            command: container.command.join(" "),
            created: container.created_at_ms as f64 / 1_000.0,
            extra,
            count: 0,
            place: 0,
            partial_lines: [None, None],
        };
        form.tag = form.expand_tag(option("tag"));
        form
    }

    fn short_id(&self) -> &str {
        self.id.get(..12).unwrap_or(&self.id)
    }

    /// Expands Docker's placeholders in a tag. The result has no spaces, because they would end the
    /// tag in syslog.
    fn expand_tag(&self, template: &str) -> String {
        let mut tag = if template.is_empty() { "{{.ID}}" } else { template }.to_owned();
        for (name, value) in [
            ("ID", self.short_id()),
            ("FullID", &self.id),
            ("Name", &self.name),
            ("ImageName", &self.image),
            ("ImageFullID", &self.image_id),
            ("DaemonName", "shoal"),
        ] {
            tag = tag.replace(&format!("{{{{.{name}}}}}"), value);
            tag = tag.replace(&format!("{{{{ .{name} }}}}"), value);
        }
        tag.replace(char::is_whitespace, "_")
    }

    /// Forgets the partial lines of a previous connection, which will be read again.
    pub(super) fn reset(&mut self) {
        self.partial_lines = [None, None];
    }

    /// Returns `true` if the receiver acknowledges messages by their IDs.
    pub(super) fn expects_acks(&self) -> bool {
        matches!(self.kind, Protocol::Fluentd(FluentdOptions { request_ack: true, .. }))
    }

    pub(super) fn last_message_id(&self) -> String {
        format!("{:016x}{:016x}", self.created.to_bits(), self.count)
    }

    /// Timestamp of the last line that is completely contained in the messages so far.
    pub(super) fn place(&self) -> u64 {
        self.partial_lines.iter().flatten().map(|open| open.begun_ns).fold(self.place, u64::min)
    }

    /// Formats a line. It may need several datagrams, or none yet if it is part of a longer line.
    pub(super) fn messages(&mut self, line: &LogLine) -> Vec<Vec<u8>> {
        self.place = line.at_ns;
        let is_error = line.stream != LogStream::Stdout;
        let text = line.data.strip_suffix(b"\n");
        // The container's last output counts as a whole line even without a newline.
        let is_last = text.is_some() || line.data.len() + 4 <= LINE_BYTES_MAX;
        let text = text.unwrap_or(&line.data);
        let stream = usize::from(is_error);
        let open = self.partial_lines[stream].take();
        if is_last && open.is_none() {
            return self.format(is_error, line.at_ns, text, None);
        }
        let mut open = open.unwrap_or_else(|| LongLine {
            begun_ns: line.at_ns,
            name: format!("{:016x}{}", line.at_ns, self.short_id()),
            ..LongLine::default()
        });
        if self.kind == Protocol::Gelf {
            open.text.extend_from_slice(text);
            if is_last || open.text.len() >= JOINED_BYTES_MAX {
                return self.format(is_error, open.begun_ns, &open.text, None);
            }
            self.partial_lines[stream] = Some(open);
            return Vec::new();
        }
        open.count += 1;
        let piece = PartialMessage { name: open.name.clone(), number: open.count, is_last };
        self.partial_lines[stream] = (!is_last).then_some(open);
        self.format(is_error, line.at_ns, text, Some(&piece))
    }

    /// Returns messages for the text that is still buffered when the log ends.
    pub(super) fn flush(&mut self) -> Vec<Vec<u8>> {
        let open = std::mem::take(&mut self.partial_lines);
        let mut messages = Vec::new();
        for (stream, open) in open.into_iter().enumerate() {
            let Some(open) = open.filter(|open| !open.text.is_empty()) else { continue };
            messages.extend(self.format(stream == 1, open.begun_ns, &open.text, None));
        }
        messages
    }

    fn format(
        &mut self,
        is_error: bool,
        at_ns: u64,
        text: &[u8],
        piece: Option<&PartialMessage>,
    ) -> Vec<Vec<u8>> {
        self.count += 1;
        match self.kind {
            Protocol::Syslog(form, facility) => {
                let priority = facility * 8 + if is_error { 3 } else { 6 };
                vec![self.syslog(form, priority, at_ns, text)]
            }
            // Graylog rejects empty messages.
            Protocol::Gelf if text.is_empty() => Vec::new(),
            Protocol::Gelf => self.gelf(is_error, at_ns, text),
            Protocol::Fluentd(how) => vec![self.fluentd(how, is_error, at_ns, text, piece)],
            Protocol::Journal => vec![self.journal(is_error, text, piece)],
        }
    }

    fn syslog(&self, form: SyslogFormat, priority: u8, at_ns: u64, text: &[u8]) -> Vec<u8> {
        let at = Timestamp(at_ns / 1_000_000).to_string();
        let old = || rfc3164_timestamp(at_ns / 1_000_000_000);
        let host = &self.host;
        let tag = &self.tag;
        let own = std::process::id();
        let head = match form {
            SyslogFormat::Local => format!("<{priority}>{} {tag}[{own}]: ", old()),
            SyslogFormat::Rfc3164 => format!("<{priority}>{} {host} {tag}[{own}]: ", old()),
            SyslogFormat::Rfc5424 => format!("<{priority}>1 {at} {host} {tag} {own} {tag} - "),
        };
        // A line break would start another message.
        let text = text.iter().map(|byte| if *byte == b'\n' { b' ' } else { *byte });
        let mut message: Vec<u8> = head.into_bytes().into_iter().chain(text).collect();
        match (self.octet_counting, form) {
            (true, SyslogFormat::Rfc5424) => {
                let mut framed = format!("{} ", message.len()).into_bytes();
                framed.append(&mut message);
                framed
            }
            _ => {
                message.push(b'\n');
                message
            }
        }
    }

    fn gelf(&mut self, is_error: bool, at_ns: u64, text: &[u8]) -> Vec<Vec<u8>> {
        let mut fields = Map::new();
        for (name, value) in [
            ("_container_id", &self.id),
            ("_container_name", &self.name),
            ("_image_id", &self.image_id),
            ("_image_name", &self.image),
            ("_command", &self.command),
            ("_tag", &self.tag),
        ] {
            fields.insert(name.to_owned(), json!(value));
        }
        fields.extend(self.extra.iter().map(|(key, value)| (format!("_{key}"), json!(value))));
        fields.insert("version".into(), json!("1.1"));
        fields.insert("host".into(), json!(self.host));
        fields.insert("short_message".into(), json!(String::from_utf8_lossy(text)));
        fields.insert("timestamp".into(), json!(at_ns as f64 / 1e9));
        fields.insert("_created".into(), json!(self.created));
        fields.insert("level".into(), json!(if is_error { 3 } else { 6 }));
        let mut message = Value::Object(fields).to_string().into_bytes();
        if self.is_stream {
            message.push(0);
            return vec![message];
        }
        if message.len() <= GELF_CHUNK_BYTES {
            return vec![message];
        }
        let id = (at_ns ^ self.count.rotate_left(40)).to_be_bytes();
        let pieces = message.chunks(GELF_CHUNK_BYTES.max(message.len().div_ceil(GELF_CHUNKS_MAX)));
        let total = pieces.len() as u8;
        let head = |number: usize| [&[0x1e, 0x0f][..], &id, &[number as u8, total]].concat();
        pieces.enumerate().map(|(number, piece)| [&head(number), piece].concat()).collect()
    }

    /// Encodes `[tag, time, record]` in MessagePack, plus `{chunk: ID}` if an acknowledgement is
    /// wanted.
    fn fluentd(
        &self,
        how: FluentdOptions,
        is_error: bool,
        at_ns: u64,
        text: &[u8],
        piece: Option<&PartialMessage>,
    ) -> Vec<u8> {
        let source = if is_error { "stderr" } else { "stdout" };
        let mut packed = vec![if how.request_ack { 0x94 } else { 0x93 }];
        push_msgpack_str(&mut packed, self.tag.as_bytes());
        // Fluentd's EventTime type holds seconds and nanoseconds.
        packed.extend(if how.sub_second { &[0xd7, 0x00][..] } else { &[0xce] });
        packed.extend(&(at_ns / 1_000_000_000).to_be_bytes()[4..]);
        if how.sub_second {
            packed.extend(((at_ns % 1_000_000_000) as u32).to_be_bytes());
        }
        // Docker adds the leading slash for this driver only.
        let name = format!("/{}", self.name);
        let own = [
            ("container_id", self.id.as_bytes()),
            ("container_name", name.as_bytes()),
            ("source", source.as_bytes()),
            ("log", text),
        ];
        let marks = piece.map(PartialMessage::fields).unwrap_or_default();
        let marks = marks.iter().map(|(key, value)| (key.as_str(), value.as_bytes()));
        let extra = self.extra.iter().map(|(key, value)| (key.as_str(), value.as_bytes()));
        let extra: Vec<(&str, &[u8])> = marks.chain(extra).collect();
        packed.push(0xde);
        packed.extend((own.len() as u16 + extra.len() as u16).to_be_bytes());
        for (key, value) in own.into_iter().chain(extra) {
            push_msgpack_str(&mut packed, key.as_bytes());
            push_msgpack_str(&mut packed, value);
        }
        if how.request_ack {
            packed.push(0x81);
            push_msgpack_str(&mut packed, b"chunk");
            push_msgpack_str(&mut packed, self.last_message_id().as_bytes());
        }
        packed
    }

    fn journal(&self, is_error: bool, text: &[u8], piece: Option<&PartialMessage>) -> Vec<u8> {
        let priority = if is_error { "3" } else { "6" };
        let mut message = Vec::new();
        let own = [
            ("MESSAGE", text),
            ("PRIORITY", priority.as_bytes()),
            ("CONTAINER_ID", self.short_id().as_bytes()),
            ("CONTAINER_ID_FULL", self.id.as_bytes()),
            ("CONTAINER_NAME", self.name.as_bytes()),
            ("CONTAINER_TAG", self.tag.as_bytes()),
            ("IMAGE_NAME", self.image.as_bytes()),
            ("SYSLOG_IDENTIFIER", self.tag.as_bytes()),
        ];
        for (name, value) in own {
            push_journal_field(&mut message, name, value);
        }
        for (key, value) in piece.map(PartialMessage::fields).unwrap_or_default() {
            let name = format!("CONTAINER_{}", key.to_ascii_uppercase());
            push_journal_field(&mut message, &name, value.as_bytes());
        }
        for (key, value) in &self.extra {
            let letter =
                |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
            let name: String = key.chars().map(letter).collect();
            push_journal_field(&mut message, name.trim_start_matches('_'), value.as_bytes());
        }
        message
    }
}

impl PartialMessage {
    /// Returns Docker's fields for partial messages, which receivers use to join lines (moby,
    /// `daemon/logger/fluentd/fluentd.go` and `journald/journald.go`).
    fn fields(&self) -> Vec<(String, String)> {
        let marks = [
            ("partial_message", "true".to_owned()),
            ("partial_id", self.name.clone()),
            ("partial_ordinal", self.number.to_string()),
            ("partial_last", self.is_last.to_string()),
        ];
        marks.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
    }
}

/// Selects the entries that are in the comma-separated `names` or that match `pattern`.
fn select_entries(
    all: &BTreeMap<String, String>,
    names: &str,
    pattern: &str,
) -> Vec<(String, String)> {
    let names: Vec<&str> = names.split(',').collect();
    let pattern = match pattern {
        "" => None,
        text => match Regex::new(text) {
            Ok(pattern) => Some(pattern),
            Err(error) => {
                tracing::warn!(pattern = text, %error, "invalid multiline pattern for log lines");
                None
            }
        },
    };
    let is_wanted = |name: &str| {
        names.contains(&name) || pattern.as_ref().is_some_and(|pattern| pattern.is_match(name))
    };
    let wanted = all.iter().filter(|(name, _)| is_wanted(name));
    wanted.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Appends a field with a length prefix, so that its value may contain any byte.
fn push_journal_field(message: &mut Vec<u8>, name: &str, value: &[u8]) {
    message.extend(name.as_bytes());
    message.push(b'\n');
    message.extend((value.len() as u64).to_le_bytes());
    message.extend(value);
    message.push(b'\n');
}

/// Appends a MessagePack string.
fn push_msgpack_str(into: &mut Vec<u8>, text: &[u8]) {
    into.push(0xdb);
    into.extend((text.len() as u32).to_be_bytes());
    into.extend(text);
}

/// Formats `Jan  2 15:04:05` in local time, as RFC 3164 requires (4.1.2).
fn rfc3164_timestamp(seconds: u64) -> String {
    let seconds = seconds as libc::time_t;
    // SAFETY: all zeros is a valid `tm`.
    let mut at: libc::tm = unsafe { std::mem::zeroed() };
    // SAFETY: both pointers are valid, and the call does not keep them.
    unsafe { libc::localtime_r(&raw const seconds, &raw mut at) };
    let month = MONTHS.get(at.tm_mon as usize).unwrap_or(&"Jan");
    format!("{month} {:>2} {:02}:{:02}:{:02}", at.tm_mday, at.tm_hour, at.tm_min, at.tm_sec)
}

const MONTHS: [&str; 12] =
    ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

/// Accepts a name or a number. Docker's default is `daemon`.
fn parse_facility(text: &str) -> u8 {
    let known = FACILITIES.iter().position(|name| *name == text);
    let number = known.or_else(|| text.parse().ok()).filter(|number| *number < FACILITIES.len());
    number.unwrap_or(3) as u8
}

const FACILITIES: [&str; 24] = [
    "kern",
    "user",
    "mail",
    "daemon",
    "auth",
    "syslog",
    "lpr",
    "news",
    "uucp",
    "cron",
    "authpriv",
    "ftp",
    "ntp",
    "security",
    "console",
    "solaris-cron",
    "local0",
    "local1",
    "local2",
    "local3",
    "local4",
    "local5",
    "local6",
    "local7",
];

/// Fits into one packet on most networks.
const GELF_CHUNK_BYTES: usize = 1_400;

/// Receivers reject a message with more chunks.
const GELF_CHUNKS_MAX: usize = 128;

/// A longer line becomes several messages.
const JOINED_BYTES_MAX: usize = 256 * 1024;

#[cfg(test)]
#[path = "format_tests.rs"]
mod tests;
