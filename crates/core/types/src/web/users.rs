//! Reads user lists in `htpasswd` format.

/// Each step doubles the time of a check, which anybody on the internet can cause.
const BCRYPT_COST_MAX: u32 = 12;

/// The length of each kind of hash, without its prefix. That of bcrypt includes the salt.
const BCRYPT_CHARS: usize = 53;
const APR1_CHARS: usize = 22;
const SHA1_CHARS: usize = 28;
const SHA1_PREFIX: &str = "{SHA}";

/// A password hash, including its prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PasswordHash {
    Bcrypt(String),
    /// Apache's variant of MD5-crypt.
    Apr1(String),
    Sha1(String),
}

/// Returns each user's name and hash. A stored list may have a SHA-1 hash of the wrong length,
/// which matches no password, and must not lock the other users out.
///
/// # Errors
/// Names the first invalid line, without quoting it: it may be a password.
pub fn parse_users(text: &str) -> Result<Vec<(String, PasswordHash)>, String> {
    let users: Vec<_> = entries(text).map(parse_user).collect::<Result<_, _>>()?;
    if users.is_empty() { Err("it lists no user".to_owned()) } else { Ok(users) }
}

/// Checks a list that is being submitted, in which every user must be able to log in.
///
/// # Errors
/// Names the first invalid line, without quoting it.
pub fn check_users(text: &str) -> Result<(), String> {
    let text = base::with_unix_line_ends(text).map_err(|reason| format!("it {reason}"))?;
    for ((_, number), (_, hash)) in entries(&text).zip(parse_users(&text)?) {
        if let PasswordHash::Sha1(hash) = hash {
            check_length(number, "SHA-1", &hash[SHA1_PREFIX.len()..], SHA1_CHARS)?;
        }
    }
    Ok(())
}

/// The lines that aren't empty or comments, with their numbers.
fn entries(text: &str) -> impl Iterator<Item = (&str, usize)> {
    let lines = text.lines().map(str::trim).zip(1..);
    lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
}

fn parse_user((line, number): (&str, usize)) -> Result<(String, PasswordHash), String> {
    let (name, hash) = line.split_once(':').unwrap_or_default();
    let hash = match hash.split('$').collect::<Vec<_>>()[..] {
        ["", "2y" | "2b" | "2a", cost, rest] => {
            check_length(number, "bcrypt", rest, BCRYPT_CHARS)?;
            if !cost.parse().is_ok_and(|cost: u32| (4..=BCRYPT_COST_MAX).contains(&cost)) {
                return Err(format!(
                    "line {number} needs a bcrypt cost from 4 to {BCRYPT_COST_MAX}"
                ));
            }
            PasswordHash::Bcrypt(hash.to_owned())
        }
        ["", "apr1", salt, rest] if salt.len() <= 8 => {
            check_length(number, "MD5", rest, APR1_CHARS)?;
            PasswordHash::Apr1(hash.to_owned())
        }
        [only] if only.starts_with(SHA1_PREFIX) => PasswordHash::Sha1(hash.to_owned()),
        _ => return Err(format!("line {number} is not `user:hash`, as `htpasswd -nB` prints it")),
    };
    Ok((name.to_owned(), hash))
}

fn check_length(number: usize, kind: &str, hash: &str, expected: usize) -> Result<(), String> {
    if hash.len() == expected {
        return Ok(());
    }
    Err(format!(
        "the {kind} hash on line {number} has {} characters instead of {expected}: generate the \
         line again with `htpasswd -nB`",
        hash.len()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHA1: &str = "{SHA}VBPuJHI7uixaa6LQGWx4s+5GKNE=";

    #[test]
    fn a_hash_of_the_wrong_length_is_rejected() {
        let bcrypt = format!("$2y$05${}", "a".repeat(BCRYPT_CHARS));
        for hash in [SHA1, "$apr1$r31.....$HqJZimcKQFAMYayBlzkrA/", &bcrypt] {
            assert_eq!(check_users(&format!("# staff\nann:{hash}\n")), Ok(()));
            for wrong in [&hash[..hash.len() - 1], &format!("{hash}a")] {
                let reason = check_users(&format!("# staff\nann:{wrong}\n")).unwrap_err();
                assert!(reason.contains("hash on line 2 has"), "{reason}");
            }
        }
    }

    #[test]
    fn a_stored_list_with_a_damaged_line_keeps_its_other_users() {
        for damaged in ["bob:{SHA}short", "# a\rb"] {
            let text = base::decode_text(format!("ann:{SHA1}\n{damaged}\n").as_bytes()).unwrap();
            assert_eq!(parse_users(&text).unwrap()[0].0, "ann");
            assert!(check_users(&text).unwrap_err().contains("line 2"));
        }
    }

    #[test]
    fn a_list_with_cr_line_ends_has_all_its_users() {
        let text = base::decode_text(format!("ann:{SHA1}\rbob:{SHA1}\r").as_bytes()).unwrap();
        let user = |name: &str| (name.to_owned(), PasswordHash::Sha1(SHA1.to_owned()));
        assert_eq!(parse_users(&text), Ok(vec![user("ann"), user("bob")]));
    }
}
