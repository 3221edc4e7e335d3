//! The user that test registries and password-protected routes accept.

pub const USER: &str = "someone";

pub const PASSWORD: &str = "secret-word";

/// bcrypt, with the fewest rounds.
pub const PASSWORD_HASH: &str = "$2b$04$abcdefghijklmnopqrstuujV0zJ3tj1V5vPQQ5i8Bd/sbbeTbZTaC";
