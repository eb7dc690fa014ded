//! The permission of a topic, and its forms in the two client protocols.

use crate::raftmq::TopicPermission;
use crate::v2::Permission;

/// The bit that allows receiving (`PermName.PERM_READ` in RocketMQ).
const PERM_READ: i64 = 4;
/// The bit that allows sending (`PermName.PERM_WRITE` in RocketMQ).
const PERM_WRITE: i64 = 2;
/// The highest valid `perm` value (`PermName.isValid` in RocketMQ).
const PERM_MAX: i64 = 7;

impl TopicPermission {
    fn new(is_readable: bool, is_writable: bool) -> Self {
        match (is_readable, is_writable) {
            (true, true) => Self::ReadWrite,
            (true, false) => Self::ReadOnly,
            (false, true) => Self::WriteOnly,
            (false, false) => Self::NoAccess,
        }
    }

    /// Returns whether consumers may receive from the topic.
    pub fn is_readable(self) -> bool {
        matches!(self, Self::ReadWrite | Self::ReadOnly)
    }

    /// Returns whether producers may send to the topic.
    pub fn is_writable(self) -> bool {
        matches!(self, Self::ReadWrite | Self::WriteOnly)
    }

    /// Returns this permission without the right to receive.
    pub fn without_reads(self) -> Self {
        Self::new(false, self.is_writable())
    }

    /// Converts the `perm` value of the remoting protocol. Returns `None` if it is invalid.
    ///
    /// The lowest bit (`PermName.PERM_INHERIT`) is ignored. It makes a topic a template for
    /// automatic creation, and the Dashboard sets it by default.
    pub fn from_perm(perm: i64) -> Option<Self> {
        let is_valid = (0..=PERM_MAX).contains(&perm);
        is_valid.then(|| Self::new(perm & PERM_READ != 0, perm & PERM_WRITE != 0))
    }

    /// Returns the `perm` value of the remoting protocol.
    pub fn perm(self) -> i64 {
        i64::from(self.is_readable()) * PERM_READ + i64::from(self.is_writable()) * PERM_WRITE
    }

    /// Returns the name that the option `--permission` uses.
    pub fn name(self) -> &'static str {
        match self {
            Self::ReadWrite => "read-write",
            Self::ReadOnly => "read-only",
            Self::WriteOnly => "write-only",
            Self::NoAccess => "none",
        }
    }
}

impl From<TopicPermission> for Permission {
    fn from(permission: TopicPermission) -> Self {
        match permission {
            TopicPermission::ReadWrite => Self::ReadWrite,
            TopicPermission::ReadOnly => Self::Read,
            TopicPermission::WriteOnly => Self::Write,
            TopicPermission::NoAccess => Self::None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn perm_values_round_trip_without_the_inherit_bit() {
        let round_trip = |perm| TopicPermission::from_perm(perm).map(TopicPermission::perm);
        assert_eq!([0, 2, 4, 6, 7].map(round_trip), [0, 2, 4, 6, 6].map(Some));
        assert_eq!([-1, 8].map(round_trip), [None, None]);
        assert_eq!(TopicPermission::from_perm(4), Some(TopicPermission::ReadOnly));
    }
}
