//! Node identity and mutual TLS: the cluster CA, join tokens, certificates, and keys at rest.
//!
//! This crate establishes who a peer is. What a role may do is decided elsewhere. Private keys and
//! token secrets never appear in `Debug` output, logs or errors.

pub mod accept;
mod admission;
pub mod authorize;
pub mod autolock;
pub mod base36;
pub mod ca;
mod ca_certificate;
mod ca_key;
mod client_tls;
pub mod connect;
pub mod data_key;
mod deadline;
pub mod detour;
pub mod direct;
pub mod divert;
pub mod files;
pub mod grpc;
pub mod identity;
pub mod key;
pub mod limits;
mod listen;
mod manager_keys;
pub mod pin;
mod remote_unlock;
pub mod renewal;
mod rotation;
mod shares;
pub mod signpost;
pub mod socket;
pub mod tls;
pub mod token;
mod verify;
pub mod web;

pub use accept::{PeerInfo, TlsConn, TlsIncoming, accept_stream};
pub use admission::reject_handshakes;
pub use authorize::{AllowedRoles, peer_identity, peer_info, require_role};
pub use autolock::{DiskLock, InvalidUnlockKey, UnlockKey};
pub use ca::{CaError, CertificateSubject, IssuedCertificate, RootCa};
pub use ca_certificate::{CaCertificate, IssuedError, is_issued_by};
pub use ca_key::CaKeyError;
pub use client_tls::{
    ClientAcceptor, ClientConnector, ClientSubject, ClientTlsError, ClientTlsFiles,
};
pub use connect::{ExpectedPeer, TlsDialer, connector, connector_for, is_from_own_cluster};
pub use data_key::{DataKey, DataKeyError};
pub use divert::{DivertedConnection, ProtocolDivert, diverted_stream};
pub use files::{IdentityFiles, IdentityFilesError, create_private_dir, write_atomic};
pub use grpc::{channel, endpoint};
pub use identity::{CertificateRole, IdentityError, NodeIdentity, issuer_of, wall_now};
pub use key::{KeyError, NodeKey};
pub use listen::listen;
pub use manager_keys::ManagerKeys;
pub use pin::{PinError, PinnedConnector};
pub use remote_unlock::{UnlockReceiver, send_unlock_key};
pub use renewal::{renew_at, retry_after};
pub use rotation::trust_digest;
pub use shares::{Share, Shares};
pub use tls::{NodeTls, TlsError, external_ca_config};
pub use token::{CaDigest, JoinToken, TokenError, TokenSecret};
pub use verify::PeerMismatch;
