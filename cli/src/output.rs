//! Command output on standard output: aligned text tables, or one JSON document per line.
//!
//! Errors and logs go to standard error; see the `exit` and `logging` modules.
//! The `escaping` module describes how output is protected from the text that it quotes.

use std::borrow::Cow;
use std::io::Write;
use std::os::fd::AsFd;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use comfy_table::{CellAlignment, presets};
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use raftmq_proto::raftmq::MissingBrokerGroup;
use serde::Serialize;
use tokio::io::Interest;
use tokio::net::unix::pipe::Sender;

use crate::escaping::escape_each_line;
pub use crate::escaping::{escape, lines};
use crate::exit::Failure;
use crate::response::ResponseJson;

/// The `--help` heading for options that many commands share.
pub const COMMON_OPTIONS: &str = "Common options";

/// The width that tables and help texts fit into.
pub const COLUMNS_MAX: usize = 100;
/// The number of spaces between two columns of a table.
const GAP: usize = 2;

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
    #[arg(long, short, value_enum, default_value_t, global = true, value_name = "FORMAT",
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

    /// Prints an admin response as the HTTP API returns it, or as formatted by `text`.
    pub fn print_response<M: prost::Name>(
        self,
        response: &M,
        text: impl FnOnce(&M) -> String,
    ) -> Result<(), Failure> {
        self.print(&ResponseJson::new(response), |_| text(response))
    }

    /// Prints a list like `print_response`, and then fails if broker groups are `missing` from it.
    /// An empty, incomplete list has no text output, because the missing groups may have entries.
    pub fn print_list<M: prost::Name>(
        self,
        response: &M,
        is_empty: bool,
        missing: &[MissingBrokerGroup],
        text: impl FnOnce(&M) -> String,
    ) -> Result<(), Failure> {
        if is_empty && self.output == Format::Text {
            Failure::check_complete(missing)?;
        }
        self.print_response(response, text)?;
        Failure::check_complete(missing)
    }

    /// Prints like `print`, but continues if the reader has closed standard output. Use it in
    /// commands that have side effects to complete.
    pub fn report<T: Serialize>(
        self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), Failure> {
        self.try_print(value, text).map(drop)
    }

    /// Prints like `print`, but returns `false` if the reader has closed standard output.
    pub fn try_print<T: Serialize>(
        self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<bool, Failure> {
        write(&self.render(value, text)?)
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
        raftmq_broker::exit_immediately(0);
    }
    Ok(())
}

/// Resolves when the reader closes standard output, even if nothing is being written. It never
/// resolves if standard output is a file.
pub(crate) async fn closed() {
    // The pipe is only watched, so it can stay in blocking mode.
    let pipe = io::stdout().as_fd().try_clone_to_owned().and_then(Sender::from_owned_fd_unchecked);
    match pipe {
        Ok(pipe) if pipe.ready(Interest::ERROR).await.is_ok() => (),
        _ => std::future::pending().await,
    }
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

/// A text table that fits into [`COLUMNS_MAX`] columns without truncating a value.
///
/// Each column is as wide as its widest cell. If the table is then too wide, the widest cells move
/// to lines of their own: above the row for the first column, and below it for any other. Only a
/// single word that is longer than a line exceeds the width, so that it can still be copied.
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
        let mut columns: Vec<_> =
            self.columns.iter().map(|(heading, cells)| Column::new(heading, cells)).collect();
        while table_width(&columns) > COLUMNS_MAX {
            // Numbers are compared down a column, so they are the last to leave it.
            let shown = columns.iter_mut().filter(|column| column.width > 0);
            let widest = shown.max_by_key(|column| (!column.is_numeric, column.width));
            let Some(widest) = widest else { break };
            widest.shrink();
        }
        let Some((first, others)) = columns.split_first() else { return Ok(()) };

        let mut grid = comfy_table::Table::new();
        grid.load_style(presets::NOTHING);
        // The first column stays even if it is empty, because it indents the rows.
        let shown = || [first].into_iter().chain(others.iter().filter(|column| column.width > 0));
        for row in 0..=self.rows.len() {
            grid.add_row(
                shown().map(|column| if column.fits(row) { &*column.cells[row] } else { "" }),
            );
        }
        for (grid_column, column) in grid.column_iter_mut().zip(shown()) {
            grid_column.set_padding((0, GAP as u16));
            if column.is_numeric {
                grid_column.set_cell_alignment(CellAlignment::Right);
            }
        }
        for (row, line) in grid.lines().enumerate() {
            let is_repeated = row > 1 && first.cells[row] == first.cells[row - 1];
            if !first.fits(row) && !is_repeated {
                writeln!(f, "{}", wrap("", &first.cells[row]))?;
            }
            if !line.trim_end().is_empty() {
                writeln!(f, "{}", line.trim_end())?;
            }
            for column in others.iter().filter(|column| row > 0 && !column.fits(row)) {
                writeln!(f, "{}", wrap(&format!("    {}:", column.cells[0]), &column.cells[row]))?;
            }
        }
        Ok(())
    }
}

/// The layout of one column of a [`Table`].
struct Column<'a> {
    /// The heading, followed by the escaped cell of each row.
    cells: Vec<Cow<'a, str>>,
    is_numeric: bool,
    /// The width of the widest cell that stays in the column, or 0 if none does.
    width: usize,
}

impl<'a> Column<'a> {
    fn new(heading: &'a str, cells: &'a [String]) -> Self {
        let texts =
            [heading.trim_start_matches('>')].into_iter().chain(cells.iter().map(|cell| &**cell));
        let cells: Vec<_> = texts.map(escape).collect();
        let width = cells.iter().map(|cell| width(cell)).max().unwrap_or(0);
        Self { cells, is_numeric: heading.starts_with('>'), width }
    }

    fn fits(&self, row: usize) -> bool {
        width(&self.cells[row]) <= self.width
    }

    /// Moves the widest cells out of the column. The heading leaves with the last cell.
    fn shrink(&mut self) {
        let heading = width(&self.cells[0]);
        let widths = self.cells[1..].iter().map(|cell| width(cell));
        self.width = match widths.filter(|width| (1..self.width).contains(width)).max() {
            Some(widest) if heading < self.width => widest.max(heading),
            _ => 0,
        };
    }
}

fn table_width(columns: &[Column<'_>]) -> usize {
    let shown =
        columns.iter().enumerate().filter(|(index, column)| *index == 0 || column.width > 0);
    shown.map(|(_, column)| column.width.max(1) + GAP).sum::<usize>().saturating_sub(GAP)
}

/// Returns an upper bound of the number of terminal columns that `text` occupies.
fn width(text: &str) -> usize {
    text.chars().map(|character| if character < '\u{1100}' { 1 } else { 2 }).sum()
}

/// Appends `text` to `label`, and breaks it into indented lines after spaces and commas.
fn wrap(label: &str, text: &str) -> String {
    const INDENT: &str = "      ";
    let mut lines = Vec::new();
    let mut line = if label.is_empty() { String::new() } else { format!("{label} ") };
    for word in text.split_inclusive([' ', ',']) {
        let word_width = width(word.trim_end());
        if width(&line) + word_width > COLUMNS_MAX && !line.trim().is_empty() {
            lines.push(line.trim_end().to_owned());
            line = INDENT[..INDENT.len().min(COLUMNS_MAX.saturating_sub(word_width))].to_owned();
        }
        line += word;
    }
    lines.push(line);
    lines.join("\n")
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
pub fn time_in(time: SystemTime, zone: &TimeZone) -> String {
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
    fn wide_cells_move_to_lines_of_their_own() {
        let name = "n".repeat(95);
        let id = "i".repeat(90);
        let rows = [("demo", "a"), (&*name, "b"), ("other", &*id)];
        let table = Table::new(&rows)
            .column("NAME", |row| row.0)
            .column(">QUEUES", |_| 8)
            .column("ID", |row| row.1);
        let below = format!("    ID: {id}");
        let expected = [
            "NAME   QUEUES  ID",
            "demo        8  a",
            &name,
            "            8  b",
            "other       8",
            &below,
        ];
        assert_eq!(table.to_string().lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn any_table_fits_and_keeps_every_word() {
        for (count, length) in [(1, 100), (2, 60), (3, 99), (12, 9), (12, 20), (30, 3)] {
            let word = |row: usize, column: usize| format!("{:x<length$}", row * 100 + column);
            let mut table = Table::new(&[1, 2]);
            for column in 0..count {
                let heading = if column % 2 == 0 { "TEXT" } else { ">NUMBER" };
                table = table.column(heading, |row| word(*row, column));
            }
            let text = table.column("NOTE", |_| "a long sentence ".repeat(20)).to_string();
            assert!(text.lines().all(|line| line.trim_end().len() <= COLUMNS_MAX), "{text}");
            let has_row = |row| (0..count).all(|column| text.contains(&word(row, column)));
            assert!(has_row(1) && has_row(2), "{text}");
            assert_eq!(text.matches("sentence").count(), 40, "{text}");
        }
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
        let at = |ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms);
        assert_eq!(time_in(at(1_609_459_200_000), &TimeZone::UTC), "2021-01-01T00:00:00Z");
        let east = TimeZone::fixed(jiff::tz::offset(8));
        assert_eq!(time_in(at(1_609_459_200_050), &east), "2021-01-01T08:00:00.050+08:00");
    }
}
