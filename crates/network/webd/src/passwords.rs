//! Checks HTTP basic authentication against a user list.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, StatusCode};
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use subtle::ConstantTimeEq as _;
use tokio::sync::Semaphore;
use types::web::{PasswordHash, parse_users};

/// Hashes are slow on purpose, so a flood of guesses gets only one core.
static HASHING: Semaphore = Semaphore::const_new(1);
const HASHING_WAIT_MAX: Duration = Duration::from_secs(5);
const ACCEPTED_MAX: usize = 1_024;
const CREDENTIALS_BYTES_MAX: usize = 512;

pub(crate) struct Users {
    hashes: HashMap<String, PasswordHash>,
    /// Digests of the credentials that were right, so that only a user's first request is slow.
    accepted: Mutex<HashSet<Vec<u8>>>,
}

impl Users {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        Ok(Self { hashes: parse_users(text)?.into_iter().collect(), accepted: Mutex::default() })
    }

    /// Fails with the status to respond with. A client waits for its own `queue` first, so that its
    /// guesses can't keep other clients from logging in.
    pub(crate) async fn check(
        &self,
        header: Option<HeaderValue>,
        queue: &Semaphore,
    ) -> Result<(), StatusCode> {
        let denied = StatusCode::UNAUTHORIZED;
        let credentials = header.as_ref().and_then(decode).ok_or(denied)?;
        let key = digest(&SHA256, &credentials).as_ref().to_vec();
        if self.accepted.lock().contains(&key) {
            return Ok(());
        }
        let colon = credentials.iter().position(|byte| *byte == b':').ok_or(denied)?;
        let known = self.hashes.get(String::from_utf8_lossy(&credentials[..colon]).as_ref());
        // An unknown user takes as long as a wrong password.
        let hash = known.or_else(|| self.hashes.values().next()).ok_or(denied)?.clone();
        let turns = async { (queue.acquire().await, HASHING.acquire().await) };
        let turns = tokio::time::timeout(HASHING_WAIT_MAX, turns).await;
        let (_own_turn, turn) = turns.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
        // A client's first requests often arrive together, and one check serves them all.
        if self.accepted.lock().contains(&key) {
            return Ok(());
        }
        let verified = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            verify(&credentials[colon + 1..], &hash)
        });
        if !verified.await.unwrap_or(false) || known.is_none() {
            return Err(denied);
        }
        let mut accepted = self.accepted.lock();
        if accepted.len() >= ACCEPTED_MAX {
            accepted.clear();
        }
        accepted.insert(key);
        Ok(())
    }
}

pub(crate) fn user_name(header: &HeaderValue) -> Option<HeaderValue> {
    let credentials = decode(header)?;
    HeaderValue::from_bytes(credentials.split(|byte| *byte == b':').next()?).ok()
}

fn decode(header: &HeaderValue) -> Option<Vec<u8>> {
    let (scheme, encoded) = header.to_str().ok()?.split_once(' ')?;
    let is_usable = scheme.eq_ignore_ascii_case("basic") && encoded.len() <= CREDENTIALS_BYTES_MAX;
    STANDARD.decode(encoded.trim()).ok().filter(|_| is_usable)
}

fn verify(password: &[u8], hash: &PasswordHash) -> bool {
    let (expected, found) = match hash {
        PasswordHash::Bcrypt(hash) => return bcrypt::verify(password, hash).unwrap_or(false),
        PasswordHash::Apr1(hash) => (hash, apr1(password, hash.split('$').nth(2).unwrap_or(""))),
        PasswordHash::Sha1(hash) => {
            let encoded = STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password));
            (hash, format!("{{SHA}}{encoded}"))
        }
    };
    expected.as_bytes().ct_eq(found.as_bytes()).into()
}

/// Apache's MD5-crypt, which is the default of `htpasswd` and common in Traefik's labels.
fn apr1(password: &[u8], salt: &str) -> String {
    const ALPHABET: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let salted = salt.as_bytes();
    let mixed = Md5::digest([password, salted, password].concat());
    let mut input = [password, b"$apr1$", salted].concat();
    input.extend(mixed.iter().cycle().take(password.len()));
    let mut length = password.len();
    while length > 0 {
        input.push(if length % 2 == 1 { 0 } else { password[0] });
        length /= 2;
    }
    let mut sum = Md5::digest(input);
    for round in 0..1_000 {
        let (first, last) =
            if round % 2 == 1 { (password, &sum[..]) } else { (&sum[..], password) };
        let with_salt = if round % 3 == 0 { &[][..] } else { salted };
        let with_password = if round % 7 == 0 { &[][..] } else { password };
        sum = Md5::digest([first, with_salt, with_password, last].concat());
    }
    let mut hash = format!("$apr1${salt}$");
    for group in [&[0, 6, 12][..], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]] {
        let bits = group.iter().fold(0, |bits, at| bits << 8 | usize::from(sum[*at]));
        hash.extend((0..=group.len()).map(|at| char::from(ALPHABET[bits >> (6 * at) & 63])));
    }
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_that_has_waited_uses_the_result_of_an_earlier_one() {
        let users = Users::parse("c:{SHA}VBPuJHI7uixaa6LQGWx4s+5GKNE=").unwrap();
        let queue = Semaphore::new(1);
        let earlier = queue.acquire().await.unwrap();
        // The hash rejects this password, so only the remembered result can accept it.
        let header = format!("Basic {}", STANDARD.encode("c:other")).parse().ok();
        let remember = async {
            users.accepted.lock().insert(digest(&SHA256, b"c:other").as_ref().to_vec());
            drop(earlier);
        };
        assert_eq!(tokio::join!(biased; users.check(header, &queue), remember).0, Ok(()));
    }

    #[tokio::test]
    async fn every_hash_accepts_only_its_password() {
        let bcrypt = bcrypt::hash("myPassword", 4).unwrap().replace("$2b$", "$2y$");
        // The last two are the examples in Apache's documentation of its password formats.
        let others =
            "b:$apr1$r31.....$HqJZimcKQFAMYayBlzkrA/\r\nc:{SHA}VBPuJHI7uixaa6LQGWx4s+5GKNE=";
        let users = Users::parse(&format!("# staff\na:{bcrypt}\n{others}")).unwrap();
        let queue = Semaphore::new(1);
        let check = |header| users.check(header, &queue);
        let header = |text: String| format!("Basic {}", STANDARD.encode(text)).parse().ok();
        for name in ["a", "b", "c"] {
            assert_eq!(check(header(format!("{name}:myPassword"))).await, Ok(()), "{name}");
            assert!(check(header(format!("{name}:other"))).await.is_err());
            assert!(check(header(format!("{name}:"))).await.is_err());
        }
        assert!(check(header("nobody:myPassword".into())).await.is_err());
        assert!(check(None).await.is_err());
        assert!(Users::parse("a:plain").is_err() && Users::parse("").is_err());
    }
}
