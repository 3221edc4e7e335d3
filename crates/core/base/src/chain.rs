//! Formats an error and all its causes on one line.
//!
//! The `Display` of Shoal's errors never repeats its source, so each cause is printed once.

use std::error::Error;
use std::fmt::{self, Display, Formatter};

/// Displays `error` followed by its sources, separated by `: `.
#[must_use]
pub fn chain<'a>(error: &'a (dyn Error + 'static)) -> ErrorChain<'a> {
    ErrorChain(error)
}

/// Returns an error and everything that caused it, so that a caller can look for a type.
pub fn sources<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    let all = std::iter::successors(Some(error), |&error| {
        // The `source` of an I/O error skips the error that it wraps.
        match error.downcast_ref().and_then(std::io::Error::get_ref) {
            Some(wrapped) => Some(wrapped as &(dyn Error + 'static)),
            None => error.source(),
        }
    });
    all.take(DEPTH_MAX)
}

/// The adapter that [`chain`] returns.
pub struct ErrorChain<'a>(&'a (dyn Error + 'static));

impl Display for ErrorChain<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)?;
        let mut next = self.0.source();
        for _ in 0..DEPTH_MAX {
            let Some(source) = next else { break };
            write!(f, ": {source}")?;
            next = source.source();
        }
        Ok(())
    }
}

/// Longer chains are cut off, since they can only be a cycle or a bug.
const DEPTH_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("outer")]
    struct Outer(#[source] std::num::ParseIntError);

    #[test]
    fn all_causes_are_printed_on_one_line() {
        let outer = Outer("x".parse::<i32>().unwrap_err());
        assert_eq!(chain(&outer).to_string(), "outer: invalid digit found in string");
    }
}
