//! Lays out the tables on a screen of any size, and scrolls them.

use bb_health::table::{display_width, left};
use ratatui_core::buffer::Buffer;
use ratatui_core::layout::Rect;
use ratatui_core::style::{Color, Modifier, Style};

use super::keys::Motion;
use super::table::{Page, Table};

const HEADING: Style = Style::new().add_modifier(Modifier::REVERSED);
const ALARM: Style = Style::new().fg(Color::Red);
const TITLE: Style = Style::new().add_modifier(Modifier::BOLD);

/// The last line. It fits 80 columns.
const KEYS: &str = "q quit  1 servers  2 jobs  3 users  4 clients  5 events  < > sort  r reverse";

/// The most lines that problems take from the tables.
const PROBLEM_LINES_MAX: usize = 6;
/// A lower screen has no room for the lines that name the keys.
const FOOTER_HEIGHT_MIN: usize = 8;

/// A line of the scrolling part: a table's index, and the line's index within the table. The
/// heading is line 0, and a blank line follows the rows.
type Place = (usize, usize);

/// The figures on the screen, and the part of them that is visible.
pub struct Screen {
    title: String,
    problems: Vec<String>,
    progress: Vec<String>,
    tables: Vec<Table>,
    /// The first visible line. A row that is hidden by the table's heading counts as visible.
    top: usize,
    /// The number of columns that are scrolled out to the left.
    skip: usize,
}

impl Screen {
    /// Shows the start of `page`.
    pub fn new(page: impl Into<Page>) -> Self {
        let Page { title, problems, progress, tables } = page.into();
        Self { title, problems, progress, tables, top: 0, skip: 0 }
    }

    /// Replaces the figures, and keeps the scroll position.
    pub fn update(&mut self, page: impl Into<Page>) {
        *self = Self { top: self.top, skip: self.skip, ..Self::new(page) };
    }

    /// Scrolls on a screen of the size of `area`.
    pub fn scroll(&mut self, motion: Motion, area: Rect) {
        let page = self.body_height(area).saturating_sub(1).max(1);
        match motion {
            Motion::Up => self.top = self.top.saturating_sub(1),
            Motion::Down => self.top += 1,
            Motion::PageUp => self.top = self.top.saturating_sub(page),
            Motion::PageDown => self.top += page,
            Motion::Home => (self.top, self.skip) = (0, 0),
            Motion::End => self.top = usize::MAX,
            Motion::Left => self.skip = self.skip.saturating_sub(1),
            Motion::Right => self.skip += 1,
            Motion::NextTable => {
                let next = self.places().iter().skip(self.top + 1).position(|(_, line)| *line == 0);
                let next = next.filter(|_| self.top < self.top_max(area));
                self.top = next.map_or(0, |distance| self.top + 1 + distance);
            }
        }
        self.clamp(area);
    }

    /// Scrolls to the column of the sort, and to a table that has it unless one is visible.
    pub fn reveal_sort(&mut self, area: Rect) {
        let places = self.places();
        let skip = |place: &Place| self.tables[place.0].skip_to_sort(area.width.into());
        let visible = places.iter().skip(self.top).take(self.body_height(area)).find_map(skip);
        let first = places.iter().enumerate().find_map(|(at, place)| Some((at, skip(place)?)));
        let position = visible.map(|skip| (self.top, skip)).or(first);
        (self.top, self.skip) = position.unwrap_or((self.top, 0));
    }

    /// Draws on the whole of `buffer`.
    pub fn draw(&mut self, buffer: &mut Buffer) {
        let area = buffer.area;
        self.clamp(area);
        let (width, height) = (usize::from(area.width), self.body_height(area));
        let mut lines = vec![(self.title.clone(), TITLE)];
        lines.extend(self.problem_lines(area).into_iter().map(|line| (line, ALARM)));
        lines.extend(self.progress_lines(area).map(|line| (line, Style::new())));
        let body_end = lines.len() + height;
        let places = self.places();
        for (at, &(table, line)) in places.iter().skip(self.top).take(height).enumerate() {
            let table = &self.tables[table];
            let skip = self.skip.min(table.skip_max(width));
            // The heading of a table stays while its rows scroll.
            let is_heading = line == 0 || at == 0 && height > 1 && line < table.rows.len();
            lines.push(match table.rows.get(line.wrapping_sub(1)) {
                _ if is_heading => (left("", width).pad(table.heading(skip, width)), HEADING),
                Some(row) if row.is_alarming => (table.line(row, skip, width), ALARM),
                Some(row) => (table.line(row, skip, width), Style::new()),
                None => Default::default(),
            });
        }
        lines.resize(body_end, Default::default());
        lines.push((self.footer(area, places.len()), Style::new()));
        lines.push((KEYS.to_owned(), TITLE));
        for (y, (text, style)) in (area.top()..area.bottom()).zip(lines) {
            buffer.set_stringn(area.x, y, text, width, style);
        }
    }

    fn places(&self) -> Vec<Place> {
        let lines = |(at, table): (usize, &Table)| (0..table.rows.len() + 2).map(move |n| (at, n));
        let mut places: Vec<Place> = self.tables.iter().enumerate().flat_map(lines).collect();
        places.pop();
        places
    }

    fn problem_lines(&self, area: Rect) -> Vec<String> {
        let room = PROBLEM_LINES_MAX.min(usize::from(area.height) / 6);
        let wrapped = self.problems.iter().map(|problem| wrap(problem, area.width.into()));
        let (mut lines, mut ends) = (Vec::new(), Vec::new());
        for problem in wrapped {
            lines.extend(problem);
            ends.push(lines.len());
        }
        if room >= 2 && lines.len() > room {
            let whole = ends.partition_point(|end| *end < room);
            lines.truncate(ends[..whole].last().copied().unwrap_or(room - 1));
            lines.push(match ends.len() - whole.max(1) {
                0 => "  ...; key 5 shows the rest".to_owned(),
                more => format!("! and {more} more; key 5 shows all"),
            });
        }
        lines.truncate(room);
        lines
    }

    fn progress_lines(&self, area: Rect) -> impl Iterator<Item = String> {
        let wrapped = self.progress.iter().flat_map(move |line| wrap(line, area.width.into()));
        wrapped.take(usize::from(area.height) / 8)
    }

    fn body_height(&self, area: Rect) -> usize {
        let height = usize::from(area.height);
        let footer = 2 * usize::from(height >= FOOTER_HEIGHT_MIN);
        let notes = self.problem_lines(area).len() + self.progress_lines(area).count();
        height.saturating_sub(1 + notes + footer)
    }

    fn top_max(&self, area: Rect) -> usize {
        self.places().len().saturating_sub(self.body_height(area).max(1))
    }

    fn skip_max(&self, area: Rect) -> usize {
        self.tables.iter().map(|table| table.skip_max(area.width.into())).max().unwrap_or(0)
    }

    fn clamp(&mut self, area: Rect) {
        self.top = self.top.min(self.top_max(area));
        self.skip = self.skip.min(self.skip_max(area));
    }

    fn footer(&self, area: Rect, lines: usize) -> String {
        let mut parts = Vec::new();
        if self.top_max(area) > 0 {
            let last = lines.min(self.top + self.body_height(area));
            parts.push(format!("up/down lines {}-{last} of {lines}", self.top + 1));
            parts.push("tab next table".to_owned());
        }
        if self.skip_max(area) > 0 {
            parts.push("left/right columns".to_owned());
        }
        parts.join("   ")
    }
}

/// Breaks `text` at spaces into lines of at most `width` columns, and indents all but the first.
pub fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if display_width(line) + display_width(word) < width => {
                line.extend([" ", word]);
            }
            Some(_) => lines.push(format!("  {word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines
}
