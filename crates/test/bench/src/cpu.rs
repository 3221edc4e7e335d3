//! Reads the CPU time of other processes, including their time in the kernel.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

const TICKS_PER_SECOND: f64 = 100.0;

/// Milliseconds of a process and of the children that it has waited for: proc(5).
pub(crate) fn cpu_ms(pid: u32) -> Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, fields) = stat.rsplit_once(')').context("no name in stat")?;
    let ticks = fields.split_whitespace().skip(11).take(4).map(str::parse::<f64>);
    Ok(ticks.sum::<Result<f64, _>>()? * 1e3 / TICKS_PER_SECOND)
}

/// The CPU time of the children that this process has waited for.
pub(crate) fn children_ms() -> Result<f64> {
    use nix::sys::resource::{UsageWho, getrusage};
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let ms =
        |time: nix::sys::time::TimeVal| time.tv_sec() as f64 * 1e3 + time.tv_usec() as f64 / 1e3;
    Ok(ms(usage.user_time()) + ms(usage.system_time()))
}

/// The CPU time of a process alone, which unlike [`cpu_ms`] is not rounded to clock ticks.
pub(crate) fn exact_cpu_time(pid: u32) -> Result<Duration> {
    let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(pid.try_into()?))?;
    Ok(clock.now()?.into())
}

/// Waits for `sample`, and returns the load of each group of processes meanwhile.
pub(crate) fn percent_of_a_core(groups: &[Vec<u32>], sample: Duration) -> Result<Vec<f64>> {
    let started = Instant::now();
    let before = group_times(groups)?;
    std::thread::sleep(sample);
    let used = group_times(groups)?.into_iter().zip(before).map(|(after, before)| after - before);
    Ok(used.map(|used| 100.0 * used.div_duration_f64(started.elapsed())).collect())
}

/// The CPU time of each group of processes so far.
pub(crate) fn group_times(groups: &[Vec<u32>]) -> Result<Vec<Duration>> {
    groups.iter().map(|pids| pids.iter().copied().map(exact_cpu_time).sum()).collect()
}
