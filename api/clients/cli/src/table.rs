//! Text tables without borders, whose columns are as wide as their content on a terminal.

use comfy_table::{CellAlignment, ColumnConstraint, Width, presets::NOTHING};

use crate::console::sanitize;

/// The spaces between two columns. A cell may contain single spaces, so one would be ambiguous.
const COLUMN_GAP: u16 = 2;

/// The layout of a table. The default has no header.
#[derive(Default)]
pub struct Table {
    /// The titles of the columns, until they have been formatted.
    header: Vec<String>,
    /// The indexes of the columns that are aligned to the right.
    right_aligned: Vec<usize>,
    /// The widths that earlier rows have needed.
    widths: Vec<u16>,
}

impl Table {
    /// Creates a table with these column titles. All columns are aligned to the left.
    pub fn new<'a>(header: impl IntoIterator<Item = &'a str>) -> Self {
        Self { header: header.into_iter().map(sanitize).collect(), ..Self::default() }
    }

    /// Aligns the columns with these titles to the right, as suits numbers.
    ///
    /// # Panics
    /// Panics if the table has no column with one of the titles.
    #[must_use]
    pub fn align_right<'a>(mut self, titles: impl IntoIterator<Item = &'a str>) -> Self {
        let find = |title| self.header.iter().position(|other| other == title);
        let indexes = titles.into_iter().map(|title| find(title).expect("the column exists"));
        self.right_aligned = indexes.collect();
        self
    }

    /// Formats the header and the rows, without a final line feed. Each cell is
    /// [sanitized](sanitize). A further call continues the table: it omits the header, and keeps
    /// each column at least as wide as before.
    pub fn format(
        &mut self,
        rows: impl IntoIterator<Item = impl IntoIterator<Item = String>>,
    ) -> String {
        let mut table = comfy_table::Table::new();
        table.load_style(NOTHING);
        if !self.header.is_empty() {
            table.set_header(std::mem::take(&mut self.header));
        }
        for row in rows {
            table.add_row(Vec::from_iter(row.into_iter().map(|cell| sanitize(&cell))));
        }
        let needed = table.column_max_content_widths();
        self.widths.resize(self.widths.len().max(needed.len()), 0);
        for (index, column) in table.column_iter_mut().enumerate() {
            self.widths[index] = self.widths[index].max(needed[index]);
            let width = Width::Fixed(self.widths[index].saturating_add(COLUMN_GAP));
            column.set_padding((0, COLUMN_GAP)).set_constraint(ColumnConstraint::Absolute(width));
            if self.right_aligned.contains(&index) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        table.trim_fmt()
    }
}

/// Formats a whole table with left-aligned columns. Each line ends with a line feed.
pub fn format_table<'a>(
    header: impl IntoIterator<Item = &'a str>,
    rows: impl IntoIterator<Item = Vec<String>>,
) -> String {
    Table::new(header).format(rows) + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows<const N: usize>(rows: &[[&str; N]]) -> Vec<[String; N]> {
        rows.iter().map(|row| row.map(str::to_owned)).collect()
    }

    #[test]
    fn columns_are_aligned_by_their_width_on_a_terminal() {
        let cells = [["山田", "7", "a"], ["e\u{301}", "1024", ""], ["🚀", "", "b c"]];
        let text = Table::new(["WHO", "N", "NOTE"]).align_right(["N"]).format(rows(&cells));
        let expected =
            ["WHO      N  NOTE", "山田     7  a", "e\u{301}     1024", "🚀          b c"];
        assert_eq!(text, expected.join("\n"));
    }

    #[test]
    fn further_rows_keep_the_widths_and_omit_the_header() {
        let mut table = Table::new(["NAME", "STATE"]);
        assert_eq!(table.format(rows(&[["a", "ok"]])), "NAME  STATE\na     ok");
        assert_eq!(table.format(rows(&[["b", "ok"]])), "b     ok");
        assert_eq!(table.format(rows(&[["longer", "ok"]])), "longer  ok");
        assert_eq!(table.format(rows(&[["c", "ok"]])), "c       ok");
    }

    #[test]
    fn cell_can_neither_control_the_terminal_nor_start_a_row() {
        assert_eq!(format_table(["A"], [vec!["a\u{1b}[2J\nb".to_owned()]]), "A\na [2J b\n");
    }
}
