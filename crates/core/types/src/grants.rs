//! A caller's roles, each on some stacks, such as "deploy staging, view production".
//!
//! This is only the data. `access::allows` decides what it permits.

use std::collections::{BTreeMap, BTreeSet};

use crate::Permission;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StackScope {
    /// All stacks, and the objects outside any stack.
    All,
    /// Names, and patterns such as `pr-*`.
    Only(BTreeSet<String>),
}

/// The stacks of each role.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grants(BTreeMap<Permission, StackScope>);

impl StackScope {
    /// Reads a list from a request or a record, where an empty one means all stacks.
    pub fn from_list(stacks: impl IntoIterator<Item = String>) -> Self {
        let stacks = BTreeSet::from_iter(stacks);
        if stacks.is_empty() { Self::All } else { Self::Only(stacks) }
    }

    /// `None` if it isn't limited to any stacks.
    #[must_use]
    pub const fn limit(&self) -> Option<&BTreeSet<String>> {
        match self {
            Self::All => None,
            Self::Only(stacks) => Some(stacks),
        }
    }

    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.limit().into_iter().flatten()
    }

    /// `stack` is `None` for an object outside any stack.
    #[must_use]
    pub fn covers(&self, stack: Option<&str>) -> bool {
        self.limit().is_none_or(|own| stack.is_some_and(|stack| crate::stack::covers(own, stack)))
    }

    fn add(&mut self, other: &Self) {
        match (&mut *self, other) {
            (Self::Only(own), Self::Only(other)) => own.extend(other.iter().cloned()),
            _ => *self = Self::All,
        }
    }
}

impl Default for StackScope {
    fn default() -> Self {
        Self::Only(BTreeSet::new())
    }
}

impl Grants {
    #[must_use]
    pub fn admin() -> Self {
        Self::from_iter([(Permission::Admin, StackScope::All)])
    }

    /// The deploy role on these stacks.
    pub fn deploy(stacks: impl IntoIterator<Item = String>) -> Self {
        Self::from_iter([(Permission::Deploy, StackScope::Only(stacks.into_iter().collect()))])
    }

    /// The highest role comes first.
    pub fn iter(&self) -> impl Iterator<Item = (Permission, &StackScope)> {
        self.0.iter().rev().map(|(permission, stacks)| (*permission, stacks))
    }

    /// The highest role with its stacks, which is all that release 0.5 knows of a caller.
    #[must_use]
    pub fn highest(&self) -> (Permission, &StackScope) {
        static NO_STACKS: StackScope = StackScope::Only(BTreeSet::new());
        self.iter().next().unwrap_or((Permission::Open, &NO_STACKS))
    }

    /// The stacks on which the caller has this role or a higher one.
    #[must_use]
    pub fn scope(&self, permission: Permission) -> StackScope {
        let mut all = StackScope::default();
        self.0.range(permission..).for_each(|(_, stacks)| all.add(stacks));
        all
    }
}

/// As the option `--grant` takes them, such as `deploy:shop,blog view`.
impl std::fmt::Display for Grants {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let grant = |(role, stacks): (Permission, &StackScope)| match stacks.limit() {
            Some(names) => format!("{}:{}", role.name(), Vec::from_iter(names.clone()).join(",")),
            None => role.name().to_owned(),
        };
        f.write_str(&Vec::from_iter(self.iter().map(grant)).join(" "))
    }
}

/// The union. The admin role includes all others.
impl<'a> std::iter::Sum<&'a Self> for Grants {
    fn sum<I: Iterator<Item = &'a Self>>(all: I) -> Self {
        let union = Self::from_iter(all.flat_map(|grants| grants.0.clone()));
        if union.scope(Permission::Admin) == StackScope::All { Self::admin() } else { union }
    }
}

impl FromIterator<(Permission, StackScope)> for Grants {
    fn from_iter<T: IntoIterator<Item = (Permission, StackScope)>>(grants: T) -> Self {
        let mut all = BTreeMap::<Permission, StackScope>::new();
        for (permission, stacks) in grants {
            all.entry(permission).or_default().add(&stacks);
        }
        Self(all)
    }
}
