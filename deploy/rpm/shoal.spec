# `cargo xtask package` defines shoal_version, and shoal_tree with the files to package.

# The binary is already stripped, and must be identical in all packages.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_payload w6.gzdio
%global _binary_filedigest_algorithm 8

Name: shoal
Version: %{shoal_version}
Release: 1
Summary: Container cluster manager compatible with Docker and Swarm
License: Apache-2.0
AutoReqProv: no
Requires(post): coreutils, shadow-utils
Requires(preun): coreutils, sed
Recommends: ca-certificates

%description
Shoal runs containers and replicated services on one or many Linux hosts,
with rolling updates, overlay networks and a routing mesh. One binary is the
daemon, the command line and the container runtime.

%install
cp -a '%{shoal_tree}/.' '%{buildroot}'

%files
%defattr(-, root, root, -)
/usr/bin/shoal
/usr/lib/shoal
/usr/lib/systemd/system/*.service
/usr/share/bash-completion/completions/shoal
/usr/share/fish/vendor_completions.d/shoal.fish
/usr/share/zsh/site-functions/_shoal
%license /usr/share/licenses/shoal

%pre
# Its binary and units would take precedence over the package's.
if [ "$1" = 1 ] && [ -e /usr/local/lib/shoal/files ]; then
    echo "shoal: already installed from a tarball. Run '/usr/local/lib/shoal/install.sh uninstall --force' first." >&2
    exit 1
fi

%post
# $1 is the number of installed versions. Status 3 is only a warning.
if [ "$1" = 1 ]; then
    /usr/lib/shoal/lifecycle installed || [ $? = 3 ]
else
    /usr/lib/shoal/lifecycle upgraded || [ $? = 3 ]
fi

%preun
if [ "$1" = 0 ]; then
    /usr/lib/shoal/lifecycle removing || [ $? = 3 ]
fi

%postun
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
fi
