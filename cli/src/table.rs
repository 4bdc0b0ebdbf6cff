//! Tables that fit the terminal.

use std::collections::HashSet;

use comfy_table::presets::{NOTHING, UTF8_FULL_CONDENSED};
use comfy_table::{ColumnConstraint, ContentArrangement, Table};
use console::measure_text_width;

use crate::args::Format;
use crate::terminal;

/// Spaces after each column of a table without borders.
const GAP: u16 = 2;

/// Formats a table: with borders for `table`, aligned columns for `simple`. Ends with a newline.
///
/// A table that is wider than the terminal loses its borders and its empty columns. The columns that still do
/// not fit continue in further tables.
pub fn format_table(format: Format, header: &[&str], mut rows: Vec<Vec<String>>) -> String {
    for row in &mut rows {
        row.resize(header.len(), String::new());
    }
    Cells { header, rows }.format(format, terminal::width())
}

struct Cells<'a> {
    header: &'a [&'a str],
    rows: Vec<Vec<String>>,
}

impl Cells<'_> {
    fn format(&self, format: Format, width: Option<usize>) -> String {
        let mut columns = Vec::from_iter(0..self.header.len());
        let text = render(&self.table(format, &columns));
        let is_exceeded = |width: &usize| text.lines().any(|line| measure_text_width(line) > *width);
        let Some(width) = width.filter(is_exceeded) else {
            return text;
        };
        if !self.rows.is_empty() {
            columns.retain(|&column| self.column(column).any(|cell| !matches!(cell, "" | "-")));
        }
        // The gap after the last column is not printed.
        let width = width + usize::from(GAP);
        let parts = self.split(&columns, width);
        Vec::from_iter(parts.iter().map(|part| self.format_wrapped(part, width))).join("\n")
    }

    /// Distributes `columns` over tables. Each table starts with the columns that identify a row.
    fn split(&self, columns: &[usize], width: usize) -> Vec<Vec<usize>> {
        let needed = |columns: &[usize]| -> usize {
            let widths = columns.iter().map(|&column| self.width(column).min(width / 2));
            widths.sum()
        };
        let mut repeated = columns.len().min(1);
        while repeated < columns.len()
            && !self.identify_rows(&columns[..repeated])
            && needed(&columns[..=repeated]) <= width / 2
        {
            repeated += 1;
        }
        let (repeated, others) = columns.split_at(repeated);
        let mut parts = Vec::new();
        let mut part = repeated.to_vec();
        for &column in others {
            if needed(&part) + needed(&[column]) > width {
                parts.push(std::mem::replace(&mut part, repeated.to_vec()));
            }
            part.push(column);
        }
        parts.push(part);
        parts
    }

    /// Formats a table without borders. Only the columns that exceed half of `width` may wrap.
    fn format_wrapped(&self, columns: &[usize], width: usize) -> String {
        let mut table = self.table(Format::Simple, columns);
        table.set_content_arrangement(ContentArrangement::Dynamic);
        table.set_width(u16::try_from(width).unwrap_or(u16::MAX));
        for (layout, &column) in table.column_iter_mut().zip(columns) {
            if self.width(column) <= width / 2 {
                layout.set_constraint(ColumnConstraint::ContentWidth);
            }
        }
        render(&table)
    }

    fn table(&self, format: Format, columns: &[usize]) -> Table {
        let mut table = Table::new();
        table.set_header(select(self.header, columns));
        table.add_rows(self.rows.iter().map(|row| select(row, columns)));
        if format == Format::Table {
            table.load_style(UTF8_FULL_CONDENSED);
        } else {
            table.load_style(NOTHING);
            for column in table.column_iter_mut() {
                column.set_padding((0, GAP));
            }
        }
        table
    }

    fn column(&self, column: usize) -> impl Iterator<Item = &str> {
        self.rows.iter().map(move |row| row[column].as_str())
    }

    /// Returns the width of a column with its gap.
    fn width(&self, column: usize) -> usize {
        let widths = self.column(column).map(measure_text_width);
        widths.fold(self.header[column].len(), usize::max) + usize::from(GAP)
    }

    /// Whether no two rows are equal in `columns`.
    fn identify_rows(&self, columns: &[usize]) -> bool {
        let mut seen = HashSet::new();
        self.rows.iter().all(|row| seen.insert(select(row, columns)))
    }
}

fn select<'a, T>(row: &'a [T], columns: &[usize]) -> Vec<&'a T> {
    columns.iter().map(|&column| &row[column]).collect()
}

fn render(table: &Table) -> String {
    table
        .lines()
        .map(|line| line.trim_end().to_owned() + "\n")
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cells() -> Cells<'static> {
        let rows = [
            ["n1", "7", "-", "127.0.0.1:7379", "leader", "-"],
            [
                "n1",
                "8",
                "",
                "哪吒:7379",
                "follower",
                "the disk is almost full: free some space",
            ],
        ];
        Cells {
            header: &["NODE", "ID", "VIA", "ENDPOINT", "ROLE", "ERRORS"],
            rows: rows.map(|row| row.map(String::from).into()).into(),
        }
    }

    #[test]
    fn a_wide_table_continues_with_the_columns_that_identify_a_row() {
        let expected = "\
NODE  ID  ENDPOINT        ROLE
n1    7   127.0.0.1:7379  leader
n1    8   哪吒:7379       follower

NODE  ID  ERRORS
n1    7   -
n1    8   the disk is almost full: free
          some space
";
        assert_eq!(cells().format(Format::Table, Some(40)), expected);
    }

    #[test]
    fn a_table_fits_each_width() {
        for width in terminal::WIDTH_MIN..100 {
            let text = cells().format(Format::Table, Some(width));
            let fits = text.lines().all(|line| measure_text_width(line) <= width);
            assert!(fits && text.contains("follower"), "{width}:\n{text}");
        }
    }
}
