//! Decides whether a caller may make a request, from its grants, the required permission and the
//! target object.
//!
//! Access is denied by default. An object outside any stack is only accessible through a grant that
//! covers all stacks.

mod backups;
mod changes;
mod exclusions;
mod expiry;
mod file_users;
mod references;
mod rivals;
mod sign_in;

use types::stack::covers;
use types::{Caller, ErrorCode, Fault, Labels, Permission, labels};

pub use crate::backups::{authorize_backups, sees_volume};
pub use crate::changes::{
    authorize_changes, authorize_entry, authorize_service, authorize_whole_stack, is_shared,
};
pub use crate::exclusions::excluded_setting;
pub use crate::expiry::{begin_removal, is_volume_mounted, leftovers};
pub use crate::file_users::{FileUser, FileUsers};
pub use crate::references::{follower_using, stored_value_reader};
pub use crate::sign_in::{check_claims, matching_rules, person_name};

/// The object that a request acts on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessTarget<'a> {
    /// No single object: a list, or the caller's own connection.
    None,
    /// With the stack that it belongs to, if there is one.
    One { name: &'a str, stack: Option<&'a str> },
}

/// `true` if one of the caller's grants has the permission for this stack, or for the objects
/// outside any stack. For example, "deploy staging, view production" may view both, and change only
/// staging.
#[must_use]
pub fn allows(caller: &Caller, permission: Permission, stack: Option<&str>) -> bool {
    let mut grants = caller.grants.iter();
    permission == Permission::Open
        || grants.any(|(role, stacks)| role >= permission && stacks.covers(stack))
}

/// `true` if an administrator has let a stack on which the caller has this role use the network,
/// secret or config.
#[must_use]
pub fn is_shared_with_caller(caller: &Caller, permission: Permission, labels: &Labels) -> bool {
    let listed = labels::shared_with(labels);
    // Two patterns overlap if one covers an example of the other.
    let example = |pattern: &String| pattern.replace('*', "x");
    let mut grants = caller.grants.iter().filter(|(role, _)| *role >= permission);
    grants.any(|(_, own)| {
        is_shared(labels)
            || own.names().any(|it| covers(&listed, &example(it)))
            || listed.iter().any(|it| own.covers(Some(&example(it))))
    })
}

/// Fails unless the caller has the permission for this object. Any grant may read a list, which is
/// then filtered.
pub fn authorize(
    caller: &Caller,
    permission: Permission,
    object: AccessTarget<'_>,
) -> Result<(), Fault> {
    let (highest, _) = caller.grants.highest();
    let needed = permission.name();
    let reason = match object {
        _ if highest < permission => {
            format!("has {} permission, but this requires {needed}", highest.name())
        }
        AccessTarget::None if permission == Permission::View => return Ok(()),
        AccessTarget::None if allows(caller, permission, None) => return Ok(()),
        AccessTarget::One { stack, .. } if allows(caller, permission, stack) => return Ok(()),
        AccessTarget::None => "may only change objects in its own stacks".to_owned(),
        AccessTarget::One { name, stack } if allows(caller, Permission::View, stack) => {
            format!("has view permission for {name}, but this requires {needed}")
        }
        AccessTarget::One { name, stack } if stack == Some(name) => {
            format!("has no permission for stack {name}")
        }
        // A caller could otherwise list the other stacks, by trying the prefixes of IDs.
        AccessTarget::One { name, .. } => {
            format!("has no permission for {name}, which is not in any of its stacks")
        }
    };
    Err(denied(caller, &reason))
}

fn denied(caller: &Caller, reason: &str) -> Fault {
    Fault::new(ErrorCode::PermissionDenied, format!("Permission denied: {} {reason}", caller.name))
}

#[cfg(test)]
mod tests {
    use types::{CallerTransport, StackScope};

    use super::*;

    /// Requests in words: `RIGHT [in STACKS] asks for RIGHT [on OBJECT [of STACK]]: ANSWER`.
    const CASES: &str = "
        admin asks for admin: yes
        admin asks for deploy on web of shop: yes
        admin asks for deploy on web: yes
        deploy asks for admin: ann has deploy permission, but this requires admin
        deploy asks for deploy on web of shop: yes
        deploy asks for view: yes
        view asks for deploy on web of shop: ann has view permission, but this requires deploy
        view asks for view on web: yes
        open asks for open: yes
        open asks for view: ann has open permission, but this requires view
        deploy in shop,blog asks for deploy on web of shop: yes
        deploy in shop,blog asks for view on web of blog: yes
        deploy in shop asks for deploy on web of bank: ann has no permission for web, which is not \
            in any of its stacks
        deploy in shop asks for deploy on bank of bank: ann has no permission for stack bank
        deploy in shop asks for view on web: ann has no permission for web, which is not in any of \
            its stacks
        deploy in shop asks for view: yes
        deploy in shop asks for deploy: ann may only change objects in its own stacks
        deploy in shop asks for open: yes
        deploy in test and view in shop asks for view on web of shop: yes
        deploy in test and view in shop asks for deploy on web of test: yes
        deploy in test and view in shop asks for deploy on web of shop: ann has view permission \
            for web, but this requires deploy
        deploy in test and view in shop asks for view on web of bank: ann has no permission for \
            web, which is not in any of its stacks
        deploy in test and view asks for view on web: yes
        deploy in test and view asks for deploy: ann may only change objects in its own stacks
        deploy in test and deploy in shop asks for deploy on web of test: yes
    ";

    fn right(name: &str) -> Permission {
        Permission::named(name).expect(name)
    }

    fn caller(grants: &str) -> Caller {
        let grant = |text: &str| {
            let (role, stacks) = text.split_once(" in ").unwrap_or((text, ""));
            (right(role), StackScope::from_list(stacks.split_terminator(',').map(str::to_owned)))
        };
        let grants = grants.split(" and ").map(grant).collect();
        Caller { name: "ann".into(), groups: Vec::new(), via: CallerTransport::Socket, grants }
    }

    #[test]
    fn a_shared_object_reaches_only_the_stacks_that_it_names() {
        for (grants, listed, is_reached) in [
            ("deploy in shop", "blog, shop", true),
            ("deploy in shop", "shop2", false),
            ("deploy in pr-*", "pr-1", true),
            ("deploy in pr-1", "pr-*", true),
            ("deploy in pr-*", "pr-1*", true),
            ("deploy in test and view in shop", "shop", false),
        ] {
            let labels = Labels::from([(labels::SHARED_WITH.to_owned(), listed.to_owned())]);
            let found = is_shared_with_caller(&caller(grants), Permission::Deploy, &labels);
            assert_eq!(found, is_reached, "{grants}: {listed}");
        }
    }

    #[test]
    fn roles_grant_exactly_their_permissions() {
        for case in CASES.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (question, answer) = case.split_once(": ").unwrap();
            let (role, wanted) = question.split_once(" asks for ").unwrap();
            let (needs, object) =
                wanted.split_once(" on ").map_or((wanted, None), |(a, b)| (a, Some(b)));
            let object = object.map_or(AccessTarget::None, |text| {
                let (name, stack) =
                    text.split_once(" of ").map_or((text, None), |(a, b)| (a, Some(b)));
                AccessTarget::One { name, stack }
            });
            let found = match authorize(&caller(role), right(needs), object) {
                Ok(()) => "yes".to_owned(),
                Err(fault) => fault.message.replace("Permission denied: ", ""),
            };
            assert_eq!(found, answer, "{case}");
        }
    }
}
