//! Writes the tarball, the `.deb` and the `.rpm`. Each function returns the name of its file.

use std::fs;
use std::process::Command;

use anyhow::Result;

use super::Release;
use super::tree::{Layout, PackageTree};
use crate::output_of;

/// The tarball mirrors `/usr/local`, and lists its own files for `install.sh`.
pub(super) fn tarball(release: &Release<'_>) -> Result<String> {
    const MANIFEST: &str = "lib/shoal/files";
    let layout = Layout {
        prefix: "/usr/local",
        license: "share/doc/shoal/LICENSE",
        zsh_completion: "share/zsh/site-functions/_shoal",
    };
    let top = format!("shoal-{}-linux-{}", release.version, release.architecture.name());
    let mut tree = PackageTree::new(release.work.join(&top));
    tree.add_common_files(release, &layout, "")?;
    tree.copy(&release.root.join("deploy/install.sh"), "lib/shoal/install.sh", 0o755)?;
    let manifest = format!("{MANIFEST}\n{}\n", tree.files.join("\n"));
    tree.write(MANIFEST, 0o644, manifest.as_bytes())?;
    let name = format!("{top}.tar.gz");
    let mut tar = Command::new("tar");
    tar.args(["--sort=name", "--owner=root:0", "--group=root:0", "-czf"]);
    output_of(tar.arg(release.output.join(&name)).arg("-C").arg(release.work).arg(top))?;
    Ok(name)
}

pub(super) fn deb(release: &Release<'_>) -> Result<String> {
    let architecture = release.architecture.debian_name();
    let layout = Layout {
        prefix: "/usr",
        license: "share/doc/shoal/copyright",
        zsh_completion: "share/zsh/vendor-completions/_shoal",
    };
    let mut tree = PackageTree::new(release.work.join("deb"));
    tree.add_common_files(release, &layout, "usr/")?;
    let debian = release.root.join("deploy/debian");
    let control = fs::read_to_string(debian.join("control"))?
        .replace("@VERSION@", release.version)
        .replace("@ARCHITECTURE@", architecture)
        .replace("@KIB@", &tree.bytes.div_ceil(1024).to_string());
    tree.write("DEBIAN/control", 0o644, control.as_bytes())?;
    for script in ["preinst", "postinst", "prerm", "postrm"] {
        tree.copy(&debian.join(script), &format!("DEBIAN/{script}"), 0o755)?;
    }
    let name = format!("shoal_{}_{architecture}.deb", release.version);
    let mut dpkg = Command::new("dpkg-deb");
    // Debian 11's dpkg can't read zstd.
    dpkg.args(["--root-owner-group", "-Zgzip", "-z6", "--build"]);
    output_of(dpkg.arg(&tree.dir).arg(release.output.join(&name)))?;
    Ok(name)
}

pub(super) fn rpm(release: &Release<'_>) -> Result<String> {
    let layout = Layout {
        prefix: "/usr",
        license: "share/licenses/shoal/LICENSE",
        zsh_completion: "share/zsh/site-functions/_shoal",
    };
    let mut tree = PackageTree::new(release.work.join("rpm"));
    tree.add_common_files(release, &layout, "usr/")?;
    let name = format!("shoal-{}-1.{}.rpm", release.version, release.architecture.name());
    let mut rpmbuild = Command::new("rpmbuild");
    for definition in [
        format!("shoal_version {}", release.version),
        format!("shoal_tree {}", tree.dir.display()),
        format!("_topdir {}", release.work.join("rpmbuild").display()),
        format!("_dbpath {}", release.work.join("rpmdb").display()),
        format!("_rpmdir {}", release.output.display()),
        format!("_build_name_fmt {name}"),
        "_buildhost localhost".to_owned(),
    ] {
        rpmbuild.arg("--define").arg(definition);
    }
    rpmbuild.args(["--quiet", "--target", release.architecture.name(), "-bb"]);
    output_of(rpmbuild.arg(release.root.join("deploy/rpm/shoal.spec")))?;
    Ok(name)
}
