//! Parsers for the values that both flags and files contain, and conversions to Unix time.

use std::time::{Duration, SystemTime};

use raftmq_proto::raftmq::Backoff;
use serde::{Deserialize, Deserializer};

use crate::Failure;

/// Parses an integer with a unit: `500ms`, `10s`, `5m`, `2h` or `3d`. Only 0 needs no unit. The
/// result is at most `i64::MAX` milliseconds, so that adding it to a timestamp cannot overflow.
pub fn duration(text: &str) -> Result<Duration, Failure> {
    let invalid = || {
        Failure::usage(format!(
            "invalid duration {text:?}: expected a value such as 500ms, 10s, 5m, 2h or 3d"
        ))
    };
    let digits = text.trim_end_matches(|character: char| !character.is_ascii_digit());
    let unit_ms = match &text[digits.len()..] {
        "" if digits == "0" => 1,
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return Err(invalid()),
    };
    let count: u64 = digits.parse().map_err(|_| invalid())?;
    let ms = count.checked_mul(unit_ms).filter(|ms| i64::try_from(*ms).is_ok());
    ms.map(Duration::from_millis).ok_or_else(invalid)
}

/// Parses at least one duration, separated by spaces or commas.
pub fn durations(text: &str) -> Result<Vec<Duration>, Failure> {
    let parts = text.split([' ', ',']).filter(|part| !part.is_empty());
    let durations = parts.map(duration).collect::<Result<Vec<_>, _>>()?;
    if durations.is_empty() {
        return Err(Failure::usage("expected a list of durations, such as '1s 5s 1m'"));
    }
    Ok(durations)
}

/// Parses a size with a unit, such as `64MiB`, `1.5GB` or Kubernetes' `10Gi`, into bytes. Only 0
/// needs no unit. `64M` is rejected, because programs disagree on whether it is a power of two.
pub fn size(text: &str) -> Result<u64, Failure> {
    let has_unit = text == "0" || text.ends_with(['B', 'i']);
    match text.parse() {
        Ok(bytesize::ByteSize(bytes)) if has_unit && i64::try_from(bytes).is_ok() => Ok(bytes),
        _ => Err(Failure::usage(format!(
            "invalid size {text:?}: expected a value with a unit, such as 64MiB, 10GB or 512B"
        ))),
    }
}

/// Converts `time` to Unix time in milliseconds. Fails unless the result is positive.
pub fn unix_time_ms(time: SystemTime) -> Result<u64, Failure> {
    match time.duration_since(SystemTime::UNIX_EPOCH).map(|since| since.as_millis()) {
        Ok(ms @ 1..) => u64::try_from(ms).map_err(Failure::usage),
        Ok(0) | Err(_) => Err(Failure::usage("the time must be after 1970-01-01T00:00:00Z")),
    }
}

/// Returns the Unix time in milliseconds according to the local clock, which may be skewed.
pub fn now_ms() -> u64 {
    unix_time_ms(SystemTime::now()).unwrap_or_default()
}

/// Parses a [`backoff`], or `default`.
pub fn backoff_update(text: &str) -> Result<Backoff, Failure> {
    if text == "default" { Ok(Backoff::default()) } else { backoff(text) }
}

/// Parses a list such as `1s,5s,30s`, or `exponential:` followed by overrides of
/// `initial=1s,max=2h,multiplier=2`.
pub fn backoff(text: &str) -> Result<Backoff, Failure> {
    let ms = |text: &str| duration(text).map(|duration| duration.as_millis() as u64);
    let Some(parts) = text.strip_prefix("exponential") else {
        let delays_ms = text.split(',').map(ms).collect::<Result<_, _>>()?;
        return Ok(Backoff { delays_ms, ..Backoff::default() });
    };
    let mut backoff =
        Backoff { initial_ms: 1_000, max_ms: 2 * 3_600_000, multiplier: 2.0, ..Backoff::default() };
    for part in parts.trim_start_matches(':').split(',').filter(|part| !part.is_empty()) {
        match part.split_once('=') {
            Some(("initial", value)) => backoff.initial_ms = ms(value)?,
            Some(("max", value)) => backoff.max_ms = ms(value)?,
            Some(("multiplier", value)) => {
                backoff.multiplier = value.parse().map_err(|_| {
                    Failure::usage(format!("invalid multiplier {value:?}: expected a number"))
                })?;
            }
            _ => {
                return Err(Failure::usage(format!(
                    "invalid backoff parameter {part:?}: expected a value such as \
                     exponential:initial=5s,max=2h,multiplier=2"
                )));
            }
        }
    }
    Ok(backoff)
}

/// Reads a TOML value of any type as text, so that the error for a bare number comes from a parser
/// that can name the units.
pub fn deserialize_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Ok(match toml::Value::deserialize(deserializer)? {
        toml::Value::String(text) => text,
        other => other.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_a_unit() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("10s"), Ok(Duration::from_secs(10)));
        assert_eq!(duration("3d"), Ok(Duration::from_secs(3 * 86_400)));
        for invalid in ["", "10", "s", "1.5s", "10 s", "99999999999999999999d", "-1s"] {
            assert!(duration(invalid).is_err(), "{invalid}");
        }
        assert_eq!(duration("0s"), Ok(Duration::ZERO));
    }

    #[test]
    fn sizes_have_a_unit() {
        let sizes = ["64MiB", "10Gi", "1.5 GB", "7B", "0"].map(|text| size(text).unwrap());
        assert_eq!(sizes, [64 << 20, 10 << 30, 1_500_000_000, 7, 0]);
        for invalid in ["", "64", "64M", "64Mb", "-1MiB", "MiB", "99999999999PiB"] {
            assert!(size(invalid).is_err(), "{invalid}");
        }
    }
}
