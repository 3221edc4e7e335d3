//! Parses the destination addresses of log drivers, with Docker's syntax and defaults.

use crate::{Fault, LogDriver};

/// Where a log driver sends its lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogAddress {
    /// `host:port`.
    Tcp(String),
    Udp(String),
    /// A path, whose socket takes a stream.
    Stream(String),
    /// A path, whose socket takes datagrams.
    Datagrams(String),
}

/// Drivers that forward lines, in addition to keeping them for `logs`.
const REMOTE_DRIVERS: [&str; 4] = ["fluentd", "gelf", "journald", "syslog"];
const LOCAL_DRIVERS: [&str; 4] = ["", "json-file", "local", "none"];
/// Drivers that are built into Docker but not into Shoal. No plugin has these names.
const MISSING_DRIVERS: [&str; 5] = ["awslogs", "etwlogs", "gcplogs", "logentries", "splunk"];

impl LogDriver {
    /// Returns the names of the drivers that are built into Shoal, in alphabetical order.
    #[must_use]
    pub fn built_in_names() -> Vec<&'static str> {
        let mut names = [LOCAL_DRIVERS, REMOTE_DRIVERS].concat();
        names.retain(|name| !name.is_empty());
        names.sort_unstable();
        names
    }

    /// Returns the name of the plugin, unless the driver is one of Docker's built-in ones.
    #[must_use]
    pub fn plugin(&self) -> Option<&str> {
        let name = self.name.as_str();
        let mut built_in = LOCAL_DRIVERS.iter().chain(&REMOTE_DRIVERS).chain(&MISSING_DRIVERS);
        built_in.all(|known| *known != name).then_some(name)
    }

    /// Returns `true` if the driver sends the lines to another program.
    #[must_use]
    pub fn forwards(&self) -> bool {
        REMOTE_DRIVERS.contains(&self.name.as_str()) || self.plugin().is_some()
    }

    /// Bytes of one log file, and how many are kept.
    #[must_use]
    pub fn rotation(&self) -> (u64, u32) {
        if self.name == "none" {
            return (0, 0);
        }
        let bytes = self.options.get("max-size").and_then(|text| crate::parse_size(text));
        let files = self.options.get("max-file").and_then(|text| text.parse().ok());
        (bytes.unwrap_or(crate::limits::LOG_FILE_BYTES), files.unwrap_or(crate::limits::LOG_FILES))
    }

    /// Returns `None` if the lines stay on the node. Fails with an error that names the invalid
    /// option.
    pub fn address(&self) -> Result<Option<LogAddress>, Fault> {
        let (option, default, port) = match self.name.as_str() {
            "journald" => return Ok(Some(LogAddress::Datagrams(JOURNALD_SOCKET.to_owned()))),
            "syslog" => ("syslog-address", "unixgram:///dev/log", "514"),
            "gelf" => ("gelf-address", "", "12201"),
            "fluentd" => ("fluentd-address", "127.0.0.1:24224", "24224"),
            _ => return Ok(None),
        };
        let text = self.options.get(option).map_or(default, String::as_str);
        let wrong = || {
            let message = format!("{option}: `{text}` is not a valid address");
            Fault::invalid("--log-opt", message).hint("use udp://host:port, tcp://host:port")
        };
        let (scheme, rest) = text.split_once("://").unwrap_or(("tcp", text));
        let with_port = || {
            let has_port = rest.rsplit_once(':').is_some_and(|(host, port)| {
                port.parse::<u16>().is_ok() && (!host.contains(':') || host.ends_with(']'))
            });
            let plain = !rest.is_empty() && !rest.contains(['/', '@', ' ']);
            match (plain, has_port) {
                (true, true) => Ok(rest.to_owned()),
                (true, false) if !rest.contains(':') => Ok(format!("{rest}:{port}")),
                _ => Err(wrong()),
            }
        };
        let path = || if rest.starts_with('/') { Ok(rest.to_owned()) } else { Err(wrong()) };
        let address = match (scheme, self.name.as_str()) {
            // Whether it uses TLS is reported separately.
            ("tcp", _) | ("tcp+tls", "syslog") => LogAddress::Tcp(with_port()?),
            ("udp", "syslog" | "gelf") => LogAddress::Udp(with_port()?),
            ("unix", "syslog" | "fluentd") => LogAddress::Stream(path()?),
            ("unixgram", "syslog") => LogAddress::Datagrams(path()?),
            _ => return Err(wrong()),
        };
        Ok(Some(address))
    }

    /// `true` if logs are sent to the receiver over TLS.
    #[must_use]
    pub fn uses_tls(&self) -> bool {
        let address = self.options.get("syslog-address").filter(|_| self.name == "syslog");
        address.is_some_and(|address| address.starts_with("tcp+tls://"))
    }
}

/// The socket for journald's native protocol.
const JOURNALD_SOCKET: &str = "/run/systemd/journal/socket";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_have_dockers_forms_and_defaults() {
        let address = |name: &str, option: &str, text: &str| {
            let options = (!text.is_empty()).then(|| (option.to_owned(), text.to_owned()));
            let driver = LogDriver { name: name.into(), options: options.into_iter().collect() };
            driver.address().map_err(|fault| fault.message)
        };
        let tcp = |text: &str| Ok(Some(LogAddress::Tcp(text.into())));
        assert_eq!(address("json-file", "", ""), Ok(None));
        assert_eq!(address("fluentd", "", ""), tcp("127.0.0.1:24224"));
        assert_eq!(address("fluentd", "fluentd-address", "a.b"), tcp("a.b:24224"));
        assert_eq!(address("syslog", "syslog-address", "tcp://[::1]:6514"), tcp("[::1]:6514"));
        assert_eq!(address("syslog", "syslog-address", "tcp+tls://a:6514"), tcp("a:6514"));
        let udp = Ok(Some(LogAddress::Udp("a:514".into())));
        assert_eq!(address("syslog", "syslog-address", "udp://a"), udp);
        assert_eq!(address("syslog", "", ""), Ok(Some(LogAddress::Datagrams("/dev/log".into()))));
        for (name, option, text) in [
            ("gelf", "gelf-address", ""),
            ("gelf", "gelf-address", "unix:///x"),
            ("gelf", "gelf-address", "tcp+tls://a"),
            ("syslog", "syslog-address", "udp://a:99999"),
            ("syslog", "syslog-address", "unix://x"),
            ("fluentd", "fluentd-address", "tcp://a/b"),
        ] {
            assert!(address(name, option, text).unwrap_err().contains(option), "{text}");
        }
    }
}
