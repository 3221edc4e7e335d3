//! Runs the distribution's PostgreSQL as the service `db`, with its data in the volume `data`, and
//! provides a minimal client for it.
//!
//! The image is a shell around the machine's `/usr`. A client connects to one host only.

use std::fs;
use std::io::{BufReader, Read, Write};
use std::net::TcpStream;

use anyhow::{Context, Result, bail};

use crate::command::tool;
use crate::{Host, LONG, Lab, eventually, in_namespace};

/// An image that runs this machine's binaries when [`MACHINE_MOUNT`] is mounted.
pub const MACHINE_IMAGE: &str = "shoal/machine:latest";
pub const MACHINE_MOUNT: &str = "--mount=type=bind,source=/usr,target=/usr,readonly";

/// Makes [`MACHINE_IMAGE`] on each host.
///
/// # Errors
/// Fails if any step fails.
pub fn import_machine(lab: &Lab) -> Result<()> {
    let script = "mkdir -p $0/etc $0/data && cd $0 && ln -s usr/bin usr/lib usr/lib64 . && \
        echo postgres:x:70:70::/data:/bin/sh >etc/passwd && chown 70:70 data && tar -cf $0.tar .";
    let root = lab.folder().join("machine").display().to_string();
    tool("sh", &["-c", script, &root])?;
    let import = ["image", "import", &format!("{root}.tar"), MACHINE_IMAGE];
    lab.hosts().iter().try_for_each(|host| host.shoal(&import)?.ok().map(drop))
}

/// The directory of the unpacked servers, to mount into a container of [`MACHINE_IMAGE`].
///
/// # Errors
/// Fails if they haven't been unpacked.
pub fn servers_dir() -> Result<String> {
    let dir = fs::canonicalize(testkit::servers::ROOT).context(testkit::servers::MISSING)?;
    Ok(dir.display().to_string())
}

/// Creates the service; `labels` are the volume's.
pub(crate) fn create(lab: &Lab, labels: &[&str]) -> Result<()> {
    import_machine(lab)?;
    let servers = format!("--mount=type=bind,source={},target=/servers,readonly", servers_dir()?);
    let script = "cd /servers/postgresql; [ -d /data/pg ] || ./initdb -N -A trust /data/pg; \
                  exec ./postgres -D /data/pg -k '' -h 127.0.0.1";
    let mount = format!("--mount={}", mount(labels));
    let words = "service create -d --name db --network host --user 70:70 --stop-signal SIGINT \
        --no-resolve-image";
    let rest = [&mount, &servers, MACHINE_MOUNT, MACHINE_IMAGE, "/bin/sh", "-c", script];
    lab.host(1).shoal(&words.split(' ').chain(rest).collect::<Vec<_>>())?.ok().map(drop)
}

pub(crate) fn mount(labels: &[&str]) -> String {
    [&["source=data,target=/data"], labels].concat().join(",volume-label=")
}

/// The host whose database answers, and a connection to it.
pub(crate) fn find<'a>(
    hosts: impl Iterator<Item = &'a Host> + Clone,
) -> Result<(&'a Host, Client)> {
    let answers = |host: &'a Host| Some((host, in_namespace(&host.netns(), Client::connect).ok()?));
    eventually("the database", LONG, || Ok(hosts.clone().find_map(answers)))
}

pub(crate) struct Client(BufReader<TcpStream>);

impl Client {
    /// In the network namespace of the calling thread.
    pub(crate) fn connect() -> Result<Self> {
        let stream = TcpStream::connect("127.0.0.1:5432")?;
        stream.set_read_timeout(Some(5 * LONG))?;
        let mut client = Self(BufReader::new(stream));
        client.request(b"", b"\0\x03\0\0user\0postgres\0")?;
        Ok(client)
    }

    /// Runs statements as one transaction, and returns rows that are one number each.
    pub(crate) fn query(&mut self, sql: &str) -> Result<Vec<i64>> {
        self.request(b"Q", sql.as_bytes())
    }

    fn request(&mut self, kind: &[u8], text: &[u8]) -> Result<Vec<i64>> {
        let length = u32::try_from(text.len() + 5)?.to_be_bytes();
        self.0.get_mut().write_all(&[kind, &length, text, b"\0"].concat())?;
        let mut rows = Vec::new();
        let mut head = [0; 5];
        loop {
            self.0.read_exact(&mut head)?;
            let [kind, length @ ..] = head;
            let mut body = vec![0; u32::from_be_bytes(length) as usize - 4];
            self.0.read_exact(&mut body)?;
            match kind {
                b'D' => rows.push(str::from_utf8(&body[6..])?.parse()?),
                b'E' => bail!("{}", String::from_utf8_lossy(&body).replace('\0', " ")),
                b'Z' => return Ok(rows),
                _ => {}
            }
        }
    }
}
