//! Packages a stand-in for the binary, and reads the result with each format's own tool.

use super::*;

/// Writes an executable shell script.
pub(super) fn write_script(path: &Path, body: &str) {
    // A child writes it: if this process did, a concurrent fork could keep it open for writing.
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"printf '#!/bin/sh\n%s\n' "$2" >"$1" && chmod +x "$1""#]);
    output_of(shell.arg("sh").arg(path).arg(body)).unwrap();
}

/// Writes a release into `dir/VERSION`. Its binary reports the cluster state in `/run/state`.
pub(super) fn fake_release(dir: &Path, version: &str) -> Vec<String> {
    let binary = dir.join(format!("shoal-{version}"));
    let body = format!(
        r#"case "$*" in
            --version) echo shoal {version} ;;
            completion*) echo "$2 script" ;;
            *LocalNodeState*) cat /run/state-{version} 2>/dev/null || cat /run/state ;;
        esac"#
    );
    write_script(&binary, &body);
    let output = dir.join(version);
    fs::create_dir(&output).unwrap();
    let work = tempfile::tempdir().unwrap();
    let root = crate::root().unwrap();
    write_all(&Release {
        root: &root,
        binary: &binary,
        architecture: Architecture::host().unwrap(),
        version,
        work: work.path(),
        output: &output,
    })
    .unwrap()
}

#[test]
fn all_formats_have_the_same_binary_and_are_listed_in_the_checksums() {
    let dir = tempfile::tempdir().unwrap();
    let names = fake_release(dir.path(), "1.2.3");
    let shell = |script: &str| {
        let mut shell = Command::new("sh");
        output_of(shell.args(["-ec", script]).current_dir(dir.path().join("1.2.3"))).unwrap()
    };
    assert_eq!(shell("sha256sum --check SHA256SUMS").lines().count(), names.len() - 1);
    let binary = fs::read_to_string(dir.path().join("shoal-1.2.3")).unwrap();
    for (unpack, prefix) in [
        ("tar -xzOf *.tar.gz --wildcards '*/FILE'", "/usr/local"),
        ("dpkg-deb --fsys-tarfile *.deb | tar -xO ./usr/FILE", "/usr"),
        ("rpm2cpio *.rpm | cpio -i --quiet --to-stdout ./usr/FILE", "/usr"),
    ] {
        assert_eq!(shell(&unpack.replace("FILE", "bin/shoal")), binary, "{unpack}");
        let unit = shell(&unpack.replace("FILE", "lib/systemd/system/shoal.service"));
        assert!(unit.contains(&format!("\nExecStart={prefix}/bin/shoal daemon\n")), "{unit}");
    }
    assert_eq!(shell("dpkg-deb -f *.deb Version Depends"), "Version: 1.2.3\nDepends: passwd\n");
    let query = "rpm --dbpath \"$PWD/db\" -qp --queryformat";
    assert_eq!(shell(&format!("{query} '%{{NAME}} %{{VERSION}}' *.rpm")), "shoal 1.2.3");
    let owners = shell(&format!("{query} '[%{{FILEUSERNAME}}\\n]' *.rpm | sort -u"));
    assert_eq!(owners, "root\n");
}

#[test]
fn versions_that_a_package_manager_rejects_are_rejected_early() {
    assert!(check_version("0.2.0~rc1+test").is_ok());
    for version in ["", "v1", "1-2", "1 2", "1/../2"] {
        assert!(check_version(version).is_err(), "{version}");
    }
}

#[test]
fn the_checksums_cover_the_packages_of_earlier_builds() {
    let dir = tempfile::tempdir().unwrap();
    for (name, content) in [("amd64.deb", "1"), ("arm64.deb", "2"), ("amd64.deb", "3")] {
        fs::write(dir.path().join(name), content).unwrap();
        write_checksums(dir.path(), &[name.to_owned()]).unwrap();
    }

    let mut check = Command::new("sha256sum");
    let checked = output_of(check.args(["--check", "SHA256SUMS"]).current_dir(dir.path()));
    assert_eq!(checked.unwrap().lines().count(), 2);
}
