//! Validates log drivers and their options.
//!
//! Each driver accepts the options of Docker's driver of the same name, although some have no
//! effect here. Options that older managers reject stay rejected until all managers are upgraded.

use super::{needs_upgrade, unsupported};
use crate::replay::Gate;
use crate::{Fault, LogDriver, parse_size};

pub(super) fn validate_default(driver: Option<&LogDriver>) -> Result<(), Fault> {
    let Some(driver) = driver else { return Ok(()) };

    for (key, value) in &driver.options {
        let example = match key.as_str() {
            "max-size" if parse_size(value).is_none() => "10m",
            "max-file" if !value.parse().is_ok_and(|count: u32| count > 0) => "5",
            _ => continue,
        };
        let message = format!("{key} `{value}`: use a value such as {example}");
        return Err(Fault::invalid("--log-opt", message));
    }
    validate_log_driver(driver, crate::limits::OLDEST_PEER_LEVEL)
}

pub(super) fn validate_log_driver(driver: &LogDriver, level: u32) -> Result<(), Fault> {
    if !Gate::FullSpecs.is_in(level) {
        return Err(needs_upgrade("--log-driver"));
    }
    if let Some(name) = driver.plugin() {
        crate::validate_plugin_name("--log-driver", name)?;
        if !Gate::Plugins.is_in(level) {
            return Err(needs_upgrade("--log-driver"));
        }
        // Only the plugin knows which other options it takes.
        super::validate_labels("--log-opt", &driver.options)?;
        return validate_buffer_options(driver);
    }
    let Some((_, known, newer)) = DRIVERS.iter().find(|(name, ..)| *name == driver.name) else {
        let name = &driver.name;
        let known = "json-file, local, none, journald, syslog, gelf and fluentd";
        return Err(unsupported("--log-driver", &format!("`{name}`: drivers other than {known}")));
    };
    for key in driver.options.keys().map(String::as_str) {
        if known.contains(&key) || driver.name != "none" && COMMON_OPTIONS.contains(&key) {
            continue;
        }
        if Gate::LogCache.is_in(level) && CACHE_OPTIONS.contains(&key) {
            continue;
        }
        let is_newer = newer.contains(&key) || COMMON_OPTIONS_LEVEL_3.contains(&key);
        if !is_newer || driver.name == "none" {
            let message = format!("unknown log opt '{key}' for {} log driver", driver.name);
            return Err(Fault::invalid("--log-opt", message));
        }
        if !Gate::LogOptions.is_in(level) {
            return Err(needs_upgrade("--log-opt"));
        }
    }
    if Gate::LogOptions.is_in(level) {
        validate_buffer_options(driver)?;
    } else if driver.options.values().any(|value| value.starts_with("tcp+tls:")) {
        return Err(needs_upgrade("--log-opt"));
    }
    driver.address().map(drop)
}

/// Applies Docker's rule, although no driver here ever blocks a container.
fn validate_buffer_options(driver: &LogDriver) -> Result<(), Fault> {
    let wrong = |message: String| Err(Fault::invalid("--log-opt", message));
    let mode = driver.options.get("mode").map_or("", String::as_str);
    if !["", "blocking", "non-blocking"].contains(&mode) {
        return wrong(format!("mode `{mode}`: use blocking or non-blocking"));
    }
    match driver.options.get("max-buffer-size") {
        Some(_) if mode != "non-blocking" => {
            wrong("max-buffer-size option is only supported with 'mode=non-blocking'".to_owned())
        }
        Some(size) if parse_size(size).is_none() => {
            wrong(format!("max-buffer-size `{size}`: use a value such as 4m"))
        }
        _ => Ok(()),
    }
}

const COMMON_OPTIONS: [&str; 4] = ["mode", "labels", "env", "tag"];
/// Accepted from format level 3 on.
const COMMON_OPTIONS_LEVEL_3: [&str; 3] = ["max-buffer-size", "labels-regex", "env-regex"];
/// Docker accepts these with every driver. They have no effect here, and need format level 4.
const CACHE_OPTIONS: [&str; 4] =
    ["cache-disabled", "cache-max-size", "cache-max-file", "cache-compress"];
const FILE_OPTIONS: &[&str] = &["max-size", "max-file", "compress"];

/// Each driver's name, its own options, and those added at format level 3.
const DRIVERS: [(&str, &[&str], &[&str]); 8] = [
    ("", FILE_OPTIONS, &[]),
    ("json-file", FILE_OPTIONS, &[]),
    ("local", FILE_OPTIONS, &[]),
    ("none", &[], &[]),
    ("journald", &[], &[]),
    (
        "syslog",
        &["syslog-address", "syslog-facility", "syslog-format"],
        &["syslog-tls-ca-cert", "syslog-tls-cert", "syslog-tls-key", "syslog-tls-skip-verify"],
    ),
    (
        "gelf",
        &["gelf-address", "gelf-compression-type"],
        &["gelf-compression-level", "gelf-tcp-max-reconnect", "gelf-tcp-reconnect-delay"],
    ),
    (
        "fluentd",
        &["fluentd-address", "fluentd-async"],
        &[
            "fluentd-async-connect",
            "fluentd-async-reconnect-interval",
            "fluentd-buffer-limit",
            "fluentd-max-retries",
            "fluentd-read-timeout",
            "fluentd-request-ack",
            "fluentd-retry-wait",
            "fluentd-sub-second-precision",
            "fluentd-write-timeout",
        ],
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    fn check(driver: &str, options: &[(&str, &str)], level: u32) -> Result<(), String> {
        let options = options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        let driver = LogDriver { name: driver.into(), options: options.collect() };
        validate_log_driver(&driver, level).map_err(|fault| fault.message)
    }

    #[test]
    fn drivers_take_dockers_options_once_all_managers_do() {
        let gentle = [("mode", "non-blocking"), ("max-buffer-size", "4m")];
        for (driver, options) in [
            ("json-file", &gentle[..]),
            ("", &[("labels-regex", "^a"), ("env-regex", "^b")]),
            ("fluentd", &[("fluentd-address", "tcp://a:1"), ("fluentd-buffer-limit", "9")]),
            ("syslog", &[("syslog-tls-skip-verify", "true")]),
            ("syslog", &[("syslog-address", "tcp+tls://a:6514")]),
        ] {
            assert_eq!(check(driver, options, 3), Ok(()), "{driver} {options:?}");
            let rejected = check(driver, options, 2).unwrap_err();
            assert!(rejected.contains("some managers run an older release"), "{rejected}");
        }
        assert_eq!(check("json-file", &[("max-size", "1m"), ("tag", "x")], 2), Ok(()));
    }

    #[test]
    fn unknown_options_are_named_in_the_error() {
        for (driver, key, value, part) in [
            ("json-file", "max-sise", "1m", "unknown log opt 'max-sise' for json-file"),
            ("journald", "max-size", "1m", "unknown log opt"),
            ("none", "tag", "x", "unknown log opt"),
            ("local", "mode", "gentle", "blocking or non-blocking"),
            ("local", "max-buffer-size", "4m", "only supported with 'mode=non-blocking'"),
            ("splunk", "tag", "x", "drivers other than json-file"),
        ] {
            let rejected = check(driver, &[(key, value)], 3).unwrap_err();
            assert!(rejected.contains(part), "{driver} {key}: {rejected}");
        }
        let odd = [("mode", "non-blocking"), ("max-buffer-size", "much")];
        assert!(check("local", &odd, 3).unwrap_err().contains("such as 4m"));
    }
}
