//! Parses environment variables and environment files. If a name appears twice, the later value
//! wins.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use crate::error::CliError;

/// Adds `entries` to `list`, replacing variables of the same name.
pub(crate) fn merge(list: &mut Vec<String>, entries: impl IntoIterator<Item = String>) {
    for entry in entries {
        let name = name_of(&entry).to_owned();
        match list.iter_mut().find(|old| name_of(old) == name) {
            Some(old) => *old = entry,
            None => list.push(entry),
        }
    }
}

pub(crate) fn name_of(entry: &str) -> &str {
    entry.split_once('=').map_or(entry, |(name, _)| name)
}

/// `NAME` alone takes the value of this process; a variable that is not set here is left out.
pub(crate) fn resolve(entry: &str) -> Option<String> {
    if entry.contains('=') {
        return Some(entry.to_owned());
    }
    crate::compose_files::process_environment().get(entry).map(|value| format!("{entry}={value}"))
}

/// The variables in the file `path`.
pub(crate) fn read(path: &Path) -> Result<Vec<String>, CliError> {
    Ok(read_entries("--env-file", path)?.iter().filter_map(|entry| resolve(entry)).collect())
}

/// The lines `NAME=VALUE` and `NAME` of the file that `option` names.
pub(crate) fn read_entries(option: &str, path: &Path) -> Result<Vec<String>, CliError> {
    let text = compose::dotenv::normalize(&read_text(option, path)?)
        .map_err(|source| CliError::usage(option, format!("{} {source}", path.display())))?;
    parse(&text).map_err(|(line, message)| {
        CliError::usage(option, format!("{} line {line}: {message}", path.display()))
    })
}

/// The text of a small file or pipe, in any encoding that editors save.
pub(crate) fn read_text(option: &str, path: &Path) -> Result<String, CliError> {
    let wrong = |message: String| CliError::usage(option, message);
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|source| wrong(format!("cannot read {}: {source}", path.display())))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(wrong(format!("{} is larger than 1 MiB", path.display())));
    }
    base::decode_document(&bytes).map_err(|source| wrong(format!("{} {source}", path.display())))
}

fn parse(text: &str) -> Result<Vec<String>, (usize, String)> {
    let mut found = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let name = name_of(line);
        if name.is_empty() {
            return Err((index + 1, "no variable name on this line".into()));
        }
        if name.contains(char::is_whitespace) {
            return Err((index + 1, format!("variable `{name}` contains whitespaces")));
        }
        found.push(line.to_owned());
    }
    Ok(found)
}

/// Larger than any environment that a kernel accepts with the default stack limit.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_variables_win() {
        let mut list = vec!["A=1".to_owned(), "B=2".to_owned()];
        merge(&mut list, ["B=3".to_owned(), "C=4".to_owned(), "C=5".to_owned()]);
        assert_eq!(list, ["A=1", "B=3", "C=5"]);
    }

    #[test]
    fn files() {
        let text = "# c\n\nA=1\n  B=x y \nNO_SUCH_VARIABLE_HERE\n";
        let file = tempfile::NamedTempFile::new().unwrap();
        for end in ["\n", "\r\n", "\r"] {
            std::fs::write(&file, text.replace('\n', end)).unwrap();
            assert_eq!(read(file.path()).unwrap(), ["A=1", "B=x y "], "{end:?}");
        }
        std::fs::write(&file, "\u{feff}A=1\n\u{feff}B=2\n\u{feff}").unwrap();
        assert_eq!(read(file.path()).unwrap(), ["A=1", "B=2"]);
        std::fs::write(&file, b"\xff\xfeA\0=\x001\0\n\0KEY=abc\n").unwrap();
        assert!(read(file.path()).unwrap_err().message.contains("another encoding"));

        assert_eq!(parse("A=1\n=x").unwrap_err().0, 2);
        assert_eq!(parse("A B=1").unwrap_err().0, 1);
    }
}
