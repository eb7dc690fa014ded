//! Command output on standard output: aligned text tables, or one JSON document per line.
//!
//! Errors and logs go to standard error; see the `exit` and `logging` modules.
//!
//! Output contains text from producers, consumers and servers, which must not control the terminal
//! or forge a line. [`escape`] is therefore applied to all output, and no command prints raw bytes.
//! Only line breaks need care, because the layout has its own: [`Table`], [`lines`] and `Failure`
//! escape those in their parts, so text that can contain foreign values is assembled with them.

use std::borrow::Cow;
use std::io::Write;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use comfy_table::{CellAlignment, presets};
use serde::Serialize;

use crate::exit::Failure;
use crate::logging;

/// The `--help` heading for options that many commands share.
pub const COMMON_OPTIONS: &str = "Common options";

/// The output format of a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON document per line.
    Json,
}

/// The `--output` option of every command that prints data.
#[derive(Args, Clone, Copy, Debug)]
pub struct OutputArgs {
    /// Output format: text, or json (one document per line)
    #[arg(long, value_enum, default_value_t, global = true, value_name = "FORMAT",
          hide_possible_values = true, help_heading = COMMON_OPTIONS)]
    pub output: Format,
}

impl OutputArgs {
    /// Prints `value` as JSON, or as formatted by `text`. Exits the process if the reader has
    /// closed standard output.
    pub fn print<T: Serialize + ?Sized>(
        self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), Failure> {
        print(&self.render(value, text)?)
    }

    /// Prints like `print`, but continues if the reader has closed standard output. Use it in
    /// commands that have side effects to complete.
    pub fn report<T: Serialize>(
        self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), Failure> {
        write(&self.render(value, text)?).map(drop)
    }

    fn render<T: Serialize + ?Sized>(
        self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<String, Failure> {
        let mut line = match self.output {
            Format::Json => serde_json::to_string(value).map_err(Failure::failed)?,
            Format::Text => text(value),
        };
        if !line.ends_with('\n') {
            line.push('\n');
        }
        Ok(line)
    }
}

/// Prints `text`. Exits with code 0 on a broken pipe, as happens in `raftmq ... | head`.
pub fn print(text: &str) -> Result<(), Failure> {
    if !write(text)? {
        logging::flush();
        std::process::exit(0);
    }
    Ok(())
}

/// Writes `text` to standard output. Returns `false` if the reader has closed the pipe.
fn write(text: &str) -> Result<bool, Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(escape_each_line(text).as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::failed(format!("failed to write to standard output: {error}"))),
    }
}

/// Replaces control characters, line separators and bidirectional formatting characters with JSON
/// escape sequences, such as `\n` or `\u001b`. Compact JSON keeps its meaning, because it can contain
/// these characters only in strings.
pub fn escape(text: &str) -> Cow<'_, str> {
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' | '\r' | '\t' => escaped.extend(character.escape_default()),
            _ if needs_escape(character) => escaped += &format!("\\u{:04x}", u32::from(character)),
            _ => escaped.push(character),
        }
    }
    Cow::Owned(escaped)
}

fn needs_escape(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        )
}

/// Escapes `text` except for its line breaks.
pub fn escape_each_line(text: &str) -> String {
    text.split('\n').map(escape).collect::<Vec<_>>().join("\n")
}

/// Returns text that has exactly one line for each of `parts`, whatever they contain.
pub fn lines(parts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    parts.into_iter().map(|part| escape(part.as_ref()).into_owned() + "\n").collect()
}

/// A text table in which each column is as wide as its widest cell.
///
/// A heading that starts with `>` marks a right-aligned numeric column. The `>` is not printed.
pub struct Table<'a, Row> {
    rows: &'a [Row],
    /// The heading and the cells of each column.
    columns: Vec<(&'static str, Vec<String>)>,
}

impl<'a, Row> Table<'a, Row> {
    /// Creates a table that has one line for each of `rows`, and no columns yet.
    pub fn new(rows: &'a [Row]) -> Self {
        Self { rows, columns: Vec::new() }
    }

    /// Appends a column that shows the result of `cell` for each row.
    pub fn column<C: ToString>(
        mut self,
        heading: &'static str,
        cell: impl Fn(&'a Row) -> C,
    ) -> Self {
        self.columns.push((heading, self.rows.iter().map(|row| cell(row).to_string()).collect()));
        self
    }

    /// Renders the table, or returns `empty_text` if it has no rows.
    pub fn text_or(&self, empty_text: &str) -> String {
        if self.rows.is_empty() { empty_text.to_owned() } else { self.to_string() }
    }
}

impl<Row> fmt::Display for Table<'_, Row> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = comfy_table::Table::new();
        table.load_style(presets::NOTHING);
        table.set_header(self.columns.iter().map(|(heading, _)| heading.trim_start_matches('>')));
        for (column, (heading, _)) in table.column_iter_mut().zip(&self.columns) {
            column.set_padding((0, 2));
            if heading.starts_with('>') {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        for row in 0..self.rows.len() {
            table.add_row(self.columns.iter().map(|(_, cells)| escape(&cells[row])));
        }
        writeln!(f, "{}", table.trim_fmt())
    }
}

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

/// Formats a size in binary units, such as `512 B` or `1.5 GiB`.
pub fn bytes(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

/// Formats `time` as an RFC 3339 timestamp in UTC.
pub fn time(time: SystemTime) -> String {
    prost_types::Timestamp::from(time).to_string()
}

/// Formats Unix time in milliseconds as an RFC 3339 timestamp in UTC.
pub fn time_ms(ms: u64) -> String {
    time(SystemTime::UNIX_EPOCH + Duration::from_millis(ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = [("demo", 8, ""), ("a-longer-name", 1024, "x")];
        let table = Table::new(&rows)
            .column("NAME", |row| row.0)
            .column(">QUEUES", |row| row.1)
            .column("NOTE", |row| row.2);
        let expected =
            ["NAME           QUEUES  NOTE", "demo                8", "a-longer-name    1024  x"];
        assert_eq!(table.to_string().lines().collect::<Vec<_>>(), expected);
    }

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
        assert_eq!(time_ms(1_609_459_200_000), "2021-01-01T00:00:00Z");
    }
}
