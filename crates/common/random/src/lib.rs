//! Generates names that never repeat, from the kernel's random source.
//!
//! Code that runs in the simulation takes its IDs from a seeded `base::IdGenerator` instead.

/// Returns 64 random hexadecimal digits, like the name of an anonymous volume in Docker.
#[must_use]
pub fn random_name() -> String {
    let mut bytes = [0; 32];
    // The kernel's random source never fails after boot.
    let _ = ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut bytes);
    hex::encode(bytes)
}
