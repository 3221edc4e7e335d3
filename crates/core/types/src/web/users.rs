//! Reads user lists in `htpasswd` format.

/// Each step doubles the time of a check, which anybody on the internet can cause.
const BCRYPT_COST_MAX: u32 = 12;

/// A password hash, including its prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PasswordHash {
    Bcrypt(String),
    /// Apache's variant of MD5-crypt.
    Apr1(String),
    Sha1(String),
}

/// Returns each user's name and hash.
///
/// # Errors
/// Names the first invalid line, without quoting it: it may be a password.
pub fn parse_users(text: &str) -> Result<Vec<(String, PasswordHash)>, String> {
    let lines = text.lines().map(str::trim).zip(1..);
    let user = |(line, number): (&str, usize)| {
        let (name, hash) = line.split_once(':').unwrap_or_default();
        let hash = match hash.split('$').collect::<Vec<_>>()[..] {
            ["", "2y" | "2b" | "2a", cost, rest] if rest.len() == 53 => {
                if !cost.parse().is_ok_and(|cost: u32| (4..=BCRYPT_COST_MAX).contains(&cost)) {
                    return Err(format!(
                        "line {number} needs a bcrypt cost from 4 to {BCRYPT_COST_MAX}"
                    ));
                }
                PasswordHash::Bcrypt(hash.to_owned())
            }
            ["", "apr1", salt, rest] if salt.len() <= 8 && rest.len() == 22 => {
                PasswordHash::Apr1(hash.to_owned())
            }
            [only] if only.starts_with("{SHA}") => PasswordHash::Sha1(hash.to_owned()),
            _ => {
                return Err(format!(
                    "line {number} is not `user:hash`, as `htpasswd -nB` prints it"
                ));
            }
        };
        Ok((name.to_owned(), hash))
    };
    let users = lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')).map(user);
    let users: Vec<_> = users.collect::<Result<_, _>>()?;
    if users.is_empty() { Err("it lists no user".to_owned()) } else { Ok(users) }
}
