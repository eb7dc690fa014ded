//! Formats tables, durations, sizes and times for people, and escapes the text that they quote.

mod escaping;
mod table;

use std::fmt;
use std::time::{Duration, SystemTime};

use bytesize::ByteSize;
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};

pub use self::escaping::{escape, escape_each_line, lines};
pub use self::table::{COLUMNS_MAX, Table};

/// Formats a duration in a unit that suits its length, such as `1.5 ms` or `3.0 s`.
pub fn duration(duration: Duration) -> String {
    let us = duration.as_secs_f64() * 1e6;
    match us {
        _ if us < 1e3 => format!("{us:.0} us"),
        _ if us < 1e6 => format!("{:.1} ms", us / 1e3),
        _ if us < 120e6 => format!("{:.1} s", us / 1e6),
        _ if us < 7_200e6 => format!("{:.1} min", us / 60e6),
        _ if us < 172_800e6 => format!("{:.1} h", us / 3_600e6),
        _ => format!("{:.1} d", us / 86_400e6),
    }
}

/// Formats a duration given in milliseconds, such as `1.5 s` for 1500.
pub fn duration_ms(ms: u64) -> String {
    duration(Duration::from_millis(ms))
}

/// Formats a number with a noun whose plural ends in `s`, such as `1 voter` or `3 voters`.
pub fn plural(count: impl fmt::Display, noun: &str) -> String {
    counted(count, noun, &format!("{noun}s"))
}

/// Formats a number with the words that agree with it, such as `1 entry is` or `3 entries are`.
pub fn counted(count: impl fmt::Display, one: &str, many: &str) -> String {
    let count = count.to_string();
    format!("{count} {}", if count == "1" { one } else { many })
}

/// Formats a size in binary units, such as `512 B` or `1.5 GiB`.
pub fn bytes(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

/// Formats `time` as RFC 3339 in the local time zone, with its offset and at most milliseconds.
pub fn time(time: SystemTime) -> String {
    time_in(time, &TimeZone::system())
}

/// Like [`time`], in `zone`.
pub(crate) fn time_in(time: SystemTime, zone: &TimeZone) -> String {
    let ms = Timestamp::try_from(time).unwrap_or(Timestamp::MAX).as_millisecond();
    let time = Timestamp::from_millisecond(ms).unwrap_or(Timestamp::MAX);
    let digits = if ms % 1000 == 0 { 0 } else { 3 };
    match zone.to_offset(time) {
        Offset::UTC => format!("{time:.digits$}"),
        offset => format!("{:.digits$}", time.display_with_offset(offset)),
    }
}

/// Like [`time`], for Unix time in milliseconds.
pub fn time_ms(ms: u64) -> String {
    time(SystemTime::UNIX_EPOCH + Duration::from_millis(ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Failure;

    #[test]
    fn value_cannot_forge_a_row_or_a_line() {
        let rows = ["a\nb\r\u{1b}[2J"];
        let table = Table::new(&rows).column("ID", |row| row).to_string();
        assert_eq!(table, "ID\na\\nb\\r\\u001b[2J\n");
        assert_eq!(lines(["a\nb", "\u{9b}\u{202e}消息"]), "a\\nb\n\\u009b\\u202e消息\n");
        let failure = Failure::failed("a\nb").details(["c\nd"]).hint("e\nf");
        assert_eq!(failure.to_string(), "a\\nb\nc\\nd\n  hint: e\\nf");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let value: String = ('\0'..'\u{2100}').flat_map(|character| ['\\', character]).collect();
        let json = serde_json::to_string(&value).unwrap();
        assert_eq!(serde_json::from_str::<String>(&escape(&json)).unwrap(), value);
    }

    #[test]
    fn durations_sizes_and_times_are_formatted_compactly() {
        assert_eq!(duration(Duration::from_micros(999)), "999 us");
        assert_eq!(duration(Duration::from_micros(1_500)), "1.5 ms");
        assert_eq!(duration(Duration::from_secs(75)), "75.0 s");
        assert_eq!(duration(Duration::from_secs(72 * 3600)), "3.0 d");
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(3 << 29), "1.5 GiB");
        assert_eq!(bytes(u64::MAX), "16.0 EiB");
        let at = |ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms);
        assert_eq!(time_in(at(1_609_459_200_000), &TimeZone::UTC), "2021-01-01T00:00:00Z");
        let east = TimeZone::fixed(jiff::tz::offset(8));
        assert_eq!(time_in(at(1_609_459_200_050), &east), "2021-01-01T08:00:00.050+08:00");
    }
}
