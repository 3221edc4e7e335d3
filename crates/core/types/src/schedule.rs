//! Parses five-field cron schedules and computes their next run in a time zone.
//!
//! The time zone database is compiled in, so all managers compute the same time.

use base::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;

/// A cron schedule, with each field as a bit set.
#[derive(Clone, Debug, PartialEq)]
pub struct Schedule {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// Days of the month, or of the week, are not all.
    by_day: bool,
    by_weekday: bool,
    zone: TimeZone,
}

impl Schedule {
    /// Parses `minute hour day month weekday`, or a shortcut such as `@daily`. The default zone is
    /// UTC.
    ///
    /// # Errors
    /// Says what is wrong, for a user.
    pub fn parse(text: &str, zone: &str) -> Result<Self, String> {
        let zone = if zone.is_empty() { "UTC" } else { zone };
        let zone = TimeZone::get(zone).map_err(|_| {
            format!("`{zone}` is not a time zone: use a value such as Europe/Berlin or UTC")
        })?;
        let words = SHORTCUTS.iter().find(|(word, _)| text.trim().eq_ignore_ascii_case(word));
        let fields: Vec<&str> =
            words.map_or(text, |(_, fields)| fields).split_whitespace().collect();
        let [minute, hour, day, month, weekday] = fields.as_slice() else {
            return Err(format!(
                "`{text}` has {} fields: use minute hour day month weekday, such as 0 3 * * *",
                fields.len()
            ));
        };
        let mut weekdays = parse_field(weekday, (0, 7), DAYS, "weekday")?;
        // Sunday has two numbers.
        weekdays |= weekdays >> 7 & 1;
        let schedule = Self {
            minutes: parse_field(minute, (0, 59), &[], "minute")?,
            hours: parse_field(hour, (0, 23), &[], "hour")?,
            days: parse_field(day, (1, 31), &[], "day")?,
            months: parse_field(month, (1, 12), MONTHS, "month")?,
            weekdays,
            by_day: !day.starts_with(['*', '?']),
            by_weekday: !weekday.starts_with(['*', '?']),
            zone,
        };
        let days = Date::constant(1970, 1, 1).series(jiff::Span::new().days(1));
        match days.take(DAYS_AHEAD_MAX as usize).any(|date| schedule.has_day(date)) {
            true => Ok(schedule),
            false => Err(format!("`{text}` would never run: there is no such day")),
        }
    }

    /// The first run strictly after `after`. A time that daylight saving skips is shifted by the
    /// length of the gap. A time that occurs twice runs once, unless the schedule runs every hour.
    #[must_use]
    pub fn next_after(&self, after: Timestamp) -> Option<Timestamp> {
        let begin = jiff::Timestamp::from_millisecond(i64::try_from(after.0).ok()?).ok()?;
        let local = self.zone.to_datetime(begin);
        let mut date = local.date();
        // Unless the clocks change nearby, times are in order, so the first match is right.
        if self.has_day(date) && self.is_steady_around(begin) {
            let mut later = self.times_of(date, (local.hour(), local.minute()));
            if let Some(at) = later.find(|at| *at > after) {
                return Some(at);
            }
            date = date.tomorrow().ok()?;
        }
        for _ in 0..DAYS_AHEAD_MAX {
            if self.has_day(date)
                && let Some(at) = self.times_of(date, (0, 0)).filter(|at| *at > after).min()
            {
                return Some(at);
            }
            date = date.tomorrow().ok()?;
        }
        None
    }

    /// As in cron, if both day fields are restricted, either may match.
    fn has_day(&self, date: Date) -> bool {
        let is_in = |set: u64, number: i8| set >> number & 1 == 1;
        let day = is_in(self.days, date.day());
        let weekday = is_in(self.weekdays, date.weekday().to_sunday_zero_offset());
        is_in(self.months, date.month())
            && if self.by_day && self.by_weekday { day || weekday } else { day && weekday }
    }

    fn is_steady_around(&self, time: jiff::Timestamp) -> bool {
        let margin = jiff::SignedDuration::from_hours(72);
        let (Ok(from), Ok(to)) = (time.checked_sub(margin), time.checked_add(margin)) else {
            return false;
        };
        self.zone.following(from).next().is_none_or(|change| change.timestamp() > to)
    }

    /// The times of a day, beginning at that hour and minute.
    fn times_of(&self, date: Date, from: (i8, i8)) -> impl Iterator<Item = Timestamp> {
        let numbers = |set: u64| (0..60_i8).filter(move |number| set >> number & 1 == 1);
        let every_hour = self.hours == (1 << 24) - 1;
        let at = move |(hour, minute): (i8, i8)| {
            let local = self.zone.to_ambiguous_timestamp(date.at(hour, minute, 0, 0));
            let first = local.compatible().ok();
            let second = local.later().ok().filter(|_| every_hour);
            [first, second].into_iter().flatten().map(jiff::Timestamp::as_millisecond)
        };
        numbers(self.hours)
            .filter(move |hour| *hour >= from.0)
            .flat_map(move |hour| numbers(self.minutes).map(move |minute| (hour, minute)))
            .filter(move |time| *time >= from)
            .flat_map(at)
            .filter_map(|millis| u64::try_from(millis).ok().map(Timestamp))
    }
}

/// `*`, `1,5-7`, `*/15`, `MON-FRI`.
fn parse_field(
    text: &str,
    (first, last): (u8, u8),
    names: &[&str],
    what: &str,
) -> Result<u64, String> {
    let wrong = || {
        format!(
            "`{text}` is not a valid cron {what}: use {first} to {last}, or a range such as \
             {first}-{last}/2"
        )
    };
    let number = |text: &str| -> Option<u8> {
        let named = names.iter().position(|name| text.eq_ignore_ascii_case(name));
        let number = match named {
            // Months begin at one, days of the week at zero.
            Some(at) => u8::try_from(at).ok()? + first,
            None => text.parse().ok()?,
        };
        (first..=last).contains(&number).then_some(number)
    };
    let mut found = 0;
    for part in text.split(',') {
        let (range, step) = part.split_once('/').unwrap_or((part, "1"));
        let step: u8 = step.parse().ok().filter(|step| *step > 0).ok_or_else(wrong)?;
        let (from, to) = match range.split_once('-') {
            _ if range == "*" || range == "?" => (first, last),
            Some((from, to)) => (number(from).ok_or_else(wrong)?, number(to).ok_or_else(wrong)?),
            None => {
                let from = number(range).ok_or_else(wrong)?;
                // `5/15` means `5-59/15`.
                (from, if part.contains('/') { last } else { from })
            }
        };
        if from > to {
            return Err(wrong());
        }
        (from..=to).step_by(step.into()).for_each(|number| found |= 1 << number);
    }
    Ok(found)
}

const SHORTCUTS: &[(&str, &str)] = &[
    ("@hourly", "0 * * * *"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@weekly", "0 0 * * 0"),
    ("@monthly", "0 0 1 * *"),
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
];
const DAYS: &[&str] = &["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"];
const MONTHS: &[&str] =
    &["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"];

/// 29 February is at most eight years away.
const DAYS_AHEAD_MAX: u32 = 8 * 366;

#[cfg(test)]
mod tests {
    use super::*;

    fn next(text: &str, zone: &str, after: &str) -> String {
        let after: jiff::Timestamp = after.parse().unwrap();
        let after = Timestamp(after.as_millisecond() as u64);
        let next = Schedule::parse(text, zone).unwrap().next_after(after).unwrap();
        jiff::Timestamp::from_millisecond(next.0 as i64).unwrap().to_string()
    }

    #[test]
    fn the_next_run_matches_cron() {
        for (text, after, expected) in [
            ("0 3 * * *", "2026-12-19T03:00:00Z", "2026-12-20T03:00:00Z"),
            ("*/15 * * * *", "2026-12-19T03:01:00Z", "2026-12-19T03:15:00Z"),
            ("5/20 9-17 * * MON-FRI", "2026-12-19T10:00:00Z", "2026-12-21T09:05:00Z"),
            ("0 0 13 * fri", "2026-12-19T00:00:00Z", "2026-12-25T00:00:00Z"),
            ("0 0 29 2 *", "2026-12-19T00:00:00Z", "2028-02-29T00:00:00Z"),
            ("0 12 * * 7", "2026-12-19T00:00:00Z", "2026-12-20T12:00:00Z"),
            ("@monthly", "2026-12-19T00:00:00Z", "2027-01-01T00:00:00Z"),
        ] {
            assert_eq!(next(text, "", after), expected, "{text}");
        }
    }

    #[test]
    fn daylight_saving_neither_skips_nor_repeats_a_run() {
        let berlin = "Europe/Berlin";
        // There is no 02:30 on that day, and two of them half a year later.
        assert_eq!(next("30 2 * * *", berlin, "2026-03-29T00:00:00Z"), "2026-03-29T01:30:00Z");
        assert_eq!(next("30 2 * * *", berlin, "2026-10-24T22:00:00Z"), "2026-10-25T00:30:00Z");
        assert_eq!(next("30 2 * * *", berlin, "2026-10-25T00:30:00Z"), "2026-10-26T01:30:00Z");
        assert_eq!(next("30 * * * *", berlin, "2026-10-25T00:30:00Z"), "2026-10-25T01:30:00Z");
    }

    #[test]
    fn invalid_schedules_explain_the_syntax() {
        for (text, zone, words) in [
            ("* * * *", "", "4 fields"),
            ("60 * * * *", "", "not a valid cron minute: use 0 to 59"),
            ("* * 0 * *", "", "day"),
            ("5-3 * * * *", "", "minute"),
            ("*/0 * * * *", "", "minute"),
            ("0 0 31 2 *", "", "would never run"),
            ("@daily", "Berlin", "Europe/Berlin"),
        ] {
            let error = Schedule::parse(text, zone).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }
}
