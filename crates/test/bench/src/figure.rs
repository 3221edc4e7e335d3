//! One result of a benchmark. Smaller is better, unless the unit is a rate such as `1/s` or `Gb/s`.

/// Shoal's result, and that of the program it is compared with, if any.
#[derive(Debug, Clone, PartialEq)]
pub struct Figure {
    pub name: String,
    pub unit: &'static str,
    pub ours: f64,
    pub peer: Option<(f64, &'static str)>,
    pub rounds: usize,
}

/// `values` must not be empty.
pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[sorted.len() / 2]
}

/// `values` must not be empty.
pub(crate) fn p99(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[(sorted.len() - 1) * 99 / 100]
}

pub(crate) const MEBI: f64 = 1_048_576.0;
