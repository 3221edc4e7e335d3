//! A distinct ID type for each kind of object, so that a task ID can't be passed as a node ID. Each
//! wraps a [`base::Id`] and has the same text and bytes.

use std::fmt::{self, Debug, Display, Formatter};
use std::str::FromStr;

use base::{Id, ParseIdError};

macro_rules! typed_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub Id);

        impl $name {
            /// The smallest and the largest identity: the ends of a range of keys.
            pub const MIN: Self = Self(match Id::from_u128(1) {
                Some(id) => id,
                None => panic!("one is not zero"),
            });
            pub const MAX: Self = Self(match Id::from_u128(u128::MAX) {
                Some(id) => id,
                None => panic!("the largest number is not zero"),
            });

            #[must_use]
            pub const fn to_bytes(self) -> [u8; 16] {
                self.0.to_bytes()
            }

            #[must_use]
            pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
                Id::from_bytes(bytes).map(Self)
            }
        }

        impl Display for $name {
            fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
                Display::fmt(&self.0, f)
            }
        }

        impl Debug for $name {
            fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
                Display::fmt(&self.0, f)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                text.parse().map(Self)
            }
        }

        impl From<Id> for $name {
            fn from(id: Id) -> Self {
                Self(id)
            }
        }
    };
}

typed_id!(
    /// Identity of the cluster.
    ClusterId
);
typed_id!(
    /// Identity of a node; also the common name of its certificate.
    NodeId
);
typed_id!(
    /// Identity of a service.
    ServiceId
);
typed_id!(
    /// Identity of a task; also of its container.
    TaskId
);
typed_id!(
    /// Identity of a network.
    NetworkId
);

typed_id!(
    /// Identity of a secret or a config.
    SecretOrConfigId
);
typed_id!(
    /// Identity of a volume of the cluster; a name that is used again gets another one.
    VolumeId
);

impl NetworkId {
    /// The predefined networks of every node: `host`, `none` and `bridge`. They are not in the
    /// store.
    pub const HOST: Self = Self::predefined(1);
    pub const NONE: Self = Self::predefined(2);
    pub const BRIDGE: Self = Self::predefined(3);

    const fn predefined(number: u128) -> Self {
        match Id::from_u128(number) {
            Some(id) => Self(id),
            None => panic!("the number is not zero"),
        }
    }

    /// `host`, `none` or `bridge`.
    #[must_use]
    pub fn from_predefined_name(name: &str) -> Option<Self> {
        match name {
            "host" => Some(Self::HOST),
            "none" => Some(Self::NONE),
            "bridge" => Some(Self::BRIDGE),
            _ => None,
        }
    }

    /// Returns the ID as clients see it. The stored IDs of the predefined networks differ only in
    /// their last digit, so those also get it as their first, to keep short IDs apart.
    #[must_use]
    pub fn for_clients(self) -> String {
        let id = self.to_string();
        match self.is_predefined() {
            true => format!("{}{}", &id[id.len() - 1..], &id[1..]),
            false => id,
        }
    }

    #[must_use]
    pub fn is_predefined(self) -> bool {
        [Self::HOST, Self::NONE, Self::BRIDGE].contains(&self)
    }
}
