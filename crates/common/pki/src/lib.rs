//! Node identity and mutual TLS: the cluster CA, join tokens, certificates, and keys at rest.
//!
//! This crate establishes who a peer is. What a role may do is decided elsewhere. Private keys and
//! token secrets never appear in `Debug` output, logs or errors.

pub mod accept;
pub mod authorize;
pub mod base36;
pub mod ca;
mod client_tls;
pub mod connect;
pub mod data_key;
pub mod direct;
pub mod divert;
pub mod files;
pub mod identity;
pub mod key;
pub mod limits;
mod listen;
pub mod lock;
mod patience;
pub mod pin;
pub mod renewal;
mod succession;
pub mod tls;
pub mod token;
mod verify;

pub use accept::{Incoming, PeerInfo, TlsConn, accept_stream};
pub use authorize::{Roles, peer_identity, peer_info, require};
pub use ca::{CaError, IssuedCertificate, RootCa, Subject};
pub use client_tls::{ClientAcceptor, ClientConnector, ClientFiles, ClientSubject, ClientTlsError};
pub use connect::{
    Connector, ExpectedPeer, channel, connector, connector_for, is_unknown_protocol,
};
pub use data_key::{DataKey, DataKeyError};
pub use divert::{Divert, DivertedConnection, diverted_stream};
pub use files::{FilesError, IdentityFiles, private_dir, write_atomic};
pub use identity::{Identity, IdentityError, Role, issuer_of, wall_now};
pub use key::{KeyError, NodeKey};
pub use listen::listen;
pub use lock::{DiskLock, NoUnlockKey, UnlockKey};
pub use pin::{PinError, PinnedConnector};
pub use renewal::{renew_at, retry_after};
pub use succession::trust_of;
pub use tls::{NodeTls, TlsError};
pub use token::{CaDigest, JoinToken, TokenError, TokenSecret};
pub use verify::PeerMismatch;
