//! The signals that a container can be sent, as Linux numbers them on every supported architecture.

pub(crate) const NAMES: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2",
    "PIPE", "ALRM", "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG",
    "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO", "PWR", "SYS",
];
/// The C library keeps the two real-time signals below this one for itself.
const REAL_TIME_MIN: i32 = 34;
const REAL_TIME_MAX: i32 = 64;

/// Parses a signal's number or name, with or without `SIG`.
#[must_use]
pub fn signal_number(text: &str) -> Option<i32> {
    if let Ok(number) = text.parse() {
        return (1..=REAL_TIME_MAX).contains(&number).then_some(number);
    }

    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let offset = |prefix: &str| name.strip_prefix(prefix)?.parse::<u8>().ok().map(i32::from);
    let real_time = match name {
        "RTMIN" => Some(REAL_TIME_MIN),
        "RTMAX" => Some(REAL_TIME_MAX),
        _ => offset("RTMIN+")
            .map(|offset| REAL_TIME_MIN + offset)
            .or_else(|| offset("RTMAX-").map(|offset| REAL_TIME_MAX - offset)),
    };
    let standard = || (1..).zip(NAMES).find(|(_, known)| *known == name).map(|(number, _)| number);
    real_time.filter(|number| (REAL_TIME_MIN..=REAL_TIME_MAX).contains(number)).or_else(standard)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_names_and_numbers() {
        for (text, number) in [
            ("TERM", Some(15)),
            ("SIGTERM", Some(15)),
            ("sigkill", Some(9)),
            ("SIGSYS", Some(31)),
            ("10", Some(10)),
            ("RTMIN+3", Some(37)),
            ("SIGRTMAX", Some(64)),
            ("SIGRTMAX-1", Some(63)),
            ("RTMIN+31", None),
            ("RTMAX-31", None),
            ("0", None),
            ("65", None),
            ("NOPE", None),
        ] {
            assert_eq!(signal_number(text), number, "{text}");
        }
    }
}
