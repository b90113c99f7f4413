//! Decodes the keys that a terminal sends.

use super::accounts::Grouping;
use super::poller::View;

/// A key that the screen handles. Ctrl-C and Ctrl-Z arrive as signals instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    /// Ends the command.
    Quit,
    /// Draws the whole screen again.
    Redraw,
    /// Scrolls.
    Scroll(Motion),
    /// Changes the view.
    Show(View),
    /// Changes the order of the rows.
    Sort(SortChange),
}

/// A change of the order of the rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortChange {
    NextColumn,
    PreviousColumn,
    Reverse,
}

/// A change of the scroll position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Motion {
    Up,
    Down,
    Left,
    Right,
    PageUp,
    PageDown,
    Home,
    End,
    NextTable,
}

/// Decodes the bytes of one read. Unknown keys are ignored.
pub fn decode(mut input: &[u8]) -> Vec<Key> {
    let mut keys = Vec::new();
    while !input.is_empty() {
        let len = match input {
            // A control sequence has parameters, and then one final byte.
            [0x1b, b'[' | b'O', rest @ ..] => {
                3 + rest.iter().take_while(|byte| (0x20..0x40).contains(*byte)).count()
            }
            _ => 1,
        };
        let sequence;
        (sequence, input) = input.split_at(len.min(input.len()));
        keys.extend(key(sequence));
    }
    keys
}

fn key(sequence: &[u8]) -> Option<Key> {
    let motion = match sequence {
        b"q" | b"Q" => return Some(Key::Quit),
        b"\x0c" => return Some(Key::Redraw),
        b"1" => return Some(Key::Show(View::Servers)),
        b"2" => return Some(Key::Show(View::Accounts(Grouping::Job))),
        b"3" => return Some(Key::Show(View::Accounts(Grouping::User))),
        b"4" => return Some(Key::Show(View::Accounts(Grouping::Client))),
        b"5" => return Some(Key::Show(View::Events)),
        b">" | b"." => return Some(Key::Sort(SortChange::NextColumn)),
        b"<" | b"," => return Some(Key::Sort(SortChange::PreviousColumn)),
        b"r" => return Some(Key::Sort(SortChange::Reverse)),
        b"k" | b"\x1b[A" | b"\x1bOA" => Motion::Up,
        b"j" | b"\x1b[B" | b"\x1bOB" => Motion::Down,
        b"l" | b"\x1b[C" | b"\x1bOC" => Motion::Right,
        b"h" | b"\x1b[D" | b"\x1bOD" => Motion::Left,
        b"b" | b"\x1b[5~" => Motion::PageUp,
        b" " | b"\x1b[6~" => Motion::PageDown,
        b"g" | b"\x1b[H" | b"\x1bOH" | b"\x1b[1~" | b"\x1b[7~" => Motion::Home,
        b"G" | b"\x1b[F" | b"\x1bOF" | b"\x1b[4~" | b"\x1b[8~" => Motion::End,
        b"\t" => Motion::NextTable,
        _ => return None,
    };
    Some(Key::Scroll(motion))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_keys_in_one_read_are_decoded_in_order() {
        let expected = [Key::Scroll(Motion::Down), Key::Scroll(Motion::PageDown), Key::Quit];
        assert_eq!(decode(b"\x1b[B\x1b[6~q"), expected);
    }

    #[test]
    fn unknown_and_truncated_sequences_are_ignored_whole() {
        // F2 and Shift-F2 end with the letter that quits.
        for input in [&b"\x1bOQ"[..], b"\x1b[1;2Q", b"\x1b", b"\x1b[", b"\x1b[1;", b"\xff\0x"] {
            assert_eq!(decode(input), [], "{input:?}");
        }
    }

    bb_fuzz::parser!(fuzz_keys, ["q\x1b[A\x1b[5~"], |bytes: bytes| { !decode(bytes).is_empty() });
}
