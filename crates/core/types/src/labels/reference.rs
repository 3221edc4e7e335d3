//! Writes the tables of the manual's reference of labels, for `cargo xtask docs`.

use super::{Label, LabelSection, all};

/// Returns the page with a current table after each line `<!-- labels: SECTION -->`.
#[must_use]
pub fn fill_reference(page: &str) -> String {
    let mut result = String::new();
    let mut lines = page.lines().peekable();
    while let Some(line) = lines.next() {
        result += &format!("{line}\n");
        let marker = line.strip_prefix("<!-- labels: ").and_then(|it| it.strip_suffix(" -->"));
        let Some(section) = marker else { continue };

        while lines.next_if(|it| it.is_empty() || it.starts_with('|')).is_some() {}
        result += &format!("\n{}", table(section));
        result += if lines.peek().is_some() { "\n" } else { "" };
    }
    result
}

fn section_of(label: &Label) -> &'static str {
    match label.section() {
        LabelSection::Services => "services",
        LabelSection::Http => "http",
        LabelSection::Volumes => "volumes",
        LabelSection::Nodes => "nodes",
        LabelSection::Cluster => "cluster",
        LabelSection::Reserved => "reserved",
    }
}

fn table(section: &str) -> String {
    let heading = ["Label", "Set on", "Value", "Takes `off`", "`shoal` equivalent"];
    let rows: Vec<_> = all().filter(|label| section_of(label) == section).map(cells).collect();

    // A column that is the same in every row says nothing.
    let varies = |column: &usize| rows.iter().any(|row| row[*column] != rows[0][*column]);
    let columns: Vec<usize> = (0..heading.len()).filter(varies).collect();
    let line = |row: &[String; 5]| {
        let cells: Vec<&str> = columns.iter().map(|column| row[*column].as_str()).collect();
        format!("| {} |\n", cells.join(" | "))
    };
    let head = [heading.map(str::to_owned), ["---"; 5].map(str::to_owned)];
    head.iter().chain(&rows).map(line).collect()
}

fn cells(label: &Label) -> [String; 5] {
    let name = match label.link {
        "" => format!("`{}`", label.shown_name()),
        link => format!("[`{}`]({link})", label.shown_name()),
    };
    let objects: Vec<&str> = label.objects.iter().map(|object| object.noun()).collect();
    let off = if label.takes_off() { "yes" } else { "" };
    let flag = if label.flag.is_empty() { String::new() } else { format!("`{}`", label.flag) };
    [name, objects.join(", "), label.help().to_owned(), off.to_owned(), flag]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_every_label_as_the_table_declares_it() {
        let page = concat!(
            include_str!("../../../../../docs/reference/labels.md"),
            "\n",
            include_str!("../../../../../docs/contributing/internal-labels.md"),
        );
        assert!(fill_reference(page) == page, "the page is stale: run `cargo xtask docs`");
        for label in all() {
            assert!(page.contains(&format!("| {} |", cells(label)[0])), "{}", label.name);
        }
    }
}
