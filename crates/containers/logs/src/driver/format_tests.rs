//! Tests that messages have the form that their receivers expect.

use bytes::Bytes;

use super::*;

/// Returns a log driver's formatter for the lines of a container that has some labels and
/// variables.
fn formatter(name: &str, options: &[(&str, &str)], to: &LogAddress) -> LogFormatter {
    let options = options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    let driver = LogDriver { name: name.into(), options: options.collect() };
    let labels = ["app.name", "app.part", "other"].map(|key| (key.to_owned(), "x".to_owned()));
    let container = ContainerMetadata {
        id: "one".into(),
        name: "web.1".into(),
        labels: labels.into(),
        ..ContainerMetadata::default()
    };
    LogFormatter::new(&driver, &container, &["HOME=/x".into(), "PATH=/y".into()], to)
}

fn tcp() -> LogAddress {
    LogAddress::Tcp("a:1".into())
}

fn line(at_ns: u64, text: &str) -> LogLine {
    LogLine { stream: LogStream::Stdout, at_ns, data: Bytes::from(text.to_owned()) }
}

fn text(messages: &[Vec<u8>]) -> String {
    messages.iter().map(|message| String::from_utf8_lossy(message).into_owned()).collect()
}

#[test]
fn syslog_framing_depends_on_the_transport() {
    let rfc5424 = ("syslog-format", "rfc5424");
    let mut plain = formatter("syslog", &[rfc5424, ("syslog-address", "tcp://a")], &tcp());
    let sent = text(&plain.messages(&line(1, "one\n")));
    assert!(sent.starts_with("<30>1 1970-") && sent.ends_with(" - one\n"), "{sent}");
    let mut secured = formatter("syslog", &[rfc5424, ("syslog-address", "tcp+tls://a")], &tcp());
    let sent = text(&secured.messages(&line(1, "one\n")));
    let (length, message) = sent.split_once(' ').unwrap();
    assert_eq!(length.parse(), Ok(message.len()), "{sent}");
}

#[test]
fn old_stamps_are_the_nodes_own_time() {
    if std::env::var("TZ").as_deref() == Ok("XYZ5") {
        assert_eq!(rfc3164_timestamp(1_767_225_600), "Dec 31 19:00:00");
        return;
    }
    // A process reads its time zone only once.
    let own = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "driver::format::tests::old_stamps_are_the_nodes_own_time"])
        .env("TZ", "XYZ5")
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&own.stdout);
    assert!(own.status.success() && output.contains("1 passed"), "{output}");
}

#[test]
fn gelf_joins_long_lines_and_skips_empty_ones() {
    let mut form = formatter("gelf", &[("labels-regex", "^app\\."), ("env", "HOME")], &tcp());
    assert!(form.messages(&line(1, "\n")).is_empty());
    let piece = "a".repeat(LINE_BYTES_MAX);
    assert!(form.messages(&line(2, &piece)).is_empty());
    assert!(form.messages(&line(3, &piece)).is_empty());
    assert_eq!(form.place(), 2, "the line is not sent yet");
    let sent = text(&form.messages(&line(4, "end\n")));
    assert_eq!(form.place(), 4);
    let message: Value = serde_json::from_str(sent.trim_end_matches('\0')).unwrap();
    assert_eq!(message["short_message"].as_str().unwrap().len(), 2 * LINE_BYTES_MAX + 3);
    assert_eq!((&message["_app.name"], &message["_HOME"]), (&json!("x"), &json!("/x")));
    assert!(message.get("_other").is_none() && message.get("_PATH").is_none(), "{message}");
    // A container's last output may lack a newline.
    assert!(text(&form.messages(&line(5, "bye"))).contains("\"bye\""));
    assert!(form.messages(&line(6, &piece)).is_empty());
    assert!(text(&form.flush()).contains(&piece));
}

#[test]
fn gelf_stays_within_the_chunk_limit() {
    let mut form = formatter("gelf", &[], &LogAddress::Udp("a:1".into()));
    let piece = "\u{1}".repeat(LINE_BYTES_MAX);
    for at in 0..6 {
        assert!(form.messages(&line(at, &piece)).is_empty());
    }
    let sent = form.messages(&line(7, "\n"));
    assert_eq!(usize::from(sent[0][11]), sent.len());
    assert!(sent.len() <= GELF_CHUNKS_MAX && sent.iter().all(|piece| piece.len() < 8192));
}

#[test]
fn fluentd_uses_dockers_fields_for_partial_messages() {
    let mut form = formatter("fluentd", &[("fluentd-sub-second-precision", "true")], &tcp());
    let whole = form.messages(&line(3_000_000_007, "one\n")).remove(0);
    assert!(text(std::slice::from_ref(&whole)).contains("/web.1"));
    assert!(!text(std::slice::from_ref(&whole)).contains("partial"));
    // The tag, with its length before it, then the time.
    let time = &whole[1 + 5 + form.tag.len()..][..10];
    assert_eq!(time, [0xd7, 0, 0, 0, 0, 3, 0, 0, 0, 7]);
    let first = form.messages(&line(1, &"a".repeat(LINE_BYTES_MAX))).remove(0);
    let last = form.messages(&line(2, "end\n")).remove(0);
    for (sent, number, is_last) in [(&first, "1", "false"), (&last, "2", "true")] {
        assert_eq!(packed_value(sent, "partial_message"), "true");
        assert_eq!(packed_value(sent, "partial_ordinal"), number);
        assert_eq!(packed_value(sent, "partial_last"), is_last);
    }
    assert_eq!(packed_value(&first, "partial_id"), packed_value(&last, "partial_id"));
    assert!(!text(&form.messages(&line(3, "next\n"))).contains("partial"));
}

/// Returns the string that follows `key`: a type byte, four bytes of length, and the text.
fn packed_value(message: &[u8], key: &str) -> String {
    let at = message.windows(key.len()).position(|window| window == key.as_bytes()).unwrap();
    let (length, rest) = message[at + key.len() + 1..].split_first_chunk().unwrap();
    String::from_utf8_lossy(&rest[..u32::from_be_bytes(*length) as usize]).into_owned()
}
