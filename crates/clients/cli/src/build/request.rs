//! The flags of a build, and the request they produce. Invalid flags are reported before the daemon
//! is contacted.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use buildkit::client::BuildOptions;
use buildkit::proto::Exporter;
use dockerfile::GitSource;
use tempfile::TempDir;
use types::{ImageName, SensitiveBytes, Ulimit};

use super::values::{self, STDOUT};
use crate::error::CliError;
use crate::flags::spec::environment;
use crate::flags::values::{parse_bytes, parse_label};

/// Options that `compose build` has too.
#[derive(clap::Args, Clone, Debug, Default)]
pub(crate) struct Overrides {
    /// Set a build argument; NAME alone takes the value from your environment
    #[arg(long, value_name = "NAME=VALUE")]
    pub(crate) build_arg: Vec<String>,
    /// Do not use the build cache
    #[arg(long)]
    pub(crate) no_cache: bool,
    /// Check the registries for newer base images
    #[arg(long)]
    pub(crate) pull: bool,
    /// Expose an SSH agent to RUN --mount=type=ssh: default, or ID=SOCKET
    #[arg(long, value_name = "AGENT")]
    pub(crate) ssh: Vec<String>,
    /// Memory limit for RUN instructions
    #[arg(short, long, value_name = "BYTES", value_parser = parse_bytes)]
    memory: Option<u64>,
    /// Check the Dockerfile without building; exit with code 1 if there are warnings
    #[arg(long, conflicts_with = "push")]
    pub(crate) check: bool,
}

#[derive(clap::Args, Debug, Default)]
pub(crate) struct Request {
    /// Name and tag for the image; can be repeated
    #[arg(short, long, value_name = "NAME[:TAG]")]
    pub(crate) tag: Vec<String>,
    /// Path to the Dockerfile, or - for standard input [default: Dockerfile in the context]
    #[arg(short, long, value_name = "FILE")]
    pub(crate) file: Option<String>,
    /// Build stage to build [default: the last stage]
    #[arg(long, value_name = "STAGE")]
    pub(crate) target: Option<String>,
    #[command(flatten)]
    pub(crate) overrides: Overrides,
    /// Check or describe the Dockerfile without building
    #[arg(long, value_parser = ["check", "outline", "targets"])]
    #[arg(conflicts_with_all = ["check", "push"])]
    pub(crate) call: Option<String>,
    /// Add a named build context: a directory, a URL, docker-image://IMAGE or oci-layout://DIR:TAG
    #[arg(long, value_name = "NAME=SOURCE", value_parser = values::parse_pair)]
    pub(crate) build_context: Vec<(String, String)>,
    /// Expose a secret to RUN --mount=type=secret: id=NAME,src=FILE or id=NAME,env=VARIABLE
    #[arg(long)]
    pub(crate) secret: Vec<String>,
    /// Set a label on the image
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) label: Vec<(String, String)>,
    /// Export the result instead of creating an image: a directory, - for a tar archive, or
    /// type=local|tar|docker|oci,dest=PATH
    #[arg(short, long, value_parser = values::parse_output)]
    pub(crate) output: Vec<Exporter>,
    /// Create an image on the node in addition to --output
    #[arg(long)]
    pub(crate) load: bool,
    /// Do not use the build cache for these stages
    #[arg(long, value_name = "STAGE", conflicts_with = "no_cache")]
    pub(crate) no_cache_filter: Vec<String>,
    /// Import a cache: type=local,src=DIR, a cache in a registry, or an image with an inline cache
    #[arg(long, value_name = "IMAGE")]
    pub(crate) cache_from: Vec<String>,
    /// Export the cache, as type=inline, type=registry,ref=NAME or type=local,dest=DIR; add
    /// mode=max for all stages
    #[arg(long, value_name = "CACHE")]
    pub(crate) cache_to: Vec<String>,
    /// Platforms of the image, such as linux/amd64,linux/arm64
    #[arg(long)]
    pub(crate) platform: Vec<String>,
    /// Network for RUN instructions: default, none or host
    #[arg(long)]
    pub(crate) network: Option<String>,
    /// Add an entry to /etc/hosts for RUN instructions
    #[arg(long, value_name = "NAME=ADDRESS", value_parser = values::parse_host)]
    pub(crate) add_host: Vec<String>,
    /// Grant the build an entitlement: network.host or security.insecure
    #[arg(long, value_name = "ENTITLEMENT", value_delimiter = ',')]
    pub(crate) allow: Vec<String>,
    /// Size of /dev/shm
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub(crate) shm_size: Option<u64>,
    /// Set a ulimit for RUN instructions, such as nofile=1024:2048
    #[arg(long, value_name = "LIMIT", value_parser = crate::flags::mounts::parse_ulimit)]
    pub(crate) ulimit: Vec<Ulimit>,
    /// Build context: a directory, the URL of a Git repository or an archive, or - to read an
    /// archive or a Dockerfile from standard input
    pub(crate) context: String,
    #[arg(skip)]
    pub(crate) inline_dockerfile: Option<String>,
    #[arg(skip)]
    pub(crate) secret_contents: Vec<(String, SensitiveBytes)>,
}

/// Temporary files that must live as long as the build.
#[derive(Default)]
pub(super) struct TempFiles {
    upload: Option<File>,
    dockerfile: Option<TempDir>,
}

impl Request {
    /// The frontend method to call instead of building, if any.
    pub(crate) fn call_method(&self) -> Option<&str> {
        let call = self.call.as_deref().or(self.overrides.check.then_some("check"))?;
        Some(if call == "check" { "lint" } else { call })
    }

    pub(crate) fn writes_to_stdout(&self) -> bool {
        self.output.iter().any(|item| item.attrs.get("dest").is_some_and(|dest| dest == STDOUT))
    }

    pub(super) fn options(&self) -> Result<(BuildOptions, TempFiles), CliError> {
        let mut options = BuildOptions {
            attrs: self.attrs(),
            secrets: parse_all("--secret", &self.secret, values::read_secret)?,
            agents: parse_all("--ssh", &self.overrides.ssh, values::find_agent)?,
            entitlements: self.allow.clone(),
            exporters: self.exporters()?,
            ..BuildOptions::default()
        };
        options.cache.imports =
            parse_all("--cache-from", &self.cache_from, values::parse_cache_from)?;
        options.cache.exports = parse_all("--cache-to", &self.cache_to, values::parse_cache_to)?;
        let contents = self.secret_contents.iter();
        options.secrets.extend(contents.map(|(id, content)| (id.clone(), content.0.clone())));
        if self.network.as_deref() == Some("host") {
            options.entitlements.push("network.host".into());
        }
        for (number, (name, source)) in self.build_context.iter().enumerate() {
            let mut source = source.clone();
            if !is_remote(&source) {
                let key = format!("context-{number}");
                options.directories.insert(key.clone(), directory("--build-context", &source)?);
                source = format!("local:{key}");
            }
            options.attrs.insert(format!("context:{}", name.trim_end_matches(":latest")), source);
        }
        let scratch = self.add_sources(&mut options)?;
        Ok((options, scratch))
    }

    fn attrs(&self) -> BTreeMap<String, String> {
        let list = |all: &[String]| (!all.is_empty()).then(|| all.join(","));
        let limit = |item: &Ulimit| format!("{}={}:{}", item.name, item.soft, item.hard);
        let Overrides { no_cache, pull, memory, build_arg, .. } = &self.overrides;
        let single = [
            ("target", self.target.clone()),
            ("platform", list(&self.platform)),
            ("no-cache", no_cache.then(String::new).or(list(&self.no_cache_filter))),
            ("image-resolve-mode", pull.then(|| "pull".into())),
            ("force-network-mode", self.network.clone().filter(|name| name != "default")),
            ("add-hosts", list(&self.add_host)),
            ("shm-size", self.shm_size.map(|bytes| bytes.to_string())),
            ("memory", memory.map(|bytes| bytes.to_string())),
            ("ulimit", list(&self.ulimit.iter().map(limit).collect::<Vec<_>>())),
            ("requestid", self.call_method().map(|name| format!("frontend.{name}"))),
        ];
        let single = single.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?)));
        let args = ["SOURCE_DATE_EPOCH"].into_iter().chain(build_arg.iter().map(String::as_str));
        let args = args.filter_map(environment::resolve).map(|arg| format!("build-arg:{arg}"));
        let labels = self.label.iter().map(|(key, value)| (format!("label:{key}"), value.clone()));
        single.chain(args.filter_map(|arg| values::parse_pair(&arg).ok())).chain(labels).collect()
    }

    fn exporters(&self) -> Result<Vec<Exporter>, CliError> {
        for tag in &self.tag {
            ImageName::parse(tag).map_err(|fault| CliError::usage("--tag", fault.message))?;
        }
        if self.writes_to_stdout() && io::stdout().is_terminal() {
            return Err(CliError::usage(
                "--output",
                "refusing to write an archive to a terminal: specify a file",
            ));
        }
        let mut all = self.output.clone();
        if all.is_empty() || self.load && all.iter().all(|item| item.kind != "moby") {
            all.push(Exporter { kind: "moby".into(), ..Exporter::default() });
        }
        all.retain(|item| item.kind != "cacheonly" && self.call_method().is_none());
        for image in all.iter_mut().filter(|item| !matches!(&*item.kind, "local" | "tar")) {
            image.attrs.extend((!self.tag.is_empty()).then(|| ("name".into(), self.tag.join(","))));
        }
        Ok(all)
    }

    fn add_sources(&self, options: &mut BuildOptions) -> Result<TempFiles, CliError> {
        let mut scratch = TempFiles::default();
        let is_piped = self.file.as_deref() == Some("-");
        let unsaved = |reason| CliError::failed(format!("cannot write a temporary file: {reason}"));
        // If the context is not a directory, `--file` is a path inside it.
        let mut local = None;
        match self.context.as_str() {
            "-" if is_piped => {
                return Err(CliError::usage(
                    "--file",
                    "cannot read both the Dockerfile and the context from standard input",
                ));
            }
            "-" => {
                // Without a name, so that an interrupted command leaves no archive behind.
                let file = scratch.upload.insert(tempfile::tempfile().map_err(unsaved)?);
                io::copy(&mut io::stdin(), file).map_err(unsaved)?;
                // On macOS, opening this path shares the descriptor's offset.
                io::Seek::rewind(file).map_err(unsaved)?;
                options.upload = Some(format!("{OPEN_FILES}/{}", file.as_raw_fd()).into());
            }
            url if is_remote(url) => drop(options.attrs.insert("context".into(), url.into())),
            path => {
                let context = directory("context", path)?;
                local = Some(self.file.as_ref().map_or(context.join("Dockerfile"), PathBuf::from));
                options.directories.insert("context".into(), context);
            }
        }
        let ignore_file = self.ignore_file(local.as_deref());
        if let Some(text) = self.dockerfile_text(local.as_deref(), ignore_file.as_deref())? {
            let dir = scratch.dockerfile.insert(TempDir::new().map_err(unsaved)?);
            if let Some(path) = ignore_file {
                let patterns = crate::compose_files::read_file(&path.to_string_lossy());
                let unread = |reason| CliError::failed(format!("{}: {reason}", path.display()));
                let copy = dir.path().join(format!("Dockerfile{IGNORE_FILE}"));
                std::fs::write(copy, patterns.map_err(unread)?.unwrap_or_default())
                    .map_err(unsaved)?;
            }
            std::fs::write(local.insert(dir.path().join("Dockerfile")), text).map_err(unsaved)?;
            options.attrs.insert("dockerfilekey".into(), "dockerfile".into());
        }
        let mut name = self.file.clone();
        if let Some(mut path) = local.map(|path| Path::new(".").join(path)) {
            name = path.file_name().map(|name| name.to_string_lossy().into_owned());
            path.pop();
            options
                .directories
                .insert("dockerfile".into(), directory("--file", &path.to_string_lossy())?);
        }
        options.attrs.extend(name.map(|name| ("filename".into(), name)));
        Ok(scratch)
    }

    /// The ignore file of a local context. The Dockerfile's own one takes precedence.
    fn ignore_file(&self, dockerfile: Option<&Path>) -> Option<PathBuf> {
        let mut own = dockerfile?.as_os_str().to_owned();
        own.push(IGNORE_FILE);
        let has_path = self.inline_dockerfile.is_none() && self.file.as_deref() != Some("-");
        let general = Path::new(&self.context).join(IGNORE_FILE);
        has_path.then(|| own.into()).into_iter().chain([general]).find(|path| path.is_file())
    }

    /// The Dockerfile's text, if transferring its directory would not deliver it or its ignore
    /// file: the transfer reads no pipes, and follows no links out of the directory.
    fn dockerfile_text(
        &self,
        path: Option<&Path>,
        ignore_file: Option<&Path>,
    ) -> Result<Option<Vec<u8>>, CliError> {
        let is_lost =
            |path| links_outside_its_dir(path) || ignore_file.is_some_and(links_outside_its_dir);
        let path = match (&self.inline_dockerfile, path) {
            (Some(text), _) => return Ok(Some(text.clone().into_bytes())),
            _ if self.file.as_deref() == Some("-") => "./-".into(),
            (_, Some(path)) if is_lost(path) => path.to_string_lossy(),
            _ => return Ok(None),
        };
        crate::compose_files::read_file(&path).map_err(|reason| CliError::usage("--file", reason))
    }
}

fn links_outside_its_dir(path: &Path) -> bool {
    // Any directory or further link on the way may lead outside.
    let is_plain_neighbor = |to: &Path| {
        let target = path.with_file_name(to).symlink_metadata();
        to.components().count() == 1 && target.is_ok_and(|target| target.is_file())
    };
    path.read_link().is_ok_and(|to| !is_plain_neighbor(&to))
}

pub(crate) fn is_remote(source: &str) -> bool {
    let is_git = || !matches!(GitSource::parse(source), Ok(None));
    source.contains("://") || !Path::new(source).exists() && is_git()
}

fn directory(option: &str, path: &str) -> Result<PathBuf, CliError> {
    let found = Path::new(path).canonicalize().ok().filter(|path| path.is_dir());
    found.ok_or_else(|| CliError::failed(format!("{option}: no such directory: {path}")))
}

fn parse_all<T, C: FromIterator<T>>(
    option: &str,
    texts: &[String],
    parse: fn(&str) -> Result<T, String>,
) -> Result<C, CliError> {
    texts.iter().map(|text| parse(text).map_err(|reason| CliError::usage(option, reason))).collect()
}

const IGNORE_FILE: &str = ".dockerignore";

/// The directory with an entry for each of this process's descriptors.
const OPEN_FILES: &str = if cfg!(target_os = "linux") { "/proc/self/fd" } else { "/dev/fd" };
