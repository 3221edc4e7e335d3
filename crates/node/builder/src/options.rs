//! Parses BuildKit's frontend attributes, and rejects unsupported ones before any file is
//! transferred.

use std::collections::BTreeMap;

use buildkit::{BuildError, BuildInput, BuildJob};
use dockerfile::{ImagePlatform, StageSelection};
use runtime::ResourceLimits;
use types::Ulimit;

use crate::{Result, StepOrder};

const PLATFORMS_MAX: usize = 32;
const EPOCH_ARG: &str = "SOURCE_DATE_EPOCH";
pub(crate) const EPOCH_ATTR: &str = "build-arg:SOURCE_DATE_EPOCH";

pub(crate) struct JobOptions {
    pub(crate) plan: dockerfile::PlannerOptions,
    /// The platforms to build for. `plan` has the first.
    pub(crate) platforms: Vec<ImagePlatform>,
    pub(crate) sandbox: Sandbox,
}

/// Settings for all RUN steps. They are not part of any cache key.
pub(crate) struct Sandbox {
    pub(crate) hosts: Vec<String>,
    pub(crate) shm_bytes: i64,
    pub(crate) ulimits: Vec<Ulimit>,
    pub(crate) limits: ResourceLimits,
    pub(crate) cgroup_parent: String,
}

impl JobOptions {
    pub(crate) fn parse(job: &BuildJob, own: &ImagePlatform, pace: StepOrder) -> Result<Self> {
        check_supported(job)?;
        let mut platforms = Vec::new();
        for text in list(job, "platform") {
            let platform = ImagePlatform::parse(text.trim(), own);
            let platform = platform.map_err(|problem| format!("--platform: {problem}"))?;
            if !platforms.contains(&platform) {
                platforms.push(platform);
            }
            if platforms.len() > PLATFORMS_MAX {
                return Err(format!("--platform: at most {PLATFORMS_MAX} platforms").into());
            }
        }
        if platforms.is_empty() {
            platforms.push(own.clone());
        }
        crate::export_options::check(job)?;
        let target_platform = platforms[0].clone();
        let context = |(name, value): (String, String)| {
            let input = value.strip_prefix("input:").and_then(|key| job.inputs.get(key));
            let value = if let Some(BuildInput::Remote(url)) = input { url.clone() } else { value };
            (name.split("::").next().unwrap_or_default().to_owned(), value)
        };
        let plan = dockerfile::PlannerOptions {
            target: job.attr("target").to_owned(),
            args: with_prefix(job, "build-arg:"),
            labels: with_prefix(job, "label:"),
            contexts: with_prefix(job, "context:").into_iter().map(context).collect(),
            build_platform: own.clone(),
            foreign_platforms: crate::emulation::platforms(),
            target_platform,
            is_platform_requested: !list(job, "platform").is_empty(),
            no_cache: match job.attrs.get("no-cache").map(String::as_str) {
                None => StageSelection::None,
                Some("") => StageSelection::All,
                Some(_) => StageSelection::Named(list(job, "no-cache")),
            },
            network: match job.attr("force-network-mode") {
                "default" | "sandbox" | "bridge" => String::new(),
                other => other.to_owned(),
            },
            all_stages: job.attr("requestid") == "frontend.lint" && job.attr("target").is_empty(),
            is_legacy: pace == StepOrder::Sequential,
        };
        if !takes_context_time(job) {
            number::<u32>(job, EPOCH_ATTR)?;
        }
        Ok(Self { plan, platforms, sandbox: Sandbox::parse(job)? })
    }

    /// Resolves `SOURCE_DATE_EPOCH=context`. Without a time, the argument is unset.
    pub(crate) fn set_epoch(&mut self, seconds: Option<u32>) {
        self.plan.args.remove(EPOCH_ARG);
        self.plan.args.extend(seconds.map(|seconds| (EPOCH_ARG.to_owned(), seconds.to_string())));
    }
}

impl Sandbox {
    fn parse(job: &BuildJob) -> Result<Self> {
        let count = |key| number(job, key).map(Option::unwrap_or_default);
        let ulimit = |text: &String| {
            let (name, values) = text.split_once('=')?;
            let (soft, hard) = values.split_once(':').unwrap_or((values, values));
            Some(Ulimit {
                name: name.to_owned(),
                soft: soft.parse().ok()?,
                hard: hard.parse().ok()?,
            })
        };
        let ulimits: Option<_> = list(job, "ulimit").iter().map(ulimit).collect();
        Ok(Self {
            hosts: list(job, "add-hosts"),
            shm_bytes: count("shm-size")?,
            ulimits: ulimits.ok_or_else(|| BuildError::new("--ulimit: use NAME=SOFT[:HARD]"))?,
            limits: ResourceLimits {
                memory: count("memory")?,
                memory_swap: count("memswap")?,
                cpu_shares: count("cpushares")?,
                cpu_period: count("cpuperiod")?,
                cpu_quota: count("cpuquota")?,
                cpuset_cpus: job.attr("cpusetcpus").to_owned(),
                cpuset_mems: job.attr("cpusetmems").to_owned(),
                ..ResourceLimits::default()
            },
            cgroup_parent: job.attr("cgroup-parent").to_owned(),
        })
    }
}

fn check_supported(job: &BuildJob) -> Result<()> {
    let is_wanted =
        |value: &str| !value.contains("disabled=true") && !value.contains("inline-only=true");
    if let Some((kind, _)) = with_prefix(job, "attest:").iter().find(|(_, value)| is_wanted(value))
    {
        return Err(format!("--attest type={kind} is not supported").into());
    }
    crate::cache_exchange::check(job)
}

fn with_prefix(job: &BuildJob, prefix: &str) -> BTreeMap<String, String> {
    let entry = |(key, value): (&String, &String)| {
        Some((key.strip_prefix(prefix)?.to_owned(), value.clone()))
    };
    job.attrs.iter().filter_map(entry).collect()
}

pub(crate) fn list(job: &BuildJob, key: &str) -> Vec<String> {
    job.attr(key).split(',').filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

pub(crate) fn takes_context_time(job: &BuildJob) -> bool {
    job.attr(EPOCH_ATTR) == "context"
}

pub(crate) fn is_on(job: &BuildJob, key: &str) -> bool {
    matches!(job.attr(key), "1" | "true")
}

fn number<T: std::str::FromStr>(job: &BuildJob, key: &str) -> Result<Option<T>> {
    let text = job.attr(key);
    let wrong = |_| format!("{key}: {text:?} is not an integer in the allowed range").into();
    (!text.is_empty()).then(|| text.parse().map_err(wrong)).transpose()
}
