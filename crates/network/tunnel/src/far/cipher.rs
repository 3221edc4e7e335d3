//! Encrypts the messages with which two nodes find a path.
//!
//! They must work before there is a WireGuard session, so their keys are derived from the nodes'
//! long-term keys. They carry no user data, and a replay achieves nothing.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SystemRandom, generate};
use traversal::datagram::HEADER_BYTES;

use crate::{PrivateKey, PublicKey};

/// Separates these keys from WireGuard's own use of the shared secret.
const LABEL: &[u8] = b"shoal path discovery 1";

/// Each direction has its own key, so a message can't be reflected to its sender.
pub(super) struct PeerCipher {
    pub peer: PublicKey,
    sending: LessSafeKey,
    receiving: LessSafeKey,
}

impl PeerCipher {
    /// Returns `None` for a public key that gives a known secret.
    pub(super) fn new(own: &PrivateKey, peer: PublicKey) -> Option<Self> {
        let shared = own.secret().diffie_hellman(&peer.point());
        let secret = Salt::new(HKDF_SHA256, LABEL).extract(shared.as_bytes());
        let key = |from: PublicKey, to: PublicKey| {
            let info = [&from.as_bytes()[..], &to.as_bytes()[..]];
            let material = secret.expand(&info, &CHACHA20_POLY1305).ok()?;
            Some(LessSafeKey::new(UnboundKey::from(material)))
        };
        let own = own.public();
        let cipher = Self { peer, sending: key(own, peer)?, receiving: key(peer, own)? };
        shared.was_contributory().then_some(cipher)
    }

    /// Returns the whole datagram.
    pub(super) fn seal(&self, header: [u8; HEADER_BYTES], mut message: Vec<u8>) -> Option<Vec<u8>> {
        let nonce: [u8; NONCE_LEN] = generate(&SystemRandom::new()).ok()?.expose();
        let unique = Nonce::assume_unique_for_key(nonce);
        self.sending.seal_in_place_append_tag(unique, Aad::from(header), &mut message).ok()?;
        Some([&header[..], &nonce, &message].concat())
    }

    pub(super) fn open(&self, datagram: &[u8]) -> Option<Vec<u8>> {
        let (header, rest) = datagram.split_first_chunk::<HEADER_BYTES>()?;
        let (nonce, sealed) = rest.split_first_chunk()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let mut message = sealed.to_vec();
        let length =
            self.receiving.open_in_place(nonce, Aad::from(header), &mut message).ok()?.len();
        message.truncate(length);
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_peer_can_open_an_unchanged_message() {
        let [a, b, c] = [(); 3].map(|()| PrivateKey::generate().unwrap());
        let cipher =
            |own: &PrivateKey, peer: &PrivateKey| PeerCipher::new(own, peer.public()).unwrap();
        let sealed = cipher(&a, &b).seal([0x10, 0, 0, 1], b"probe".to_vec()).unwrap();
        assert_eq!(cipher(&b, &a).open(&sealed).unwrap(), b"probe");
        assert_eq!(cipher(&a, &b).open(&sealed), None);
        assert_eq!(cipher(&c, &a).open(&sealed), None);
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert_eq!(cipher(&b, &a).open(&changed), None);
            assert_eq!(cipher(&b, &a).open(&sealed[..at]), None);
        }
        assert!(PeerCipher::new(&a, PublicKey::from_bytes([0; 32])).is_none());
    }
}
