//! A small blocking client for S3 and compatible servers, with retries.
//!
//! Credentials come only from the secret, never from the environment. Error messages contain
//! neither the credentials nor a signed URL.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use md5::{Digest, Md5};
use reqwest::header::CONTENT_LENGTH;
use reqwest::{Body, Client, RequestBuilder, Url};
use rusty_s3::{Credentials, S3Action, UrlStyle};
use streams::Progress;
use tokio::runtime::Handle;

use crate::invalid_data;
use crate::s3_listing::{ListingPage, NextPage};
use crate::target::{FILE_BYTES_MAX, ListedFile};

/// The endpoint of a server, and the credentials for it.
#[derive(Debug)]
pub struct S3Credentials {
    pub endpoint: Url,
    region: String,
    key: Credentials,
}

#[derive(Debug)]
pub struct S3Bucket {
    bucket: rusty_s3::Bucket,
    /// Either empty or ending in a slash.
    prefix: String,
    key: Credentials,
    client: Client,
    runtime: Handle,
}

impl S3Credentials {
    /// Parses `NAME=value` lines, with the variable names that AWS's own tools use.
    pub fn parse(secret: &str) -> io::Result<Self> {
        let wrong = |words: String| invalid_data(format!("shoal.backup-secret: {words}"));
        let mut values = BTreeMap::new();
        let lines = (1..).zip(secret.lines().map(str::trim));
        for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
            let pair = line.trim_start_matches("export ").split_once('=');
            let (name, value) = pair
                .filter(|(name, _)| VARIABLE_NAMES.contains(&name.trim()))
                .ok_or_else(|| {
                    wrong(format!(
                        "line {number}: expected NAME=value, where NAME is one of {}",
                        VARIABLE_NAMES.join(", ")
                    ))
                })?;
            values.insert(name.trim(), value.trim().trim_matches(['"', '\'']));
        }
        let [id, key, token, region, default_region, endpoint] =
            VARIABLE_NAMES.map(|name| values.remove(name));
        let key = match (id.zip(key), token) {
            (Some((id, key)), None) => Credentials::new(id, key),
            (Some((id, key)), Some(token)) => Credentials::new_with_token(id, key, token),
            (None, _) => {
                return Err(wrong(format!(
                    "it needs {} and {}",
                    VARIABLE_NAMES[0], VARIABLE_NAMES[1]
                )));
            }
        };
        let region = region.or(default_region);
        let amazon = region.map(|region| format!("https://s3.{region}.amazonaws.com"));
        let neither = || wrong("it needs AWS_ENDPOINT_URL, or AWS_REGION for Amazon S3".into());
        let endpoint = Url::parse(endpoint.or(amazon.as_deref()).ok_or_else(neither)?).ok();
        let endpoint = endpoint
            .filter(|url| {
                matches!(url.scheme(), "http" | "https") && !url.authority().contains('@')
            })
            .ok_or_else(|| wrong("AWS_ENDPOINT_URL: use https://HOST[:PORT]".into()))?;
        Ok(Self { endpoint, region: region.unwrap_or("us-east-1").into(), key })
    }
}

impl S3Bucket {
    /// `place` is `BUCKET[/PREFIX]`. Requests run on `runtime`, while their caller blocks.
    pub fn new(
        place: &str,
        access: S3Credentials,
        client: Client,
        runtime: Handle,
    ) -> io::Result<Self> {
        let mut parts = place.split('/').filter(|part| !part.is_empty());
        let name = parts.next().unwrap_or_default().to_owned();
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if !name.chars().all(is_plain) || place.split('/').any(|part| matches!(part, "." | "..")) {
            return Err(invalid_data(format!(
                "shoal.backup: `s3://{place}`: use s3://BUCKET/PREFIX"
            )));
        }
        let bucket = rusty_s3::Bucket::new(access.endpoint, UrlStyle::Path, name, access.region);
        let prefix = parts.flat_map(|part| [part, "/"]).collect();
        Ok(Self {
            bucket: bucket.map_err(io::Error::other)?,
            prefix,
            key: access.key,
            client,
            runtime,
        })
    }

    pub(crate) fn name(&self) -> String {
        format!("s3://{}/{}", self.bucket.name(), self.prefix).trim_end_matches('/').into()
    }

    pub(crate) fn put(&self, path: &str, bytes: Vec<u8>) -> io::Result<()> {
        // The server rejects an upload that does not match. MD5 is the checksum that every server
        // supports, and buckets with Object Lock demand a checksum.
        let checksum = STANDARD.encode(Md5::digest(&bytes));
        let object = self.object(path);
        let mut action = self.bucket.put_object(Some(&self.key), &object);
        action.headers_mut().insert(CHECKSUM, &*checksum);
        let url = action.sign(SIGNATURE_LIFETIME);
        let bytes = Bytes::from(bytes);
        let request = |progress: &Progress| {
            let request = self.client.put(url.clone()).header(CHECKSUM, &checksum);
            request.header(CONTENT_LENGTH, bytes.len()).body(upload(&bytes, progress))
        };
        self.send_with_retries(request).map(drop)
    }

    pub(crate) fn get(&self, path: &str, part: Option<Range<u64>>) -> io::Result<Vec<u8>> {
        let url =
            self.bucket.get_object(Some(&self.key), &self.object(path)).sign(SIGNATURE_LIFETIME);
        let range = part.map(|part| format!("bytes={}-{}", part.start, part.end.saturating_sub(1)));
        self.send_with_retries(|_| match &range {
            Some(range) => self.client.get(url.clone()).header("range", range),
            None => self.client.get(url.clone()),
        })
    }

    pub(crate) fn remove(&self, path: &str) -> io::Result<()> {
        let url =
            self.bucket.delete_object(Some(&self.key), &self.object(path)).sign(SIGNATURE_LIFETIME);
        match self.send_with_retries(|_| self.client.delete(url.clone())) {
            // Unlike Amazon S3, Google Cloud Storage reports a missing object.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map(drop),
        }
    }

    /// The objects whose paths begin with `start`.
    pub(crate) fn list(&self, start: &str) -> io::Result<Vec<ListedFile>> {
        let mut files = Vec::new();
        let mut next: Option<NextPage> = None;
        for _ in 0..PAGES_MAX {
            let mut action = self.bucket.list_objects_v2(Some(&self.key));
            action.with_prefix(self.object(start));
            if let Some(next) = &next {
                action.query_mut().insert(next.parameter, next.value.clone());
            }

            let url = action.sign(SIGNATURE_LIFETIME);
            let body = self.send_with_retries(|_| self.client.get(url.clone()))?;
            let page = ListingPage::parse(&body)?;
            files.extend(page.files);
            if page.next.is_none() {
                return Ok(files);
            }
            // The server has ignored the parameter, and would repeat this page forever.
            if page.next == next {
                break;
            }
            next = page.next;
        }
        Err(invalid_data("the server's object listing does not end"))
    }

    fn object(&self, path: &str) -> String {
        format!("{}{path}", self.prefix)
    }

    fn send_with_retries(
        &self,
        request: impl Fn(&Progress) -> RequestBuilder,
    ) -> io::Result<Vec<u8>> {
        let mut pauses = RETRY_DELAYS_MS.into_iter().map(Duration::from_millis);
        loop {
            let progress = Progress::default();
            let sent = send(request(&progress), progress.clone());
            let sent = async move { progress.timeout(STALL_TIMEOUT, sent).await? };

            // Run it as a task, so that shutting down the runtime cancels it.
            let error = match self.runtime.block_on(self.runtime.spawn(sent))? {
                Ok((200..300, body)) => return Ok(body),
                // The object is shorter than expected, so it has no bytes in the range.
                Ok((416, _)) => return Ok(Vec::new()),
                Ok((status, body)) if is_transient(status, &body) => {
                    response_error(status, &body).to_string()
                }
                Ok((status, body)) => return Err(response_error(status, &body)),
                Err(error) => error.to_string(),
            };
            let outage = || io::Error::new(io::ErrorKind::HostUnreachable, error);
            std::thread::sleep(pauses.next().ok_or_else(outage)?);
        }
    }
}

/// Returns a body that records progress whenever the connection takes another piece.
fn upload(bytes: &Bytes, progress: &Progress) -> Body {
    let pieces: Vec<Bytes> = bytes.chunks(PIECE_BYTES).map(|it| bytes.slice_ref(it)).collect();
    let progress = progress.clone();
    Body::wrap_stream(futures::stream::iter(pieces.into_iter().map(move |piece| {
        progress.record();
        io::Result::Ok(piece)
    })))
}

async fn send(request: RequestBuilder, progress: Progress) -> io::Result<(u16, Vec<u8>)> {
    let failed =
        |error: reqwest::Error| io::Error::other(base::chain(&error.without_url()).to_string());
    let mut response = request.send().await.map_err(failed)?;

    let mut body = Vec::new();
    while (body.len() as u64) < FILE_BYTES_MAX
        && let Some(chunk) = response.chunk().await.map_err(failed)?
    {
        progress.record();
        body.extend_from_slice(&chunk);
    }
    Ok((response.status().as_u16(), body))
}

fn is_transient(status: u16, body: &[u8]) -> bool {
    matches!(status, 408 | 429 | 500..) || TRANSIENT_CODES.contains(&error_code(body).as_str())
}

fn error_code(body: &[u8]) -> String {
    let body = String::from_utf8_lossy(body);
    let code = body.split_once("<Code>").unwrap_or_default().1.chars();
    code.take_while(char::is_ascii_alphanumeric).take(64).collect()
}

/// Includes only the error code, because the rest of the body may repeat the signed request.
fn response_error(status: u16, body: &[u8]) -> io::Error {
    let code = error_code(body);
    let kind = if code == "NoSuchKey" { io::ErrorKind::NotFound } else { io::ErrorKind::Other };
    io::Error::new(kind, format!("the server returned {status} {code}"))
}

const CHECKSUM: &str = "content-md5";

/// Errors that another attempt can fix, although their status may blame the request.
const TRANSIENT_CODES: [&str; 10] = [
    // The upload paused, or was damaged on its way.
    "BadDigest",
    "IncompleteBody",
    "RequestTimeout",
    // Another request for the object is in progress.
    "OperationAborted",
    "PriorRequestNotComplete",
    // The server limits the rate of requests.
    "RequestLimitExceeded",
    "RequestThrottled",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
];

const VARIABLE_NAMES: [&str; 6] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_ENDPOINT_URL",
];

/// An upload's last megabytes wait in the kernel, where their progress can't be seen.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);
const PIECE_BYTES: usize = 64 * 1024;
const RETRY_DELAYS_MS: [u64; 4] = [250, 1_000, 3_000, 8_000];

/// Longer than all attempts together, also on a slow link.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(6 * 3_600);

/// A page has 1,000 names, so this allows 160 TB of packs.
const PAGES_MAX: u32 = 10_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_secret_is_reported_without_its_contents() {
        let key = "# key\nexport AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY = 'hush='\n";
        let access = S3Credentials::parse(&format!("{key}AWS_REGION=eu-west-1")).unwrap();
        assert_eq!(access.endpoint.host_str(), Some("s3.eu-west-1.amazonaws.com"));
        assert_eq!(access.key.secret(), "hush=");
        for (text, words) in [
            ("hush=".to_owned(), "line 1"),
            (String::new(), "needs AWS_ACCESS_KEY_ID"),
            (key.to_owned(), "needs AWS_ENDPOINT_URL"),
            (format!("{key}AWS_ENDPOINT_URL=http://a:hush@localhost"), "use https://"),
        ] {
            let error = S3Credentials::parse(&text).unwrap_err().to_string();
            assert!(error.contains(words) && !error.contains("hush"), "{error}");
        }
    }
}
