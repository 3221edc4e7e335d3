//! An S3 server for tests and benchmarks: SeaweedFS, on the loopback interface of one host.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Result;

use crate::{Host, LONG, Lab, eventually};

pub const S3_KEY: [&str; 2] = ["AWS_ACCESS_KEY_ID=someone", "AWS_SECRET_ACCESS_KEY=secret-word"];
pub const S3_ENDPOINT: &str = "http://127.0.0.1:8333";

/// Starts the server with the bucket `vault`; it ends with the lab. Returns the contents of a
/// secret for it, or `None` if SeaweedFS is not installed.
pub fn serve_s3(lab: &Lab, host: &Host) -> Result<Option<String>> {
    let weed =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/clients/seaweedfs/bin/weed");
    if !weed.exists() {
        return Ok(None);
    }
    let dir = lab.folder().join("s3");
    fs::create_dir(&dir)?;

    // The server's parts talk through sockets with fixed names in /tmp, where they would reach the
    // server of another test. The program is opened first, because it may be below /tmp itself.
    let private_tmp = r#"exec 3<"$0"; mount --bind . /tmp; cd /tmp; exec /proc/self/fd/3 "$@""#;
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", host.netns().display())).arg("env").args(S3_KEY);
    command.args(["unshare", "--mount", "sh", "-ec", private_tmp]).arg(weed);
    command.args("server -s3 -ip=127.0.0.1 -master.telemetry=false -master.peers=none".split(' '));
    command.args(["-master.volumeSizeLimitMB=64", "-volume.max=32", "-dir=/tmp"]);
    command.args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]).current_dir(&dir);
    let mut server = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    std::thread::spawn(move || server.wait());

    let make = format!(
        "-sf --noproxy * --aws-sigv4 aws:amz:us-east-1:s3 -u someone:secret-word -X PUT \
         -H x-amz-content-sha256:UNSIGNED-PAYLOAD {S3_ENDPOINT}/vault"
    );
    let make: Vec<&str> = make.split(' ').collect();
    eventually("the bucket", LONG, || host.inside("curl", &make)?.ok().map(|_| true))?;
    Ok(Some(format!("{}\nAWS_ENDPOINT_URL={S3_ENDPOINT}", S3_KEY.join("\n"))))
}
