//! Looks up users and groups, first with the C library and then with the host's programs.

use std::ffi::CString;

use nix::unistd::{Group, User, getgrouplist};

use crate::command;

/// A user of this host.
#[derive(Debug, PartialEq, Eq)]
pub struct HostUser {
    pub name: String,
    pub groups: Vec<String>,
}

/// Returns the user with this ID. It may block for seconds if a directory server is down.
#[must_use]
pub fn user(uid: u32) -> Option<HostUser> {
    user_from_libc(uid).or_else(|| IS_STATIC.then(|| user_from_host(uid))?)
}

/// Returns the ID of a group. It may block for seconds if a directory server is down.
#[must_use]
pub fn group_id(name: &str) -> Option<u32> {
    let known = Group::from_name(name).ok().flatten().map(|group| group.gid.as_raw());
    known.or_else(|| IS_STATIC.then(|| group_id_from_host(name))?)
}

fn user_from_libc(uid: u32) -> Option<HostUser> {
    let user = User::from_uid(uid.into()).ok()??;
    let name = CString::new(user.name.as_str()).ok()?;
    let ids = getgrouplist(&name, user.gid).unwrap_or_default();
    let groups = ids.into_iter().filter_map(|gid| Some(Group::from_gid(gid).ok()??.name));
    Some(HostUser { name: user.name, groups: groups.collect() })
}

fn user_from_host(uid: u32) -> Option<HostUser> {
    let entry = command::output("getent", &["passwd", &uid.to_string()])?;
    let (name, _) = entry.split_once(':')?;
    // Group names from Active Directory contain spaces, so they are separated by NUL.
    let groups = command::output("id", &["-Gnz", "--", name]).unwrap_or_default();
    let groups = groups.split_terminator('\0').map(str::to_owned).collect();
    Some(HostUser { name: name.to_owned(), groups })
}

fn group_id_from_host(name: &str) -> Option<u32> {
    command::output("getent", &["group", "--", name])?.split(':').nth(2)?.parse().ok()
}

const IS_STATIC: bool = cfg!(target_feature = "crt-static");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_programs_agree_with_the_c_library() {
        let root = user_from_host(0).unwrap();
        assert_eq!(root.name, "root");
        assert!(root.groups.contains(&"root".to_owned()), "{root:?}");
        assert_eq!(user_from_libc(0), Some(root));
        assert_eq!(group_id_from_host("root"), Some(0));
    }

    #[test]
    fn unknown_accounts_are_not_found() {
        assert_eq!(user_from_host(4_000_000_001), None);
        assert_eq!(group_id_from_host("--help"), None);
        assert_eq!(group_id("no-such-group"), None);
    }
}
