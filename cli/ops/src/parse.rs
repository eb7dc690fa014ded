//! Parsers for the values that both flags and files contain, and conversions to Unix time.

use std::time::{Duration, SystemTime};

use jiff::{Span, SpanRelativeTo};
use raftmq_proto::raftmq::Backoff;
use serde::{Deserialize, Deserializer};

use crate::Failure;

/// Parses a duration such as `500ms`, `1h30m`, `1.5h` or `3 days`. Only 0 needs no unit. A day has 24 hours. The
/// result is a whole number of milliseconds below 20,000 years, so that adding it to a timestamp cannot overflow.
pub fn duration(text: &str) -> Result<Duration, Failure> {
    // Other programs read a capital M as months.
    let is_ambiguous = text.trim().ends_with('M') && !text.trim().starts_with('P');
    let span =
        if text.trim() == "0" { Ok(Span::new()) } else { text.trim().to_lowercase().parse() };
    let exact = span.and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
    match exact.and_then(Duration::try_from) {
        Ok(duration) if !is_ambiguous && duration.subsec_nanos() % 1_000_000 == 0 => Ok(duration),
        _ => Err(Failure::usage(format!(
            "invalid duration {text:?}: expected a value such as 500ms, 10s, 5m, 2h or 3d"
        ))),
    }
}

/// Parses a number of bytes per second, such as `10MiB` or `10MiB/s`.
pub fn byte_rate(text: &str) -> Result<u32, Failure> {
    let bytes = size(text.trim().trim_end_matches("/s"))?;
    let too_high =
        |_| Failure::usage(format!("the rate {text} must be below 4GiB/s; 0 means no limit"));
    bytes.try_into().map_err(too_high)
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

/// Returns the value of the choice that `text` names, in any letter case.
pub fn keyword<T: Clone>(text: &str, choices: &[(&str, T)]) -> Result<T, Failure> {
    let found = choices.iter().find(|(name, _)| name.eq_ignore_ascii_case(text.trim()));
    found.map(|(_, value)| value.clone()).ok_or_else(|| {
        let names: Vec<_> = choices.iter().map(|(name, _)| *name).collect();
        Failure::usage(format!("invalid value {text:?}: expected one of {}", names.join(", ")))
    })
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
    if text.eq_ignore_ascii_case("default") { Ok(Backoff::default()) } else { backoff(text) }
}

/// Parses a list such as `1s,5s,30s`, or `exponential:` followed by overrides of
/// `initial=1s,max=2h,multiplier=2`.
pub fn backoff(text: &str) -> Result<Backoff, Failure> {
    let ms = |text: &str| duration(text).map(|duration| duration.as_millis() as u64);
    let lowercase = text.to_ascii_lowercase();
    let Some(parts) = lowercase.strip_prefix("exponential") else {
        let delays_ms = text.split(',').map(ms).collect::<Result<_, _>>()?;
        return Ok(Backoff { delays_ms, ..Backoff::default() });
    };
    let mut backoff =
        Backoff { initial_ms: 1_000, max_ms: 2 * 3_600_000, multiplier: 2.0, ..Backoff::default() };
    for part in parts.trim_start_matches(':').split(',').filter(|part| !part.is_empty()) {
        match part.trim().split_once('=') {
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
        toml::Value::String(text) => text.trim().to_owned(),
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
        for text in ["1h30m", "1.5h", "90 m", " 1 hour 30 minutes ", "1.5H", "PT90M"] {
            assert_eq!(duration(text), Ok(Duration::from_mins(90)), "{text}");
        }
        for invalid in ["", "10", "s", "1us", "1M", "1 month", "99999999999999999999d", "-1s"] {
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
