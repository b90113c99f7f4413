//! Runs the screen, and applies the keys to it.

use std::io;
use std::time::Duration;

use bb_runtime::Rt;
use ratatui_core::layout::Rect;
use ratatui_core::terminal::Terminal;

use super::backend::AnsiBackend;
use super::keys::{Key, SortChange};
use super::poller::{Poller, Update};
use super::screen::Screen;
use super::table::{Page, Sort};
use super::terminal::Takeover;

/// How often the screen checks for keys, signals and a new size.
const INPUT_INTERVAL: Duration = Duration::from_millis(40);

/// Runs the screen until the user quits. Keys work while a poll waits for a slow node.
pub async fn show(
    rt: &Rt,
    poller: &mut Poller<'_>,
    first: Update,
    mut sort: Option<Sort>,
) -> io::Result<()> {
    let takeover = Takeover::start()?;
    let mut terminal = Terminal::new(AnsiBackend::default())?;
    // A terminal without an alternate screen still has its old contents.
    let mut area: Rect = terminal.size()?.into();
    terminal.resize(area)?;
    let mut update = Some(first);
    let mut screen = Screen::new(page(update.as_ref(), area).sorted(sort));
    screen.reveal_sort(area);
    loop {
        let mut next = Box::pin(poller.next());
        let (mut has_changed, mut chosen) = (true, None);
        update = loop {
            for key in takeover.keys()? {
                has_changed = true;
                match key {
                    Key::Quit => return Ok(()),
                    Key::Redraw => terminal.resize(area)?,
                    Key::Scroll(motion) => screen.scroll(motion, area),
                    Key::Show(view) => chosen = Some(view),
                    Key::Sort(change) => {
                        let page = page(update.as_ref(), area);
                        sort = changed(sort, change, &page.sortable());
                        screen.update(page.sorted(sort));
                        screen.reveal_sort(area);
                    }
                }
            }
            if chosen.is_some() {
                break None;
            }
            let size: Rect = terminal.size()?.into();
            if std::mem::take(&mut has_changed) || area != size {
                screen.update(page(update.as_ref(), size).sorted(sort));
                area = terminal.draw(|frame| screen.draw(frame.buffer_mut()))?.area;
            }
            if let Ok(update) = rt.timeout(INPUT_INTERVAL, next.as_mut()).await {
                break Some(update);
            }
        };
        drop(next);
        if let Some(view) = chosen {
            poller.switch_to(view);
        }
    }
}

fn page(update: Option<&Update>, area: Rect) -> Page {
    let waiting = || Page { title: "waiting for the servers".to_owned(), ..Page::default() };
    update.map_or_else(waiting, |update| update.page(area.width.into()))
}

/// The view's own order lies between the last column and the first.
fn changed(sort: Option<Sort>, change: SortChange, columns: &[&'static str]) -> Option<Sort> {
    let at = sort.and_then(|sort| columns.iter().position(|name| *name == sort.column));
    let (at, is_reversed) = match change {
        SortChange::NextColumn => (at.map_or(0, |at| at + 1), false),
        SortChange::PreviousColumn => (at.unwrap_or(columns.len()).checked_sub(1)?, false),
        SortChange::Reverse => (at.unwrap_or(0), !sort.is_some_and(|sort| sort.is_reversed)),
    };
    Some(Sort { column: columns.get(at).copied()?, is_reversed })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sort_keys_pass_through_the_columns_and_the_default_order() {
        let mut sort = None;
        let mut press = |change| {
            sort = changed(sort, change, &["a", "b"]);
            sort.map(|sort| (sort.column, sort.is_reversed))
        };
        assert_eq!(press(SortChange::PreviousColumn), Some(("b", false)));
        assert_eq!(press(SortChange::Reverse), Some(("b", true)));
        assert_eq!(press(SortChange::NextColumn), None);
        assert_eq!(press(SortChange::NextColumn), Some(("a", false)));
    }
}
