//! The values of settings that have a unit. A number without a unit is rejected, unless it is 0 or
//! the name of the setting contains the unit.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use raftmq_broker::{duration_text, durations_text, size_text};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::SettingValue;
use crate::exit::Failure;
use crate::parse;

/// Declares a setting that wraps `$field`, and that is written as text in flags and in the file.
macro_rules! setting_with_unit {
    ($(#[$doc:meta])* $name:ident($field:ty), $parse:expr, $format:expr) => {
        $(#[$doc])*
        #[derive(Clone, Debug)]
        pub struct $name(pub $field);

        impl FromStr for $name {
            type Err = Failure;

            fn from_str(text: &str) -> Result<Self, Failure> {
                $parse(text).map(Self)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&$format(self.0.clone()))
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                parse::deserialize_text(deserializer)?.parse().map_err(D::Error::custom)
            }
        }

        impl SettingValue<$field> for $name {
            fn to_field(&self) -> $field {
                self.0.clone()
            }

            fn from_field(field: &$field) -> Option<Self> {
                Some(Self(field.clone()))
            }
        }
    };
}

setting_with_unit! {
    /// A duration such as `72h`.
    DurationSetting(Duration), parse::duration, duration_text
}

setting_with_unit! {
    /// A list of durations such as `1s 5s 1m`.
    DurationListSetting(Vec<Duration>), parse::durations, durations_text
}

setting_with_unit! {
    /// A size such as `64MiB`, in bytes.
    SizeSetting(u64), parse::size, size_text
}

setting_with_unit! {
    /// A rate in bytes per second: a size such as `100MiB`, or a number of bytes.
    RateSetting(u64),
    |text: &str| text.parse().or_else(|_| parse::size(text.trim_end_matches("/s"))),
    size_text
}

impl SettingValue<Option<u64>> for SizeSetting {
    fn to_field(&self) -> Option<u64> {
        Some(self.0)
    }

    fn from_field(field: &Option<u64>) -> Option<Self> {
        field.map(Self)
    }
}

impl SettingValue<Arc<AtomicU64>> for RateSetting {
    fn to_field(&self) -> Arc<AtomicU64> {
        Arc::new(AtomicU64::new(self.0))
    }

    fn from_field(field: &Arc<AtomicU64>) -> Option<Self> {
        Some(Self(field.load(Relaxed)))
    }
}
