//! Draws `docs/benchmarks/ratios.svg` from the results in `target/bench.jsonl`.
//!
//! It shows every measurement that has a peer, so that no loss can be left out. Only the results of
//! the commit that was measured last count.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{Mode, write_or_check};

const WIDTH: f64 = 980.0;
const ROW_HEIGHT: f64 = 18.0;
const HEADER_HEIGHT: f64 = 48.0;
const LABELS_END: f64 = 560.0;
/// Where Shoal and its peer are equal.
const AXIS: f64 = 720.0;
/// The scale is logarithmic, so that twice as good and half as good are equally long.
const PIXELS_PER_DECADE: f64 = 100.0;
/// Longer bars are cut off, but keep their number.
const RATIO_MIN: f64 = 0.1;
const RATIO_MAX: f64 = 100.0;

#[derive(Debug, PartialEq)]
struct Comparison {
    label: String,
    /// Above 1, Shoal is better.
    ratio: f64,
}

pub(crate) fn run(root: &Path) -> Result<()> {
    let path = root.join("target/bench.jsonl");
    let results = std::fs::read_to_string(&path)
        .with_context(|| format!("cannot read {}: run `cargo xtask bench`", path.display()))?;

    let chart = draw(&comparisons(&results)?);
    write_or_check(&root.join("docs/benchmarks/ratios.svg"), &chart, Mode::Write)
}

/// Returns the latest result of each comparison, from Shoal's best to its worst.
fn comparisons(results: &str) -> Result<Vec<Comparison>> {
    let lines = results.lines().enumerate().map(|(index, line)| {
        serde_json::from_str(line).with_context(|| format!("line {} is not JSON", index + 1))
    });
    let results: Vec<Value> = lines.collect::<Result<_>>()?;
    let commit = results.last().map(|result| &result["commit"]);

    let current = results.iter().filter(|result| Some(&result["commit"]) == commit);
    let latest: BTreeMap<String, f64> = current.filter_map(label_and_ratio).collect();
    ensure!(!latest.is_empty(), "no result has a peer: run `cargo xtask bench`");

    let mut all =
        Vec::from_iter(latest.into_iter().map(|(label, ratio)| Comparison { label, ratio }));
    all.sort_by(|one, other| other.ratio.total_cmp(&one.ratio));
    Ok(all)
}

fn label_and_ratio(result: &Value) -> Option<(String, f64)> {
    let label = format!("{} (vs. {})", result["name"].as_str()?, result["peer_name"].as_str()?);
    let ours = result["ours"].as_f64()?;
    let peer = result["peer"].as_f64()?;

    // More is only better for rates.
    let ratio = if result["unit"].as_str()?.contains("/s") { ours / peer } else { peer / ours };
    (!ratio.is_nan()).then_some((label, ratio))
}

fn draw(comparisons: &[Comparison]) -> String {
    let height = HEADER_HEIGHT + ROW_HEIGHT * (comparisons.len() + 1) as f64;
    let mut parts = vec![
        format!(
            "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {WIDTH} {height}' \
             font-family='sans-serif' font-size='12'>"
        ),
        "<rect width='100%' height='100%' fill='white'/>".to_owned(),
        text(AXIS, 16.0, "middle", "Shoal is worse | Shoal is better"),
    ];

    for ratio in [RATIO_MIN, 1.0, 10.0, RATIO_MAX] {
        let x = position(ratio);
        parts.push(text(x, HEADER_HEIGHT - 12.0, "middle", &format!("{ratio}×")));
        parts.push(format!("<path d='M{x:.0} {HEADER_HEIGHT}V{height}' stroke='#ccc'/>"));
    }
    for (row, comparison) in comparisons.iter().enumerate() {
        parts.extend(bar(comparison, HEADER_HEIGHT + ROW_HEIGHT * row as f64));
    }

    parts.push("</svg>\n".to_owned());
    parts.join("\n")
}

fn bar(Comparison { label, ratio }: &Comparison, top: f64) -> [String; 3] {
    let end = position(*ratio);
    let colour = if *ratio >= 1.0 { "#2b6cb0" } else { "#dd6b20" };
    let number = if *ratio >= 10.0 { format!("{ratio:.0}×") } else { format!("{ratio:.2}×") };
    let left = end.min(AXIS);
    let width = (end - AXIS).abs();

    [
        text(LABELS_END, top + 13.0, "end", label),
        format!(
            "<rect x='{left:.1}' y='{}' width='{width:.1}' height='12' fill='{colour}'/>",
            top + 3.0
        ),
        text(end.max(AXIS) + 5.0, top + 13.0, "start", &number),
    ]
}

fn position(ratio: f64) -> f64 {
    AXIS + ratio.clamp(RATIO_MIN, RATIO_MAX).log10() * PIXELS_PER_DECADE
}

fn text(x: f64, y: f64, anchor: &str, content: &str) -> String {
    let content = content.replace('&', "&amp;").replace('<', "&lt;");
    format!("<text x='{x:.0}' y='{y}' text-anchor='{anchor}'>{content}</text>")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_chart_has_the_wins_and_losses_of_the_last_commit() {
        let results = [
            ("old", "gone", "ms", 1.0, Some(9.0)),
            ("new", "a <b> & c", "ms", 1.0, Some(3.0)),
            ("new", "a <b> & c", "ms", 2.0, Some(8.0)),
            ("new", "writes", "1/s", 2.0, Some(8.0)),
            ("new", "tunnel", "Gb/s/core", 4.0, Some(2.0)),
            ("new", "alone", "s", 1.0, None),
        ];
        let lines = results.map(|(commit, name, unit, ours, peer)| {
            let result = json!({
                "commit": commit, "name": name, "unit": unit, "ours": ours,
                "peer": peer, "peer_name": peer.map(|_| "etcd"),
            });
            result.to_string()
        });

        let chart = draw(&comparisons(&lines.join("\n")).unwrap());
        let document = roxmltree::Document::parse(&chart).unwrap();
        let texts = document.descendants().filter(|node| node.has_tag_name("text"));
        let rows: Vec<&str> = texts.skip(5).filter_map(|node| node.text()).collect();
        let expected = [
            ["a <b> & c (vs. etcd)", "4.00×"],
            ["tunnel (vs. etcd)", "2.00×"],
            ["writes (vs. etcd)", "0.25×"],
        ];
        assert_eq!(rows, expected.concat());
        assert!(comparisons("").is_err() && comparisons("{").is_err());
    }
}
