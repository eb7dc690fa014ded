//! Formats tables, durations, sizes and times for people, and escapes the text that they quote.

mod escaping;
mod table;

use std::time::{Duration, SystemTime};

use bytesize::ByteSize;
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};

pub use raftmq_diagnostics::text::{counted, duration, duration_ms, plural};

pub use self::escaping::{escape, escape_each_line, lines};
pub use self::table::{COLUMNS_MAX, Table, keep_rows_whole};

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
