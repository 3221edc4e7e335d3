//! Decides whether a caller may make a request, from its role, the required permission and the
//! target object.
//!
//! Access is denied by default. An object outside any stack is only accessible to callers whose
//! role covers all stacks.

mod changes;
mod exclusions;
mod expiry;
mod file_users;
mod references;

use types::stack::covers;
use types::{Caller, ErrorCode, Fault, Permission};

pub use crate::changes::{authorize_changes, authorize_entry, authorize_whole_stack, is_shared};
pub use crate::exclusions::excluded_setting;
pub use crate::expiry::{begin_removal, is_volume_mounted, leftovers};
pub use crate::file_users::{FileUser, FileUsers};
pub use crate::references::{follower_using, stored_value_reader};

/// The object that a request acts on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessTarget<'a> {
    /// No single object: a list, or the caller's own connection.
    None,
    /// With the stack that it belongs to, if there is one.
    One { name: &'a str, stack: Option<&'a str> },
}

/// Fails if the caller's role doesn't grant the permission for this object.
pub fn authorize(
    caller: &Caller,
    right: Permission,
    object: AccessTarget<'_>,
) -> Result<(), Fault> {
    let rejected = |reason: String| {
        let message = format!("Permission denied: {} {reason}", caller.name);
        Err(Fault::new(ErrorCode::PermissionDenied, message))
    };
    let role = &caller.role;
    if role.permission < right {
        let has = role.permission.name();
        let needs = right.name();
        return rejected(format!("has {has} permission, but this requires {needs}"));
    }
    let Some(stacks) = role.stacks.as_ref().filter(|_| right > Permission::Open) else {
        return Ok(());
    };
    match object {
        AccessTarget::None if right == Permission::View => Ok(()),
        AccessTarget::One { stack: Some(stack), .. } if covers(stacks, stack) => Ok(()),
        AccessTarget::None => rejected("may only change objects in its own stacks".to_owned()),
        AccessTarget::One { name, stack: Some(stack) } => {
            rejected(format!("has no permission for {name} in stack {stack}"))
        }
        AccessTarget::One { name, stack: None } => {
            rejected(format!("has no permission for {name}, which is not in any of its stacks"))
        }
    }
}

#[cfg(test)]
mod tests {
    use types::{AccessRole, CallerTransport};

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
        deploy in shop asks for deploy on web of bank: ann has no permission for web in stack bank
        deploy in shop asks for view on web: ann has no permission for web, which is not in any of \
            its stacks
        deploy in shop asks for view: yes
        deploy in shop asks for deploy: ann may only change objects in its own stacks
        deploy in shop asks for open: yes
    ";

    fn right(name: &str) -> Permission {
        Permission::ALL.into_iter().find(|right| right.name() == name).expect(name)
    }

    fn caller(role: &str) -> Caller {
        let (has, stacks) = role.split_once(" in ").map_or((role, None), |(a, b)| (a, Some(b)));
        let stacks = stacks.map(|names| names.split(',').map(str::to_owned).collect());
        let role = AccessRole { permission: right(has), stacks };
        Caller { name: "ann".into(), groups: Vec::new(), via: CallerTransport::Socket, role }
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
