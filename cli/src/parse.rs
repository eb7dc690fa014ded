//! Parsers for command-line values: durations, timestamps, queue positions, rates and properties.

use std::time::{Duration, SystemTime};

use raftmq_proto::raftmq::Start;
use raftmq_proto::raftmq::start::Kind;

/// Parses an integer with a unit: `500ms`, `10s`, `5m`, `2h` or `3d`.
pub fn duration(text: &str) -> Result<Duration, String> {
    let invalid =
        || format!("invalid duration {text:?}: expected a value such as 500ms, 10s, 5m, 2h or 3d");
    let digits = text.trim_end_matches(|character: char| !character.is_ascii_digit());
    let unit_ms = match &text[digits.len()..] {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return Err(invalid()),
    };
    let count: u64 = digits.parse().map_err(|_| invalid())?;
    count.checked_mul(unit_ms).map(Duration::from_millis).ok_or_else(invalid)
}

/// Parses a non-zero duration. An interval of 0 would turn a polling loop into a busy loop.
pub fn interval(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        Duration::ZERO => Err("the interval must be greater than 0".to_owned()),
        interval => Ok(interval),
    }
}

/// Parses an RFC 3339 timestamp.
pub fn time(text: &str) -> Result<SystemTime, String> {
    let invalid =
        || format!("invalid time {text:?}: expected RFC 3339, such as 2026-01-31T10:00:00Z");
    let timestamp: prost_types::Timestamp = text.parse().map_err(|_| invalid())?;
    SystemTime::try_from(timestamp).map_err(|_| invalid())
}

/// Parses a queue position: `first`, `last`, or an RFC 3339 timestamp, which selects the first
/// message stored at or after that time.
pub fn position(text: &str) -> Result<Start, String> {
    let invalid = |_| {
        format!(
            "invalid position {text:?}: expected first, last or an RFC 3339 timestamp such as \
             2026-01-31T10:00:00Z"
        )
    };
    let (kind, timestamp_ms) = match text {
        "first" => (Kind::First, 0),
        "last" => (Kind::Last, 0),
        _ => (Kind::Timestamp, unix_time_ms(time(text).map_err(invalid)?)?),
    };
    Ok(Start { kind: kind.into(), timestamp_ms })
}

/// Converts `time` to Unix time in milliseconds. Fails unless the result is positive.
pub fn unix_time_ms(time: SystemTime) -> Result<u64, String> {
    match time.duration_since(SystemTime::UNIX_EPOCH).map(|since| since.as_millis()) {
        Ok(ms @ 1..) => u64::try_from(ms).map_err(|error| error.to_string()),
        Ok(0) | Err(_) => Err("the time must be after 1970-01-01T00:00:00Z".to_owned()),
    }
}

/// Returns the Unix time in milliseconds according to the local clock, which may be skewed.
pub fn now_ms() -> u64 {
    unix_time_ms(SystemTime::now()).unwrap_or_default()
}

/// Parses a positive per-second rate such as `100/s`.
pub fn rate(text: &str) -> Result<u32, String> {
    match text.strip_suffix("/s").map(str::parse) {
        Some(Ok(rate @ 1..)) => Ok(rate),
        _ => Err(format!("invalid rate {text:?}: expected a positive rate such as 100/s")),
    }
}

/// Parses `key=value`, splitting at the first `=`.
pub fn property(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("invalid property {text:?}: expected key=value")),
    }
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
        assert!(duration("0s").is_ok() && interval("1ms").is_ok() && interval("0s").is_err());
    }

    #[test]
    fn times_are_rfc_3339() {
        let ms = |text| unix_time_ms(time(text).unwrap());
        assert_eq!(ms("2021-01-01T00:00:00Z"), Ok(1_609_459_200_000));
        assert_eq!(ms("2021-01-01T01:00:00.5+01:00"), Ok(1_609_459_200_500));
        for invalid in ["", "10s", "yesterday", "2021-13-01T00:00:00Z"] {
            assert!(time(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn position_is_first_last_or_a_timestamp() {
        let parse_position = |text| position(text).map(|start| (start.kind(), start.timestamp_ms));
        assert_eq!(parse_position("first"), Ok((Kind::First, 0)));
        assert_eq!(parse_position("last"), Ok((Kind::Last, 0)));
        assert_eq!(
            parse_position("2021-01-01T00:00:00Z"),
            Ok((Kind::Timestamp, 1_609_459_200_000))
        );
        assert!(
            parse_position("middle").unwrap_err().contains("expected first, last or an RFC 3339")
        );
        assert!(parse_position("1960-01-01T00:00:00Z").is_err());
    }

    #[test]
    fn rates_are_positive_and_per_second() {
        assert_eq!(rate("100/s"), Ok(100));
        for invalid in ["", "100", "0/s", "-1/s", "/s", "1/m"] {
            assert!(rate(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn properties_may_contain_an_equals_sign() {
        assert_eq!(property("a=b=c"), Ok(("a".to_owned(), "b=c".to_owned())));
        assert_eq!(property("a="), Ok(("a".to_owned(), String::new())));
        assert!(property("=b").is_err());
        assert!(property("ab").is_err());
    }
}
