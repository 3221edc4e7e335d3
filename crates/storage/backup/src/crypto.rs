//! Restic's encryption, key files and IDs.
//!
//! Encrypted data has the form `IV || AES-256-CTR || Poly1305-AES`. Nothing is decrypted before its
//! MAC has been checked.

use std::{fmt, io};

use aes::cipher::{BlockCipherEncrypt, KeyInit, KeyIvInit, StreamCipher};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::rand::SystemRandom;
use ring::{digest, hmac};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use subtle::ConstantTimeEq;

use crate::invalid_data;

/// The SHA-256 of a blob's plaintext, or of a file as it is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct ContentId(pub(crate) [u8; 32]);

impl ContentId {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        let mut id = [0; 32];
        id.copy_from_slice(digest::digest(&digest::SHA256, bytes).as_ref());
        Self(id)
    }
}

impl fmt::Display for ContentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl From<ContentId> for String {
    fn from(id: ContentId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for ContentId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let mut id = [0; 32];
        hex::decode_to_slice(text, &mut id).map_err(|_| "not 64 hexadecimal digits")?;
        Ok(Self(id))
    }
}

/// 32 bytes for AES-256, followed by the MAC's `k` and `r`.
pub(crate) struct MasterKey([u8; 64]);

impl MasterKey {
    /// Derives the master key of a new repository from the cluster's random password, so that two
    /// nodes that create a repository at the same time choose the same key.
    pub(crate) fn derive(password: &str, place: &str) -> Self {
        let mut key = [0; 64];
        let secret = hmac::Key::new(hmac::HMAC_SHA512, password.as_bytes());
        key.copy_from_slice(hmac::sign(&secret, place.as_bytes()).as_ref());
        Self(key)
    }

    /// Encrypts this key with the password.
    pub(crate) fn to_key_file(&self, password: &str) -> io::Result<Vec<u8>> {
        let [encrypt, k, r] = [0..32, 32..48, 48..64].map(|part| STANDARD.encode(&self.0[part]));
        let master = json!({ "mac": { "k": k, "r": r }, "encrypt": encrypt }).to_string();
        let mut file = json!({
            "created": jiff::Timestamp::now().to_string(), "username": "shoal", "hostname": "shoal",
            "kdf": "scrypt", "N": 32_768, "r": 8, "p": 1, "salt": STANDARD.encode(random::<64>()?),
        });
        file["data"] =
            STANDARD.encode(Self::from_password(&file, password)?.seal(master.as_bytes())?).into();
        Ok(file.to_string().into_bytes())
    }

    /// Decrypts the key in a key file.
    pub(crate) fn from_key_file(file: &[u8], password: &str) -> io::Result<Self> {
        let file: Value = serde_json::from_slice(file)?;
        let master = Self::from_password(&file, password)?.open(&decode_base64(&file["data"]))?;
        let master: Value = serde_json::from_slice(&master)?;
        let parts =
            [&master["encrypt"], &master["mac"]["k"], &master["mac"]["r"]].map(decode_base64);
        parts.concat().try_into().map(Self).map_err(|_| invalid_data("a key has the wrong length"))
    }

    fn from_password(file: &Value, password: &str) -> io::Result<Self> {
        let [n, r, p] = ["N", "r", "p"].map(|name| file[name].as_u64().unwrap_or(0));
        let unfit = || invalid_data("a key has parameters that differ from restic's");
        // This limits scrypt to 256 MiB of memory and a few seconds.
        if !n.is_power_of_two() || n < 1024 || n.saturating_mul(r) > 1 << 21 || p > 64 {
            return Err(unfit());
        }
        let params = scrypt::Params::new(n.ilog2() as u8, r as u32, p as u32);
        let mut key = [0; 64];
        let params = params.map_err(|_| unfit())?;
        let salt = decode_base64(&file["salt"]);
        scrypt::scrypt(password.as_bytes(), &salt, &params, &mut key).map_err(|_| unfit())?;
        Ok(Self(key))
    }

    pub(crate) fn seal(&self, plain: &[u8]) -> io::Result<Vec<u8>> {
        let iv = random::<16>()?;
        let mut sealed = [&iv, plain, &[0; 16]].concat();
        let (text, mac) = sealed[16..].split_at_mut(plain.len());
        self.crypt(&iv, text);
        mac.copy_from_slice(&self.mac(&iv, text));
        Ok(sealed)
    }

    pub(crate) fn open(&self, sealed: &[u8]) -> io::Result<Vec<u8>> {
        let damaged = || invalid_data("it is damaged, or was encrypted with another key");
        let (iv, rest) = sealed.split_first_chunk::<16>().ok_or_else(damaged)?;
        let (text, mac) = rest.split_last_chunk::<16>().ok_or_else(damaged)?;
        if !bool::from(self.mac(iv, text).ct_eq(mac)) {
            return Err(damaged());
        }
        let mut plain = text.to_vec();
        self.crypt(iv, &mut plain);
        Ok(plain)
    }

    fn crypt(&self, iv: &[u8; 16], bytes: &mut [u8]) {
        let key = &self.0.as_chunks::<32>().0[0];
        ctr::Ctr128BE::<aes::Aes256>::new(key.into(), iv.into()).apply_keystream(bytes);
    }

    fn mac(&self, iv: &[u8; 16], text: &[u8]) -> [u8; 16] {
        let (parts, _) = self.0.as_chunks::<16>();
        let k = &parts[2];
        let r = parts[3];
        let mut nonce = aes::Block::from(*iv);
        aes::Aes128::new(k.into()).encrypt_block(&mut nonce);
        poly1305::Poly1305::new(&aes::Block::from(r).concat(nonce)).compute_unpadded(text).into()
    }
}

fn decode_base64(text: &Value) -> Vec<u8> {
    STANDARD.decode(text.as_str().unwrap_or_default()).unwrap_or_default()
}

pub(crate) fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    let filled = ring::rand::SecureRandom::fill(&SystemRandom::new(), &mut bytes);
    filled
        .map(|()| bytes)
        .map_err(|_| io::Error::other("cannot get random bytes from the operating system"))
}
