//! Decides when a certificate is issued, renewed, tried again or removed.

use base::{Millis, Timestamp};
use types::web::WebSettings;
use types::{IssuedPair, SecretOrConfigId, WebCertificate};

const MINUTE: u64 = 60_000;
/// The waits after each failure in a row. Let's Encrypt allows five failed checks an hour.
const RETRY_WAITS: [Millis; 4] =
    [Millis(MINUTE), Millis(5 * MINUTE), Millis(30 * MINUTE), Millis(360 * MINUTE)];
/// How long before it expires a certificate from a secret is reported.
const SECRET_NOTICE: Millis = Millis(14 * 24 * 60 * MINUTE);
/// The longest `Retry-After` that is honoured. Let's Encrypt counts certificates by the week.
const CA_WAIT_MAX: Millis = Millis(7 * 24 * 60 * MINUTE);
const ERROR_CHARS_MAX: usize = 500;

/// Where a name's certificate should come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WantedCertificate {
    ClusterCa,
    Acme,
    /// `found` has the secret's ID and the version of its content.
    Secret {
        name: String,
        found: Option<(SecretOrConfigId, u64)>,
    },
}

impl WantedCertificate {
    /// Identifies the source, so that any change to it causes a new attempt.
    #[must_use]
    pub fn request(&self, settings: &WebSettings) -> String {
        match self {
            Self::ClusterCa => IssuedPair::CLUSTER.to_owned(),
            Self::Acme => {
                let options = [&settings.acme_eab.0, &settings.acme_profile.0];
                let words = settings.acme_urls.iter().chain(options).filter(|it| !it.is_empty());
                format!("acme {}", words.cloned().collect::<Vec<_>>().join(" "))
            }
            Self::Secret { found: Some((id, version)), .. } => format!("secret {id} {version}"),
            Self::Secret { name, found: None } => format!("secret {name}"),
        }
    }
}

/// Returns when the next attempt for this request is due.
///
/// A change to the list of CAs doesn't replace a certificate whose CA is still in it.
#[must_use]
pub(crate) fn due(record: Option<&WebCertificate>, request: &str) -> Timestamp {
    let is_satisfied = |record: &WebCertificate| {
        let mut listed = request.strip_prefix("acme ").unwrap_or_default().split(' ');
        let is_imported = record.current.issuer == IssuedPair::IMPORTED;
        record.request.starts_with("acme ")
            && record.failures == 0
            && listed.any(|url| url == record.current.issuer || is_imported && !url.is_empty())
    };
    let current = record.filter(|record| record.request == request || is_satisfied(record));
    current.map_or(Timestamp::ZERO, |record| record.due)
}

/// Returns when the record of a name that is no longer served is removed.
///
/// A certificate from ACME is kept while it is valid, because CAs limit how often a name can get
/// one, and stacks are often removed and deployed again.
#[must_use]
pub(crate) fn removal_time(record: &WebCertificate) -> Timestamp {
    if record.current.is_from_acme() { record.current.not_after } else { Timestamp::ZERO }
}

/// Returns the record after a successful attempt.
///
/// Renewal is due after two thirds of the lifetime, since CAs keep shortening it.
#[must_use]
pub fn succeeded(record: &WebCertificate, current: IssuedPair, now: Timestamp) -> WebCertificate {
    let mut margin = Millis(current.not_after.since(current.not_before).0 / 3);
    let is_from_secret = current.issuer == IssuedPair::SECRET;
    if is_from_secret {
        margin = margin.min(SECRET_NOTICE);
    }
    let due = current.not_after - margin;
    let renewed = WebCertificate {
        name: record.name.clone(),
        request: record.request.clone(),
        current,
        due,
        ..WebCertificate::default()
    };
    match (due <= now, is_from_secret) {
        (true, true) => {
            let record = WebCertificate { failures: record.failures, ..renewed };
            failed(&record, "update its secret with a newer certificate", now)
        }
        // A wrong clock must not turn into a stream of orders.
        (true, false) => WebCertificate { due: now + RETRY_WAITS[2], ..renewed },
        (false, _) => renewed,
    }
}

/// Returns the record after a failed attempt. It keeps its current certificate.
#[must_use]
pub fn failed(record: &WebCertificate, error: &str, now: Timestamp) -> WebCertificate {
    let wait = RETRY_WAITS[(record.failures as usize).min(RETRY_WAITS.len() - 1)];
    // The text may come from a remote server, and is shown in terminals.
    let printable = error.chars().map(|it| if it.is_control() { ' ' } else { it });
    WebCertificate {
        due: now + wait,
        failures: record.failures.saturating_add(1),
        error: printable.take(ERROR_CHARS_MAX).collect(),
        order: None,
        awaits_port: false,
        ..record.clone()
    }
}

/// Returns the record after an attempt that lost contact with the CA. The CA may have issued the
/// certificate already, so its second attempt continues the same order.
#[must_use]
pub fn interrupted(record: &WebCertificate, error: &str, now: Timestamp) -> WebCertificate {
    let order = record.order.clone().filter(|_| record.failures.is_multiple_of(2));
    WebCertificate { order, ..failed(record, error, now) }
}

/// Chooses the CA for the next order. Each gets two attempts, and then it is the next one's turn.
#[must_use]
pub fn directory<'a>(settings: &'a WebSettings, record: &WebCertificate) -> Option<&'a str> {
    let turn = (record.failures as usize / 2).checked_rem(settings.acme_urls.len())?;
    Some(&settings.acme_urls[turn])
}

/// Like [`directory`], but passes over a CA that has asked to wait, if there is another one.
#[must_use]
pub fn open_directory<'a>(
    settings: &'a WebSettings,
    record: &WebCertificate,
    now: Timestamp,
) -> Option<&'a str> {
    let preferred = directory(settings, record)?;
    let all = std::iter::once(preferred).chain(settings.acme_urls.iter().map(String::as_str));
    all.min_by_key(|url| wait_end(record, url).max(now))
}

fn wait_end(record: &WebCertificate, directory: &str) -> Timestamp {
    record.ca_waits.iter().find(|it| it.0 == directory).map_or(Timestamp::ZERO, |it| it.1)
}

/// Records a CA's `Retry-After`.
pub fn note_wait(record: &mut WebCertificate, directory: &str, wait: Millis, now: Timestamp) {
    record.ca_waits.retain(|it| it.0 != directory);
    record.ca_waits.push((directory.to_owned(), now + wait.min(CA_WAIT_MAX)));
}

/// Postpones the next attempt until some CA is willing to take it.
pub fn honour_waits(record: &mut WebCertificate, settings: &WebSettings) {
    let first = settings.acme_urls.iter().map(|url| wait_end(record, url)).min();
    record.due = record.due.max(first.unwrap_or_default());
    if record.order.as_ref().is_some_and(|it| wait_end(record, &it.directory) > record.due) {
        record.order = None;
    }
}

/// Adds the end of each CA's `Retry-After` to the error of an attempt that has just failed.
pub fn describe_waits(record: &mut WebCertificate, now: Timestamp) {
    let waits = record.ca_waits.iter().filter(|it| it.1 > now);
    record.error.extend(waits.map(|(ca, end)| format!("; {ca} has asked to wait until {end}")));
}

/// Returns the record with which a changed request starts. It is due at once, unless every CA has
/// asked to wait.
#[must_use]
pub fn restarted(
    known: WebCertificate,
    wanted: &WantedCertificate,
    settings: &WebSettings,
    now: Timestamp,
) -> WebCertificate {
    let mut record = WebCertificate {
        name: known.name,
        current: known.current,
        request: wanted.request(settings),
        ..WebCertificate::default()
    };
    if *wanted == WantedCertificate::Acme {
        record.ca_waits = known.ca_waits;
        honour_waits(&mut record, settings);
    }

    if record.due > now {
        record.failures = known.failures;
        record.error = known.error;
    }
    record
}

/// Chooses a time in the renewal window that the CA suggests (RFC 9773). The certificate takes the
/// place of a random number, so every check and every leader choose the same time.
#[must_use]
pub fn time_in_window(pair: &IssuedPair, start: Timestamp, end: Timestamp) -> Option<Timestamp> {
    let hash = pair.chain.bytes().fold(0_u64, |sum, it| sum.wrapping_mul(31) ^ u64::from(it));
    let chosen = start + Millis(hash.checked_rem(end.since(start).0)?);
    // Whatever the CA says, there must be time left to try again.
    Some(chosen.min(pair.not_after - Millis(pair.not_after.since(pair.not_before).0 / 10)))
}

/// Returns `true` if the next order should use a DNS challenge. Only a wildcard needs one, but it
/// is also tried after a failure, in case port 80 can't be reached.
#[must_use]
pub fn uses_dns(record: &WebCertificate, has_hook: bool) -> bool {
    record.name.starts_with('*') || has_hook && record.failures % 2 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 60 * MINUTE;

    fn pair(issuer: &str, days: u64) -> IssuedPair {
        IssuedPair { issuer: issuer.into(), not_after: Timestamp(days * DAY), ..Default::default() }
    }

    #[test]
    fn retry_after_only_holds_back_the_ca_that_sent_it() {
        let settings =
            WebSettings { acme_urls: vec!["a".into(), "b".into()], ..Default::default() };
        let mut record = failed(&WebCertificate::default(), "limited", Timestamp::ZERO);
        for (ca, wait, due, next) in [("a", DAY, MINUTE, "b"), ("b", u64::MAX, DAY, "a")] {
            note_wait(&mut record, ca, Millis(wait), Timestamp::ZERO);
            honour_waits(&mut record, &settings);
            assert_eq!(record.due, Timestamp(due));
            assert_eq!(open_directory(&settings, &record, record.due), Some(next));
        }
    }

    #[test]
    fn retry_after_is_shown_and_outlasts_a_change_of_settings() {
        let now = Timestamp::ZERO;
        let mut known = failed(&WebCertificate::default(), "limited", now);
        note_wait(&mut known, "a", Millis(DAY), now);
        describe_waits(&mut known, now);
        assert!(known.error.ends_with(&format!("until {}", Timestamp(DAY))));

        for (urls, due, next) in [("a", DAY, "a"), ("a,b", 0, "b")] {
            let acme_urls = urls.split(',').map(str::to_owned).collect();
            let settings = WebSettings { acme_urls, ..Default::default() };
            let record = restarted(known.clone(), &WantedCertificate::Acme, &settings, now);
            assert_eq!(record.due, Timestamp(due));
            assert_eq!(record.error.is_empty(), due == 0);
            assert_eq!(open_directory(&settings, &record, now), Some(next));
        }
    }

    #[test]
    fn a_suggested_window_is_used_unless_it_is_empty_or_too_late() {
        let pair = IssuedPair { chain: "any certificate".into(), ..pair("https://a", 90) };
        let day = |(start, end): (u64, u64)| {
            time_in_window(&pair, Timestamp(start * DAY), Timestamp(end * DAY)).map(|it| it.0 / DAY)
        };
        assert_eq!([(5, 6), (95, 96), (5, 5), (6, 5)].map(day), [Some(5), Some(81), None, None]);
    }

    #[test]
    fn renewal_follows_the_lifetime() {
        let record = WebCertificate { failures: 3, error: "old".into(), ..Default::default() };
        for (issuer, days, due) in
            [("https://ca", 90, 60), ("https://ca", 6, 4), ("secret", 90, 76)]
        {
            let next = succeeded(&record, pair(issuer, days), Timestamp::ZERO);
            assert_eq!((next.due, next.failures, &*next.error), (Timestamp(due * DAY), 0, ""));
        }
        let late = Timestamp(80 * DAY);
        assert!(succeeded(&record, pair("secret", 90), late).error.contains("update its secret"));
        assert!(succeeded(&record, pair("https://ca", 90), late).due > late);
    }

    #[test]
    fn failures_keep_the_certificate_and_stay_within_the_hourly_limit() {
        let mut record = WebCertificate { current: pair("https://ca", 90), ..Default::default() };
        while record.due < Timestamp(60 * MINUTE) {
            record = failed(&record, "no\nresponse", record.due);
        }
        assert_eq!((record.failures, record.error.as_str()), (4, "no response"));
        assert_eq!(record.current, pair("https://ca", 90));
        assert_eq!(due(Some(&record), "another source"), Timestamp::ZERO);
    }

    #[test]
    fn the_second_ca_takes_over_after_two_failures() {
        let settings =
            WebSettings { acme_urls: vec!["a".into(), "b".into()], ..Default::default() };
        let after =
            |failures| directory(&settings, &WebCertificate { failures, ..Default::default() });
        assert_eq!([0, 1, 2, 3, 4].map(after).map(Option::unwrap), ["a", "a", "b", "b", "a"]);
    }

    #[test]
    fn a_certificate_is_kept_while_its_ca_is_listed() {
        let first = WebCertificate { request: "acme https://a".into(), ..Default::default() };
        let record = succeeded(&first, pair("https://a", 90), Timestamp::ZERO);
        assert_eq!(due(Some(&record), "acme https://b https://a"), Timestamp(60 * DAY));
        assert_eq!(due(Some(&record), "acme https://b"), Timestamp::ZERO);
    }

    #[test]
    fn an_interrupted_order_is_continued_once_after_a_wait() {
        let order = types::AcmeOrder {
            directory: "https://a".into(),
            url: "https://a/order".into(),
            key: types::RedactedString("key".into()),
            challenge: None,
        };
        let record = WebCertificate { order: Some(order), ..Default::default() };
        let first = interrupted(&record, "timed out", Timestamp::ZERO);
        assert_eq!((&first.order, due(Some(&first), "")), (&record.order, Timestamp(MINUTE)));
        assert_eq!(interrupted(&first, "timed out", first.due).order, None);
    }
}
