//! The word of a holder: when it may answer the home, and when it may open its copy.
//!
//! Owns: the time that an answer promises. Does not know: rounds, files, or the managers.
//! Invariant: after the decision to open no answer is given, so that the home's lease runs out.

use base::Millis;
use types::volume_policy::WORD;

/// The promise not to open one copy. Times are those of `Clock::monotonic`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Word {
    until: Millis,
    is_closed: bool,
}

impl Word {
    /// Begins with a full promise: an earlier daemon may have given one a moment ago.
    #[must_use]
    pub fn new(now: Millis) -> Self {
        Self { until: Millis(now.0 + WORD.0), is_closed: false }
    }

    /// Renews the promise before an answer to the home; `false`: no answer may be given.
    #[must_use]
    pub fn give(&mut self, now: Millis) -> bool {
        if !self.is_closed {
            *self = Self::new(now);
        }
        !self.is_closed
    }

    /// Ends the answers, and returns from when on the copy may be opened.
    #[must_use]
    pub fn close(&mut self) -> Millis {
        self.is_closed = true;
        self.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_opens_a_whole_word_after_the_last_answer() {
        let mut word = Word::new(Millis(1_000));
        assert!(word.give(Millis(4_000)));
        assert_eq!(word.close(), Millis(19_750));
        assert!(!word.give(Millis(5_000)));
        assert_eq!(word.close(), Millis(19_750));
    }
}
