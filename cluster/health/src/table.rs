//! Aligns text in columns. Rows are formatted one at a time, so a long listing can be streamed.

use std::fmt::Display;

use unicode_width::UnicodeWidthStr;

#[derive(Clone, Copy)]
enum Align {
    Left,
    Centre,
    Right,
}

/// A heading, an alignment and a least width. A wider cell is never cut, and shifts its row.
#[derive(Clone, Copy)]
pub struct Column {
    heading: &'static str,
    align: Align,
    width: usize,
    gap: &'static str,
}

/// A column of text. With a width of 0, the last column adds no blanks to its lines.
pub const fn left(heading: &'static str, width: usize) -> Column {
    Column { heading, align: Align::Left, width, gap: " " }
}

/// A column of centred text.
pub const fn centre(heading: &'static str, width: usize) -> Column {
    Column { align: Align::Centre, ..left(heading, width) }
}

/// A column of numbers.
pub const fn right(heading: &'static str, width: usize) -> Column {
    Column { align: Align::Right, ..left(heading, width) }
}

impl Column {
    /// Separates the column from the previous one with `gap` instead of a space.
    #[must_use]
    pub const fn after(self, gap: &'static str) -> Self {
        Self { gap, ..self }
    }

    /// Widens the column to hold its heading and all `cells`.
    #[must_use]
    pub fn fit(self, cells: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let widths = cells.into_iter().map(|cell| display_width(cell.as_ref()));
        Self { width: widths.fold(self.width.max(display_width(self.heading)), usize::max), ..self }
    }

    /// Pads one cell.
    pub fn pad(self, cell: impl Display) -> String {
        let text = cell.to_string();
        let room = self.width.saturating_sub(display_width(&text));
        let before = match self.align {
            Align::Left => 0,
            Align::Centre => room / 2,
            Align::Right => room,
        };
        " ".repeat(before) + &text + &" ".repeat(room - before)
    }
}

/// A fixed list of columns. The compiler checks that each row has a cell for each.
pub struct Table<const N: usize>(pub [Column; N]);

impl<const N: usize> Table<N> {
    /// The line of headings, without a line end.
    pub fn heading(&self) -> String {
        join(self.0.map(|column| (column, column.heading)))
    }

    /// One row, without a line end.
    pub fn row(&self, cells: [&dyn Display; N]) -> String {
        join(self.0.into_iter().zip(cells))
    }
}

/// Formats a line whose columns are chosen at run time.
pub fn join(cells: impl IntoIterator<Item = (Column, impl Display)>) -> String {
    let mut line = String::new();
    for (at, (column, cell)) in cells.into_iter().enumerate() {
        line += if at == 0 { "" } else { column.gap };
        line += &column.pad(cell);
    }
    line
}

/// The number of terminal columns that `text` takes.
pub fn display_width(text: &str) -> usize {
    text.width()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_padded_but_never_cut_or_trimmed() {
        let table = Table([left("a", 3), right("b", 3), centre("c", 4).after("|"), left("d", 0)]);
        assert_eq!(table.heading(), "a     b| c   d");
        assert_eq!(table.row([&"", &12345, &"xy", &"name "]), "    12345| xy  name ");
    }

    #[test]
    fn fitted_column_holds_its_heading_and_wide_characters() {
        assert_eq!(right("job", 0).fit(["a"]).pad("a"), "  a");
        let wide = "\u{8a08}\u{7b97}";
        let column = left("job", 0).fit(["a", wide]);
        assert_eq!([column.pad("a"), column.pad(wide)], ["a   ", wide]);
    }
}
