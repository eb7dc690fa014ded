//! Formats durations and counts for people.

use std::fmt;
use std::time::Duration;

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
