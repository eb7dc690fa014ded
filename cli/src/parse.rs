//! Parsers for command-line values: timestamps, queue positions, rates and properties.
//! [`raftmq_ops::parse`] has those for the values that files also contain.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
pub use raftmq_ops::parse::*;
use raftmq_proto::raftmq::Start;
use raftmq_proto::raftmq::start::Kind;

use crate::exit::Failure;
use crate::{logging, output};

/// Parses a non-zero duration. An interval of 0 would turn a polling loop into a busy loop.
pub fn interval(text: &str) -> Result<Duration, Failure> {
    match duration(text)? {
        Duration::ZERO => Err(Failure::usage("the interval must be greater than 0")),
        interval => Ok(interval),
    }
}

/// The forms of a time, for error messages.
const TIME_FORMS: &str = "a local time such as '2026-01-31 10:00', a time with a zone such as \
                          2026-01-31T10:00:00Z, or a duration such as 10m";
/// How far a time in the past may be ahead of this machine's clock.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

/// Parses a time that is not in the future, and shows it on standard error as it was understood. A
/// duration counts back from now.
pub fn past_time(text: &str) -> Result<SystemTime, Failure> {
    let now = SystemTime::now();
    let time = time(text, &local_zone()?, |ago| now.checked_sub(ago))?;
    if time > now + CLOCK_SKEW_MAX {
        return Err(Failure::usage(format!(
            "{} is in the future; check the time zone",
            output::time(time)
        )));
    }
    Ok(show(text, time, now))
}

/// Like [`past_time`], as Unix time in milliseconds.
pub fn past_time_ms(text: &str) -> Result<u64, Failure> {
    unix_time_ms(past_time(text)?)
}

/// Returns the values of `--from` and `--to` as the admin API takes them, with 0 for an open end.
pub fn time_range(from_ms: Option<u64>, to_ms: Option<u64>) -> Result<(u64, u64), Failure> {
    if from_ms.zip(to_ms).is_some_and(|(from_ms, to_ms)| from_ms >= to_ms) {
        return Err(Failure::usage("--from is not before --to; swap them"));
    }
    Ok((from_ms.unwrap_or(0), to_ms.map_or(0, |to_ms| to_ms.max(1))))
}

/// Like [`past_time`], but accepts any time, and a duration counts forward from now.
pub fn future_time(text: &str) -> Result<SystemTime, Failure> {
    let now = SystemTime::now();
    Ok(show(text, time(text, &local_zone()?, |ahead| now.checked_add(ahead))?, now))
}

fn show(text: &str, time: SystemTime, now: SystemTime) -> SystemTime {
    let distance = match now.duration_since(time) {
        Ok(ago) => format!("{} ago", output::duration(ago)),
        Err(ahead) => format!("in {}", output::duration(ahead.duration())),
    };
    logging::print(&format!("note: {text:?} means {} ({distance})\n", output::time(time)));
    time
}

/// Returns the time zone of this machine. It is UTC if none is configured, as in most containers.
fn local_zone() -> Result<TimeZone, Failure> {
    TimeZone::try_system().or_else(|_| match std::env::var("TZ") {
        Ok(name) if !name.is_empty() => {
            Err(Failure::usage(format!("TZ names the unknown time zone {name:?}")))
        }
        _ => Ok(TimeZone::UTC),
    })
}

/// Parses an RFC 3339 timestamp, a date or time in `zone`, a duration that `relative` converts, or
/// one of the forms that `mqadmin` takes: the 13 digits of a Unix time in milliseconds, or
/// `2026-01-31#10:00:00:000` in `zone`.
fn time(
    text: &str,
    zone: &TimeZone,
    relative: impl Fn(Duration) -> Option<SystemTime>,
) -> Result<SystemTime, Failure> {
    let invalid = || Failure::usage(format!("invalid time {text:?}: expected {TIME_FORMS}"));
    let time = if text != "0"
        && let Ok(duration) = duration(text)
    {
        relative(duration).and_then(|time| Timestamp::try_from(time).ok())
    } else if let Ok(number) = text.parse::<i64>() {
        if text.len() == 13 { Timestamp::from_millisecond(number).ok() } else { None }
    } else if let Ok(timestamp) = text.parse::<Timestamp>() {
        Some(timestamp)
    } else if text.contains('[') {
        // A bracket names a zone, which the parser of local times would ignore.
        None
    } else {
        let local = text.parse::<DateTime>().ok().or_else(|| mqadmin_time(text));
        let local = zone.to_ambiguous_timestamp(local.ok_or_else(invalid)?);
        Some(local.unambiguous().map_err(|_| {
            Failure::usage(format!(
                "the clocks change at {text:?} in this time zone; add an offset such as +01:00"
            ))
        })?)
    };
    time.and_then(|time| SystemTime::try_from(time).ok()).ok_or_else(invalid)
}

/// Parses `yyyy-MM-dd#HH:mm:ss:SSS`.
fn mqadmin_time(text: &str) -> Option<DateTime> {
    let (seconds, ms) = text.rsplit_once(':').filter(|(_, ms)| ms.len() == 3)?;
    let (date, time) = seconds.split_once('#')?;
    format!("{date}T{time}.{ms}").parse().ok()
}

/// Parses a queue position: `earliest`, `latest`, or a time in the past, which selects the first message
/// stored at or after that time.
pub fn position(text: &str) -> Result<Start, Failure> {
    let (kind, timestamp_ms) = match text {
        "earliest" => (Kind::Earliest, 0),
        "latest" => (Kind::Latest, 0),
        _ if text.starts_with(|first: char| first.is_ascii_digit()) => {
            (Kind::Timestamp, unix_time_ms(past_time(text)?)?)
        }
        _ => {
            return Err(Failure::usage(format!(
                "invalid position {text:?}: expected earliest, latest, {TIME_FORMS}"
            )));
        }
    };
    Ok(Start { kind: kind.into(), timestamp_ms })
}

/// Parses a positive per-second rate such as `100/s`.
pub fn rate(text: &str) -> Result<u32, Failure> {
    match text.strip_suffix("/s").map(str::parse) {
        Some(Ok(rate @ 1..)) => Ok(rate),
        _ => Err(Failure::usage(format!(
            "invalid rate {text:?}: expected a positive rate such as 100/s"
        ))),
    }
}

/// Parses `key=value`, splitting at the first `=`.
pub fn property(text: &str) -> Result<(String, String), Failure> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(Failure::usage(format!("invalid property {text:?}: expected key=value"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_is_not_zero() {
        assert!(interval("1ms").is_ok() && interval("0s").is_err());
    }

    #[test]
    fn time_without_a_zone_is_local() {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_609_459_800);
        let ms = |text| time(text, &zone, |ago| now.checked_sub(ago)).and_then(unix_time_ms);
        for text in [
            "2021-01-01T00:00:00Z",
            "2021-01-01T08:00:00+08:00",
            "2021-01-01 01:00",
            "2021-01-01T01:00:00",
            "2021-01-01#01:00:00:000",
            "1609459200000",
            "10m",
        ] {
            assert_eq!(ms(text), Ok(1_609_459_200_000), "{text}");
        }
        assert_eq!(ms("2021-01-01#01:00:00:250"), Ok(1_609_459_200_250));
        assert!(ms("2021-01-01#01:00:250").is_err());
        assert_eq!(ms("2021-01-01"), Ok(1_609_455_600_000));
        let skipped = "2021-03-28 02:30";
        let repeated = "2021-10-31 02:30";
        let named = "2021-01-01T00:00[Asia/Tokyo]";
        for invalid in ["", "0", "10", "1609459200", "20210101", "18:10", skipped, repeated, named]
        {
            assert!(ms(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn only_a_delivery_time_may_be_in_the_future() {
        assert!(past_time("2999-01-01").unwrap_err().message().contains("is in the future"));
        assert!(past_time("1h").unwrap() < SystemTime::now());
        assert!(future_time("1h").unwrap() > SystemTime::now());
    }

    #[test]
    fn position_is_first_last_or_a_timestamp() {
        let parse_position = |text| position(text).map(|start| (start.kind(), start.timestamp_ms));
        assert_eq!(parse_position("earliest"), Ok((Kind::Earliest, 0)));
        assert_eq!(parse_position("latest"), Ok((Kind::Latest, 0)));
        assert_eq!(
            parse_position("2021-01-01T00:00:00Z"),
            Ok((Kind::Timestamp, 1_609_459_200_000))
        );
        assert!(
            parse_position("middle")
                .unwrap_err()
                .message()
                .contains("expected earliest, latest, a local")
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
