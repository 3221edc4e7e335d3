//! Parses the `SHA256SUMS` file of a release.

use base::EncodingError;

/// Returns the digest as it is listed for the file `name`. A damaged one matches no file.
pub fn find_digest(sums: &[u8], name: &str) -> Result<Option<String>, EncodingError> {
    let text = base::decode_text(sums)?;
    let mut entries = text.lines().filter_map(parse_entry);
    let entry = entries.find(|(_, file)| file.trim_start_matches("./") == name);
    Ok(entry.map(|(digest, _)| digest.to_owned()))
}

/// Returns the digest and the file name from a line of `sha256sum`, with or without `--tag`.
fn parse_entry(line: &str) -> Option<(&str, &str)> {
    let line = line.trim();
    if let Some(tagged) = line.strip_prefix("SHA256 (") {
        return tagged.rsplit_once(") = ").map(|(file, digest)| (digest, file));
    }

    let (digest, file) = line.split_once([' ', '\t'])?;
    Some((digest, file.trim_start_matches([' ', '*'])))
}
