//! Generates names for services that were created without one. The store rejects a name that is
//! already taken.

/// Two words and a number, chosen by random bits.
#[must_use]
pub fn random_name(bits: u64) -> String {
    let pick = |words: &[&'static str], bits: u64| words[bits as usize % words.len()];
    let left = pick(ADJECTIVES, bits);
    let right = pick(FISH, bits >> 16);
    format!("{left}_{right}{}", (bits >> 32) % 100)
}

const ADJECTIVES: &[&str] = &[
    "agile", "brave", "bright", "calm", "clever", "eager", "fast", "gentle", "happy", "keen",
    "kind", "lively", "lucid", "nimble", "proud", "quick", "quiet", "silent", "smooth", "steady",
    "swift", "tidy", "warm", "wise",
];
const FISH: &[&str] = &[
    "anchovy", "barbel", "bream", "capelin", "carp", "cod", "dace", "garfish", "goby", "grayling",
    "haddock", "hake", "herring", "mackerel", "minnow", "perch", "pilchard", "roach", "salmon",
    "sardine", "shad", "smelt", "sprat", "tuna",
];
