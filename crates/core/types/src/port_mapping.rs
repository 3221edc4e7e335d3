//! The parts of Docker's `[[ADDRESS:]PUBLISHED:]TARGET` port syntax that services, standalone
//! containers and Compose files have in common.
//!
//! Each of them accepts a slightly different subset and words its own errors.

use std::fmt::{self, Display, Formatter};

/// One port or an inclusive range of ports: `80` or `8000-8010`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortRange {
    first: u16,
    last: u16,
}

/// Why a text is not a [`PortRange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortRangeError<'a> {
    /// This part is not a number from 0 to 65535.
    NotAPort(&'a str),
    /// The first port is greater than the last.
    Backwards,
}

impl PortRange {
    /// Parses `PORT` or `FIRST-LAST`.
    ///
    /// # Errors
    /// Fails if either end is not a port number, or if the range runs backwards.
    pub fn parse(text: &str) -> Result<Self, PortRangeError<'_>> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let first = first.parse().map_err(|_| PortRangeError::NotAPort(first))?;
        let last = last.parse().map_err(|_| PortRangeError::NotAPort(last))?;
        if first > last { Err(PortRangeError::Backwards) } else { Ok(Self { first, last }) }
    }

    #[must_use]
    pub const fn first(self) -> u16 {
        self.first
    }

    #[must_use]
    pub const fn last(self) -> u16 {
        self.last
    }

    #[must_use]
    pub const fn is_single(self) -> bool {
        self.first == self.last
    }

    #[must_use]
    pub const fn has_length_of(self, other: Self) -> bool {
        self.last - self.first == other.last - other.first
    }

    /// Pairs each of these target ports with the host ports it may be published on.
    ///
    /// Ranges of equal length map one to one, and a single target may use any port of `published`.
    /// Returns `None` for any other combination.
    pub fn map_to(
        self,
        published: Option<Self>,
    ) -> Option<impl Iterator<Item = (u16, Option<Self>)>> {
        let fits = self.is_single() || published.is_none_or(|host| self.has_length_of(host));
        let host_ports = move |target: u16, host: Self| {
            let port = host.first + (target - self.first);
            if self.is_single() { host } else { Self { first: port, last: port } }
        };
        let pair = move |target| (target, published.map(|host| host_ports(target, host)));
        fits.then(|| (self.first..=self.last).map(pair))
    }
}

impl Display for PortRange {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.is_single() {
            true => write!(f, "{}", self.first),
            false => write!(f, "{}-{}", self.first, self.last),
        }
    }
}

/// Splits `[[ADDRESS:]PUBLISHED:]TARGET` into its three parts. Missing parts are empty.
#[must_use]
pub fn split_port_mapping(text: &str) -> (&str, &str, &str) {
    // Split from the right, because an IPv6 address contains colons.
    let (host, target) = text.rsplit_once(':').unwrap_or(("", text));
    let (address, published) = host.rsplit_once(':').unwrap_or(("", host));
    (address, published, target)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> Option<String> {
        let (_, published, target) = split_port_mapping(text);
        let pairs = PortRange::parse(target).unwrap().map_to(PortRange::parse(published).ok())?;
        let show = |(target, host): (u16, Option<PortRange>)| match host {
            Some(host) => format!("{host}:{target}"),
            None => target.to_string(),
        };
        Some(pairs.map(show).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn ranges_map_one_to_one_or_offer_a_choice() {
        assert_eq!(pairs("80-81").unwrap(), "80 81");
        assert_eq!(pairs("[::1]:65534-65535:80-81").unwrap(), "65534:80 65535:81");
        assert_eq!(pairs("8000-8010:80").unwrap(), "8000-8010:80");
        assert_eq!(pairs("8000:80-81"), None);
        assert_eq!(pairs("8000-8002:80-81"), None);
    }

    #[test]
    fn invalid_ranges_say_what_is_wrong() {
        assert_eq!(PortRange::parse("80-70000"), Err(PortRangeError::NotAPort("70000")));
        assert_eq!(PortRange::parse(""), Err(PortRangeError::NotAPort("")));
        assert_eq!(PortRange::parse("90-80"), Err(PortRangeError::Backwards));
    }
}
