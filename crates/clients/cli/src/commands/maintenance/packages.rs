//! Reads and checks the files of a release before any node receives them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;
use maintenance::{PACKAGE_BYTES_MAX, Package, find_digest};
use sha2::{Digest as _, Sha256};

use crate::error::CliError;

pub(super) type PackageFiles = BTreeMap<Package, Bytes>;

pub(super) fn read(paths: &[PathBuf]) -> Result<PackageFiles, CliError> {
    let mut files = PackageFiles::new();
    for path in paths {
        let invalid = |reason: &str| CliError::usage(&path.display().to_string(), reason);
        let content = read_regular(path).map_err(|error| invalid(&error.to_string()))?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let Some(package) = Package::named(&name, hex::encode(Sha256::digest(&content))) else {
            return Err(invalid("not a .tar.gz, .deb or .rpm with an architecture in its name"));
        };

        let listed = listed_digest(&path.with_file_name("SHA256SUMS"), &name)
            .map_err(|error| invalid(&format!("cannot read the SHA256SUMS next to it: {error}")))?;
        if listed.is_some_and(|digest| !digest.eq_ignore_ascii_case(&package.sha256)) {
            return Err(invalid("it doesn't match the SHA256SUMS next to it: download it again"));
        }
        if files
            .keys()
            .any(|it| it.format == package.format && it.architecture == package.architecture)
        {
            return Err(invalid("pass only one file for each architecture and format"));
        }
        files.insert(package, content.into());
    }
    Ok(files)
}

fn read_regular(path: &Path) -> io::Result<Vec<u8>> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() || !(1..=PACKAGE_BYTES_MAX).contains(&metadata.len()) {
        return Err(io::Error::other("not a regular file between 1 byte and 1 GiB"));
    }
    fs::read(path)
}

fn listed_digest(sums: &Path, name: &str) -> io::Result<Option<String>> {
    if !sums.exists() {
        return Ok(None);
    }
    find_digest(&read_regular(sums)?, name)
        .map_err(|reason| io::Error::other(format!("it {reason}")))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_file_gets_its_own_digest_in_every_format_and_encoding(
            name in "[a-z][a-zä0-9 ()._-]{0,20}\\.deb",
            digest in "[0-9a-f]{64}",
            separator in "(  | \\*|\t)(\\./)?",
            noise in "[A-Z0-9 ()=*ä\n]{0,80}",
            end in "\r?\n",
        ) {
            let others = format!("{noise}{end}00  ../{name}{end}00  {name}.sig{end}");
            prop_assert_eq!(find_digest(others.as_bytes(), &name).unwrap(), None);

            let plain = format!("{digest}{separator}{name}");
            for line in [plain, format!("SHA256 ({name}) = {digest}")] {
                let text = format!("{others}{line}{end}");
                let marked = format!("\u{feff}{line}{end}{others}");
                let wide: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
                for sums in [text.into_bytes(), marked.into_bytes(), wide] {
                    prop_assert_eq!(find_digest(&sums, &name).unwrap(), Some(digest.clone()));
                }
            }
        }
    }

    #[test]
    fn misnamed_ambiguous_and_damaged_packages_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["shoal_1_amd64.deb", "shoal_2_amd64.deb", "shoal.zip"];
        let paths = paths.map(|name| dir.path().join(name));
        paths.iter().for_each(|path| fs::write(path, "content").unwrap());
        assert!(read(&paths[..2]).unwrap_err().message.contains("only one file"));
        assert!(read(&paths[2..]).unwrap_err().message.contains("architecture in its name"));

        let digest = hex::encode(Sha256::digest(b"content"));
        let sums = format!("\u{feff}{digest}  shoal_1_amd64.deb\r\n00 *./shoal_2_amd64.deb\r\n");
        fs::write(dir.path().join("SHA256SUMS"), sums).unwrap();
        assert_eq!(read(&paths[..1]).unwrap().len(), 1);
        assert!(read(&paths[1..2]).unwrap_err().message.contains("doesn't match"));
    }
}
