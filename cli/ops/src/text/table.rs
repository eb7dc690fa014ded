//! Aligned text tables.

use std::borrow::Cow;
use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use comfy_table::{CellAlignment, presets};
use unicode_width::UnicodeWidthStr;

use super::escape;

/// The width that tables and help texts fit into.
pub const COLUMNS_MAX: usize = 100;
/// Whether tables exceed [`COLUMNS_MAX`] instead of moving cells to other lines.
static KEEPS_ROWS_WHOLE: AtomicBool = AtomicBool::new(false);
/// The number of spaces between two columns of a table.
const GAP: usize = 2;

/// Makes all tables print each row on one line, as the programs in a pipe expect.
pub fn keep_rows_whole() {
    KEEPS_ROWS_WHOLE.store(true, Relaxed);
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
        while table_width(&columns) > COLUMNS_MAX && !KEEPS_ROWS_WHOLE.load(Relaxed) {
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
        let width = cells.iter().map(|cell| cell.width()).max().unwrap_or(0);
        Self { cells, is_numeric: heading.starts_with('>'), width }
    }

    fn fits(&self, row: usize) -> bool {
        self.cells[row].width() <= self.width
    }

    /// Moves the widest cells out of the column. The heading leaves with the last cell.
    fn shrink(&mut self) {
        let heading = self.cells[0].width();
        let widths = self.cells[1..].iter().map(|cell| cell.width());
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

/// Appends `text` to `label`, and breaks it into indented lines after spaces and commas.
fn wrap(label: &str, text: &str) -> String {
    const INDENT: &str = "      ";
    let mut lines = Vec::new();
    let mut line = if label.is_empty() { String::new() } else { format!("{label} ") };
    for word in text.split_inclusive([' ', ',']) {
        let word_width = word.trim_end().width();
        if line.width() + word_width > COLUMNS_MAX && !line.trim().is_empty() {
            lines.push(line.trim_end().to_owned());
            line = INDENT[..INDENT.len().min(COLUMNS_MAX.saturating_sub(word_width))].to_owned();
        }
        line += word;
    }
    lines.push(line);
    lines.join("\n")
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
}
