//! HTTP servers on loopback, and a registry whose authentication habits a test chooses.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::auth::tests::http;

/// `me:hush`, as the password is sent.
pub(super) const BASIC: &str = "Basic bWU6aHVzaA==";

#[derive(Clone, Debug, Default)]
pub(super) struct Request {
    pub(super) method: String,
    /// The path and the query.
    pub(super) target: String,
    pub(super) authorization: String,
    pub(super) body: String,
}

pub(super) struct Server {
    pub(super) address: String,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Server {
    /// Answers one request at a time. `ADDRESS` in a response stands for the server's own.
    pub(super) fn start(mut answer: impl FnMut(&Request) -> String + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = Self { address: address.clone(), requests: Arc::default() };
        let requests = Arc::clone(&server.requests);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let Some(request) = read_request(&stream) else { continue };
                let response = answer(&request).replace("ADDRESS", &address);
                requests.lock().push(request);
                let _ = stream.write_all(response.as_bytes());
            }
        });
        server
    }

    pub(super) fn requests(&self) -> Vec<Request> {
        self.requests.lock().clone()
    }

    pub(super) fn count(&self, prefix: &str) -> usize {
        self.requests().iter().filter(|request| request.target.starts_with(prefix)).count()
    }
}

fn read_request(stream: &TcpStream) -> Option<Request> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name));
    let length = header("content-length: ").map_or(0, |length| length.parse().unwrap());
    let mut words = head.first()?.split(' ');
    let mut request = Request {
        method: words.next()?.to_owned(),
        target: words.next()?.to_owned(),
        authorization: header("authorization: ").unwrap_or_default().to_owned(),
        body: String::new(),
    };
    reader.take(length).read_to_string(&mut request.body).ok()?;
    Some(request)
}

pub(super) fn redirect(to: &str) -> String {
    http("307 Temporary Redirect", &format!("Location: {to}\r\n"), "")
}

pub(super) fn unauthorized(challenge: &str) -> String {
    http("401 Unauthorized", &format!("WWW-Authenticate: {challenge}\r\n"), "")
}

pub(super) fn refusal(status: &str, code: &str, message: &str) -> String {
    http(status, "", &format!(r#"{{"errors":[{{"code":"{code}","message":"{message}"}}]}}"#))
}

/// A registry with the repository `team/app`.
#[derive(Clone)]
pub(super) struct MockRegistry {
    /// The response to a request without credentials.
    pub(super) challenge: String,
    /// The response to a token that is no longer valid.
    pub(super) expired: String,
    /// The token server's response, in which `TOKEN` stands for the token. If it is empty, the
    /// registry takes the password itself.
    pub(super) token: &'static str,
    /// The number of requests after which a token is revoked.
    pub(super) token_uses: usize,
    /// The token server's response if a scope names another repository.
    pub(super) other_scope: Option<String>,
    /// The address of a server that downloads are redirected to.
    pub(super) storage: Option<String>,
    pub(super) contents: Arc<Mutex<BTreeMap<String, String>>>,
    pub(super) uses: usize,
}

impl Default for MockRegistry {
    fn default() -> Self {
        let challenge = unauthorized(r#"Bearer realm="http://ADDRESS/token",service="registry""#);
        Self {
            expired: challenge.clone(),
            challenge,
            token: r#"{"token": "TOKEN"}"#,
            token_uses: usize::MAX,
            other_scope: None,
            storage: None,
            contents: Arc::default(),
            uses: 0,
        }
    }
}

impl MockRegistry {
    pub(super) fn start(mut self) -> Server {
        Server::start(move |request| self.respond(request))
    }

    /// Adds a storage service that, like S3, rejects a signed URL with an `Authorization` header.
    /// It redirects once more within itself, as a CDN may.
    pub(super) fn with_storage(self) -> Self {
        let contents = Arc::clone(&self.contents);
        let storage = Server::start(move |request| match request.target.strip_prefix("/signed/") {
            _ if !request.authorization.is_empty() => http("400 Bad Request", "", "<Error/>"),
            Some(digest) => http("200 OK", "", &contents.lock()[digest]),
            None => redirect(&format!("/signed{}", request.target)),
        });
        Self { storage: Some(storage.address), ..self }
    }

    pub(super) fn respond(&mut self, request: &Request) -> String {
        let token = format!("t{}", self.uses / self.token_uses);
        if let Some(query) = request.target.strip_prefix("/token?") {
            let mut scopes = query.split('&').filter(|field| field.starts_with("scope="));
            return match &self.other_scope {
                Some(rejection) if scopes.any(|item| !item.contains("team%2Fapp")) => {
                    rejection.clone()
                }
                _ => http("200 OK", "", &self.token.replace("TOKEN", &token)),
            };
        }
        let valid = if self.token.is_empty() { BASIC.into() } else { format!("Bearer {token}") };
        match request.authorization.as_str() {
            "" => return self.challenge.clone(),
            other if other != valid => return self.expired.clone(),
            _ => self.uses += 1,
        }
        let name = request.target.rsplit(['/', '=']).next().unwrap().replace("%3A", ":");
        let mut contents = self.contents.lock();
        match (request.method.as_str(), contents.get(&name), &self.storage) {
            ("POST", ..) => http("202 Accepted", "Location: /upload/1?_state=a\r\n", ""),
            ("PUT", ..) => {
                contents.insert(name, request.body.clone());
                http("201 Created", "", "")
            }
            ("GET", Some(_), Some(storage)) if request.target.contains("/blobs/") => {
                redirect(&format!("http://{storage}/{name}"))
            }
            (_, Some(content), _) => http("200 OK", "", content),
            _ if request.target == "/v2/" => http("200 OK", "", "{}"),
            _ => http("404 Not Found", "", ""),
        }
    }
}
