//! Reads nextest's JUnit report, and tells skipped tests from those that passed.

use anyhow::{Context, Result};
use roxmltree::{Document, Node};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) passed: usize,
    /// A line for each test, with the reason.
    pub(super) skipped: Vec<String>,
    /// A few lines for each test, with the start of its panic message.
    pub(super) failed: Vec<String>,
}

impl Report {
    pub(super) fn parse(xml: &str) -> Result<Self> {
        let document = Document::parse(xml).context("cannot read nextest's report")?;
        let mut report = Self::default();

        for test in document.descendants().filter(|node| node.has_tag_name("testcase")) {
            let name = ["classname", "name"].map(|key| test.attribute(key).unwrap_or("")).join(" ");
            let child = |tag: &str| test.children().find(|node| node.has_tag_name(tag));

            if let Some(failure) = child("failure").or_else(|| child("error")) {
                report.failed.push(format!("failed: {name}\n{}", excerpt(failure)));
            } else if let Some(reason) = child("system-err").and_then(skip_reason) {
                report.skipped.push(format!("skipped: {name}: {reason}\n"));
            } else {
                report.passed += 1;
            }
        }
        Ok(report)
    }
}

/// Finds the line that `testkit::skip` prints.
fn skip_reason<'a>(output: Node<'a, '_>) -> Option<&'a str> {
    output.text()?.lines().find_map(|line| line.strip_prefix("SKIPPED: "))
}

fn excerpt(failure: Node<'_, '_>) -> String {
    let text = failure.text().or_else(|| failure.attribute("type")).unwrap_or("");
    text.lines().take(EXCERPT_LINES).map(|line| format!("  {line:.EXCERPT_WIDTH$}\n")).collect()
}

const EXCERPT_LINES: usize = 8;
const EXCERPT_WIDTH: usize = 500;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skipped_test_does_not_count_as_passed_and_does_not_hide_a_failure() {
        let xml = "<testsuites><testsuite>\
            <testcase classname='store' name='a'><system-err>noise</system-err></testcase>\
            <testcase classname='store' name='b'>\
              <system-err>noise\nSKIPPED: no IPv6\nSKIPPED: no root</system-err></testcase>\
            <testcase classname='store' name='c'><failure type='exit'>1 &lt; 2</failure>\
              <system-err>SKIPPED: no root</system-err></testcase>\
            <testcase classname='store' name='d'><failure type='test timeout'/></testcase>\
            </testsuite></testsuites>";

        let report = Report::parse(xml).unwrap();

        assert_eq!(report.passed, 1);
        assert_eq!(report.skipped, ["skipped: store b: no IPv6\n"]);
        assert_eq!(
            report.failed,
            ["failed: store c\n  1 < 2\n", "failed: store d\n  test timeout\n"]
        );
    }
}
