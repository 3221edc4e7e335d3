//! Lists a container's processes in the format of `ps`, for `docker top`.
//!
//! The columns are read from `/proc`, without running any program. A process that exits meanwhile
//! is left out.

use std::fs;
use std::path::Path;

use base::Timestamp;
use clock::now_ms;
use futures::future::BoxFuture;
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::{blocking, invalid, refused};

use crate::ContainerRuntime;

/// The column titles, and one row per process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessList {
    pub titles: Vec<String>,
    pub rows: Vec<Vec<String>>,
}

/// A column's name for `-o`, its title, and the function that formats its value.
type Column = (&'static str, &'static str, fn(&Process, &HostSnapshot) -> String);

const COLUMNS: &[Column] = &[
    ("user", "USER", |p, _| user_name(p.uid)),
    ("uid", "UID", |p, _| p.uid.to_string()),
    ("pid", "PID", |p, _| p.pid.to_string()),
    ("ppid", "PPID", |p, _| p.parent.to_string()),
    ("c", "C", |p, now| p.cpu_percent(now).trunc().to_string()),
    ("pcpu", "%CPU", |p, now| format!("{:.1}", p.cpu_percent(now))),
    ("pmem", "%MEM", |p, now| {
        format!("{:.1}", 100.0 * (p.resident_kb as f64) / now.memory_kb.max(1) as f64)
    }),
    ("vsz", "VSZ", |p, _| p.virtual_kb.to_string()),
    ("rss", "RSS", |p, _| p.resident_kb.to_string()),
    ("tty", "TTY", |p, _| terminal_name(p.terminal)),
    ("stat", "STAT", |p, _| p.state.clone()),
    ("stime", "STIME", |p, now| p.began(now)),
    ("start", "START", |p, now| p.began(now)),
    ("etime", "ELAPSED", |p, now| format_duration(p.age(now), true)),
    ("etimes", "ELAPSED", |p, now| p.age(now).to_string()),
    ("time", "TIME", |p, _| format_duration(p.cpu_ticks / TICKS_PER_SECOND, false)),
    ("ni", "NI", |p, _| p.nice.to_string()),
    ("nlwp", "NLWP", |p, _| p.threads.to_string()),
    ("comm", "COMMAND", |p, _| p.name.clone()),
    ("cmd", "CMD", |p, _| p.command.clone()),
    ("command", "COMMAND", |p, _| p.command.clone()),
    ("args", "COMMAND", |p, _| p.command.clone()),
];

const FULL_COLUMNS: &str = "user,pid,ppid,c,stime,tty,time,cmd";
const BSD_COLUMNS: &str = "user,pid,pcpu,pmem,vsz,rss,tty,stat,start,time,command";

impl ContainerRuntime {
    /// `options` are the `ps` arguments of `docker top`. The default is `-ef`.
    pub fn processes<'a>(
        &'a self,
        id: &'a str,
        options: &'a str,
    ) -> BoxFuture<'a, Result<ProcessList, RuntimeError>> {
        Box::pin(async move {
            let container = self.container(id)?;
            container.require_running("cannot list the container's processes")?;
            let columns = parse_columns(options)?;
            let cgroups = self.inner.cgroups.clone();
            blocking("cannot list the container's processes", move || {
                if container.is_in_gvisor() {
                    let problem = "gVisor hides them from the host: use `exec` with ps";
                    return Err(refused("cannot list the container's processes", problem));
                }

                let now = HostSnapshot::read();
                let mut pids = cgroups.processes(&container.record.cgroup);
                pids.sort_unstable();
                pids.dedup();
                let processes = pids.into_iter().filter_map(Process::read);
                let row = |process: Process| -> Vec<String> {
                    columns.iter().map(|(_, _, text)| text(&process, &now)).collect()
                };
                Ok(ProcessList {
                    titles: columns.iter().map(|(_, title, _)| (*title).to_owned()).collect(),
                    rows: processes.map(row).collect(),
                })
            })
            .await
        })
    }
}

/// Understands `-ef`, `aux` and `-o NAME,…` in their usual spellings.
fn parse_columns(options: &str) -> Result<Vec<&'static Column>, RuntimeError> {
    let mut list = String::new();
    let mut words = options.split_whitespace();
    while let Some(word) = words.next() {
        let letters = word.trim_start_matches('-');
        if word.starts_with("--sort") {
            // Rows are always in the order of their PIDs.
            if word == "--sort" {
                words.next();
            }
            continue;
        }
        let (flags, columns) = match letters.split_once('o') {
            Some((flags, "")) => (flags, Some(words.next().unwrap_or_default())),
            Some((flags, columns)) => (flags, Some(columns)),
            None => (letters, None),
        };
        if !flags.chars().all(|flag| "AFLaefuwx".contains(flag)) || word.starts_with("--") {
            let problem = format!("{word}: use -ef, aux, or -o with column names");
            return Err(invalid("ps_args", problem));
        }
        match columns {
            Some(columns) if list.is_empty() => columns.clone_into(&mut list),
            Some(columns) => list.extend([",", columns]),
            None if flags.contains(['u', 'x']) => BSD_COLUMNS.clone_into(&mut list),
            None => {}
        }
    }
    let list = if list.is_empty() { FULL_COLUMNS } else { &list };
    let full = list == FULL_COLUMNS;
    let find = |name: &str| {
        let name = name.split('=').next().unwrap_or_default();
        let found =
            COLUMNS.iter().find(|(known, _, _)| *known == name || long_name(name) == *known);
        found.ok_or_else(|| {
            let known: Vec<&str> = COLUMNS.iter().map(|(name, _, _)| *name).collect();
            invalid(
                "ps_args",
                format!("unknown column `{name}`: available columns are {}", known.join(", ")),
            )
        })
    };
    let mut columns: Vec<&'static Column> = list.split(',').map(find).collect::<Result<_, _>>()?;
    if full {
        // `ps -f` uses this heading for the user name.
        columns[0] = &("user", "UID", |p, _| user_name(p.uid));
    }
    Ok(columns)
}

fn long_name(name: &str) -> &str {
    match name {
        "%cpu" => "pcpu",
        "%mem" => "pmem",
        "rssize" => "rss",
        "vsize" => "vsz",
        "tt" | "tname" => "tty",
        "s" | "state" => "stat",
        "ucmd" => "comm",
        "euser" => "user",
        "euid" => "uid",
        "thcount" => "nlwp",
        "nice" => "ni",
        "cputime" => "time",
        "start_time" | "lstart" => "start",
        other => other,
    }
}

/// One process, from `/proc`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Process {
    pid: i32,
    parent: i32,
    uid: u32,
    name: String,
    command: String,
    state: String,
    terminal: u64,
    nice: i64,
    threads: u64,
    /// User and system time, in hundredths of a second.
    cpu_ticks: u64,
    /// Start time since boot, in the same unit.
    began: u64,
    virtual_kb: u64,
    resident_kb: u64,
}

impl Process {
    fn read(pid: i32) -> Option<Self> {
        let dir = Path::new("/proc").join(pid.to_string());
        let read = |name: &str| fs::read(dir.join(name)).ok();
        let stat = String::from_utf8_lossy(&read("stat")?).into_owned();
        let uid = std::os::unix::fs::MetadataExt::uid(&fs::metadata(&dir).ok()?);
        let command = read("cmdline").unwrap_or_default();
        Some(Self { pid, uid, ..Self::parse(&stat, &command)? })
    }

    /// In proc_pid_stat(5), the name is in parentheses and may contain any character.
    fn parse(stat: &str, command: &[u8]) -> Option<Self> {
        let (before, after) = stat.rsplit_once(')')?;
        let name = before.split_once('(')?.1.to_owned();
        let fields: Vec<&str> = after.split_whitespace().collect();
        let number = |at: usize| fields.get(at - 3).and_then(|text| text.parse::<i64>().ok());
        let words: Vec<_> = command.split(|byte| *byte == 0).map(String::from_utf8_lossy).collect();
        let command = words.join(" ").trim_end().to_owned();
        Some(Self {
            parent: number(4)? as i32,
            command: if command.is_empty() { format!("[{name}]") } else { command },
            name,
            state: (*fields.first()?).to_owned(),
            terminal: number(7)? as u64,
            cpu_ticks: (number(14)? + number(15)?) as u64,
            nice: number(19)?,
            threads: number(20)? as u64,
            began: number(22)? as u64,
            virtual_kb: number(23)? as u64 / 1_024,
            resident_kb: number(24)? as u64 * PAGE_KB,
            ..Self::default()
        })
    }

    fn age(&self, now: &HostSnapshot) -> u64 {
        now.uptime.saturating_sub(self.began / TICKS_PER_SECOND)
    }

    /// Returns the share of one CPU, averaged over the process's lifetime.
    fn cpu_percent(&self, now: &HostSnapshot) -> f64 {
        100.0 * (self.cpu_ticks as f64 / TICKS_PER_SECOND as f64) / self.age(now).max(1) as f64
    }

    /// Formats the start as a time if it was today, and otherwise as a date.
    fn began(&self, now: &HostSnapshot) -> String {
        let age = self.age(now);
        let at = Timestamp(now.at_ms.saturating_sub(age * 1_000)).to_string();
        let is_recent = age < 24 * 3_600;
        at.get(if is_recent { 11..16 } else { 0..10 }).unwrap_or_default().to_owned()
    }
}

/// The host's clock, uptime and memory, read once for all rows.
#[derive(Clone, Copy, Debug, Default)]
struct HostSnapshot {
    at_ms: u64,
    /// The seconds since boot.
    uptime: u64,
    memory_kb: u64,
}

impl HostSnapshot {
    fn read() -> Self {
        let uptime = fs::read_to_string("/proc/uptime").unwrap_or_default();
        let uptime = uptime.split('.').next().and_then(|seconds| seconds.parse().ok());
        let memory_kb = crate::usage::node_memory() / 1_024;
        Self { at_ms: now_ms(), uptime: uptime.unwrap_or_default(), memory_kb }
    }
}

/// Uses the host's user names, as Docker does.
fn user_name(uid: u32) -> String {
    let passwd = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let name = passwd.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)?.parse() == Ok(uid)).then(|| name.to_owned())
    });
    name.unwrap_or_else(|| uid.to_string())
}

/// `number` is a device number in the kernel's encoding.
fn terminal_name(number: u64) -> String {
    let major = (number >> 8) & 0xfff;
    let minor = (number & 0xff) | ((number >> 12) & 0xfff00);
    match major {
        136..=143 => format!("pts/{}", (major - 136) * 256 + minor),
        4 => format!("tty{minor}"),
        _ => "?".to_owned(),
    }
}

/// Formats `[[DD-]hh:]mm:ss`. The hours are left out only if `short` is set.
fn format_duration(seconds: u64, short: bool) -> String {
    let days = seconds / 86_400;
    let hours = seconds / 3_600 % 24;
    let rest = format!("{:02}:{:02}", seconds / 60 % 60, seconds % 60);
    match (days, hours) {
        (0, 0) if short => rest,
        (0, _) => format!("{hours:02}:{rest}"),
        _ => format!("{days}-{hours:02}:{rest}"),
    }
}

const TICKS_PER_SECOND: u64 = 100;
/// The page size on x86-64, and on arm64 as distributions build it.
const PAGE_KB: u64 = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_parsed_whatever_its_name() {
        let stat = "42 (a) b (c) S 1 42 42 34816 42 4194304 99 0 0 0 150 50 0 0 20 0 3 0 1000 \
                    8192000 250 18446744073709551615";
        let process = Process::parse(stat, b"prog\0--flag\0").unwrap();
        assert_eq!((process.name.as_str(), process.command.as_str()), ("a) b (c", "prog --flag"));
        assert_eq!((process.cpu_ticks, process.threads, process.resident_kb), (200, 3, 1_000));
        assert_eq!(terminal_name(process.terminal), "pts/0");
        let now = HostSnapshot { at_ms: 1_767_225_600_000, uptime: 110, memory_kb: 10_000 };
        assert_eq!(
            (process.age(&now), format_duration(process.age(&now), true)),
            (100, "01:40".into())
        );
        assert_eq!(process.began(&now), "23:58");
        assert_eq!(Process::parse("42 (x", b""), None);
        assert_eq!(format_duration(90_061, true), "1-01:01:01");
    }

    #[test]
    fn columns_match_ps() {
        let titles = |options: &str| -> Result<String, String> {
            let columns = parse_columns(options).map_err(|error| error.to_string())?;
            Ok(columns.iter().map(|(_, title, _)| *title).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(titles("").unwrap(), "UID PID PPID C STIME TTY TIME CMD");
        assert_eq!(
            titles("aux").unwrap(),
            "USER PID %CPU %MEM VSZ RSS TTY STAT START TIME COMMAND"
        );
        assert_eq!(titles("-o pid,%cpu,comm").unwrap(), "PID %CPU COMMAND");
        assert!(titles("-o nope").unwrap_err().contains("unknown column `nope`"));
        assert!(titles("--forest").unwrap_err().starts_with("ps_args: "));
    }
}
