//! Prints a list of objects as `--format` and `--quiet` ask: a table, JSON, a template or IDs. A
//! table has its header even when it is empty.

use std::io::Write;

use serde_json::{Map, Value as Json};

use super::table::align;
use super::template::Template;
use crate::args::ListFormat;
use crate::error::CliError;

/// The fields of one object, by the names that templates use.
pub(crate) type Row = Map<String, Json>;

/// The fields of a JSON object as a row.
pub(crate) fn row_of(object: Json) -> Row {
    match object {
        Json::Object(row) => row,
        _ => Row::new(),
    }
}

/// How one kind of object is listed.
pub(crate) struct ListLayout {
    /// The default format, after the word `table`.
    pub(crate) table: &'static str,
    /// Field and head of each column that can be named.
    pub(crate) headers: &'static [(&'static str, &'static str)],
    /// The field that `--quiet` prints.
    pub(crate) id: &'static str,
}

impl ListLayout {
    /// Prints `rows` to standard output. Nothing is printed if the template is invalid.
    pub(crate) fn print(&self, format: &ListFormat, rows: &[Row]) -> Result<(), CliError> {
        let text = self.text(format, rows, &Row::new())?;
        Ok(std::io::stdout().lock().write_all(text.as_bytes())?)
    }

    /// The list as text; `heads` are those of fields that only this format has.
    pub(crate) fn text(
        &self,
        format: &ListFormat,
        rows: &[Row],
        heads: &Row,
    ) -> Result<String, CliError> {
        if format.quiet && format.format.is_none() {
            return Ok(rows.iter().map(|row| format!("{}\n", plain(row.get(self.id)))).collect());
        }
        let requested = format.format.as_deref().unwrap_or("table").trim();
        if requested == "json" {
            return Ok(rows.iter().map(|row| format!("{}\n", sorted(row))).collect());
        }
        match requested.strip_prefix("table") {
            Some("") => self.table_text(self.table, rows, heads),
            Some(rest) if rest.starts_with([' ', '\t']) => {
                self.table_text(rest.trim(), rows, heads)
            }
            _ => {
                let template = Template::parse(requested)?;
                let lines: Result<Vec<String>, CliError> =
                    rows.iter().map(|row| template.render(&Json::Object(row.clone()))).collect();
                Ok(lines?.iter().map(|line| format!("{line}\n")).collect())
            }
        }
    }

    fn table_text(&self, template: &str, rows: &[Row], heads: &Row) -> Result<String, CliError> {
        let template = Template::parse(template)?;
        // A field without a declared head, such as a number for scripts, goes by its name.
        let fields = rows.first().into_iter().flat_map(Row::keys);
        let named = fields.map(|field| (field.clone(), Json::from(field.to_uppercase())));
        let head = named.chain(self.head()).chain(heads.clone()).collect();
        let mut lines = vec![template.render(&Json::Object(head))?];
        for row in rows {
            lines.push(template.render(&Json::Object(row.clone()))?.replace('\n', " "));
        }
        Ok(align(&lines))
    }

    fn head(&self) -> Row {
        self.headers.iter().map(|(field, head)| ((*field).into(), Json::from(*head))).collect()
    }
}

fn plain(value: Option<&Json>) -> String {
    match value {
        Some(Json::String(text)) => text.clone(),
        Some(other) => other.to_string(),
        None => String::new(),
    }
}

/// JSON with its keys in order, as Go writes maps.
fn sorted(row: &Row) -> String {
    let mut pairs: Vec<(&String, &Json)> = row.iter().collect();
    pairs.sort_by_key(|(key, _)| *key);
    let sorted: Row = pairs.into_iter().map(|(key, value)| (key.clone(), value.clone())).collect();
    Json::Object(sorted).to_string()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const LIST: ListLayout = ListLayout {
        table: "{{.ID}}{{if .Self}} *{{else}}  {{end}}\t{{.Name}}",
        headers: &[("ID", "ID"), ("Name", "NAME"), ("Self", "")],
        id: "ID",
    };

    fn row(id: &str, name: &str, own: bool) -> Row {
        row_of(json!({ "Name": name, "ID": id, "Self": own }))
    }

    #[test]
    fn every_format() {
        let rows = [row("1", "web", true), row("2", "db", false)];
        for (format, quiet, expected) in [
            (None, false, "ID        NAME\n1 *       web\n2         db\n"),
            (None, true, "1\n2\n"),
            (Some("table {{.Name}}"), false, "NAME\nweb\ndb\n"),
            (Some("{{.Name}}!"), false, "web!\ndb!\n"),
            (Some("table"), false, "ID        NAME\n1 *       web\n2         db\n"),
            (
                Some("json"),
                false,
                "{\"ID\":\"1\",\"Name\":\"web\",\"Self\":true}\n\
                 {\"ID\":\"2\",\"Name\":\"db\",\"Self\":false}\n",
            ),
        ] {
            let format = ListFormat { format: format.map(str::to_owned), quiet };
            assert_eq!(LIST.text(&format, &rows, &Row::new()).unwrap(), expected, "{format:?}");
        }
        let empty = ListFormat { format: None, quiet: false };
        assert_eq!(LIST.text(&empty, &[], &Row::new()).unwrap(), "ID        NAME\n");
    }
}
