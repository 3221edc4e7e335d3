//! Emulates a terminal and renders its screen as rows of styled text, so that no escape sequence
//! reaches the browser.

use std::num::NonZeroU16;

use serde::Serialize;
use vt100::{Callbacks, Cell, Color, Parser};

pub(crate) struct Screen(Parser<Replies>);

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Frame {
    rows: Vec<Vec<(String, Style)>>,
    application_cursor: bool,
    bracketed_paste: bool,
}

/// Colours of CSS for text and background, and names of classes.
#[derive(PartialEq, Serialize)]
struct Style(Option<String>, Option<String>, Vec<&'static str>);

/// Rows and columns.
#[derive(Clone, Copy)]
pub(crate) struct Size(pub(crate) NonZeroU16, pub(crate) NonZeroU16);

#[derive(Default)]
struct Replies(String);

impl Size {
    /// The nearest size that a window can have.
    pub(crate) fn clamped([rows, columns]: [u16; 2]) -> Self {
        let fit = |count: u16, max| NonZeroU16::MIN.saturating_add(count.clamp(4, max) - 1);
        Self(fit(rows, 200), fit(columns, 500))
    }
}

impl Screen {
    pub(crate) fn new(Size(rows, columns): Size) -> Self {
        Self(Parser::new_with_callbacks(rows, columns, SCROLLBACK_ROWS, Replies::default()))
    }

    /// Takes a program's output, and returns the terminal's replies to it.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> String {
        self.0.process(bytes);
        std::mem::take(&mut self.0.callbacks_mut().0)
    }

    pub(crate) fn resize(&mut self, Size(rows, columns): Size) {
        self.0.set_size(rows, columns);
    }

    /// Goes back by so many rows, or forward.
    pub(crate) fn scroll(&mut self, rows: isize) {
        let screen = self.0.screen_mut();
        screen.set_scrollback(screen.scrollback().saturating_add_signed(rows));
    }

    pub(crate) fn frame(&self) -> Frame {
        let screen = self.0.screen();
        let is_shown = !screen.hide_cursor() && screen.scrollback() == 0;
        let cursor = is_shown.then(|| screen.cursor_position());
        let row = |row| {
            let mut runs: Vec<(String, Style)> = Vec::new();
            let cells = (0..).map_while(|column| Some((column, screen.cell(row, column)?)));
            for (column, cell) in cells.filter(|(_, cell)| !cell.is_wide_continuation()) {
                let mut style = style(cell);
                style.2.extend((cursor == Some((row, column))).then_some("cursor"));
                let text = if cell.has_contents() { cell.contents() } else { " " };
                match runs.last_mut() {
                    Some((run, last)) if *last == style && !cell.is_wide() => run.push_str(text),
                    _ => runs.push((text.to_owned(), style)),
                }
            }
            runs
        };
        Frame {
            rows: (0..screen.size().0.into()).map(row).collect(),
            application_cursor: screen.application_cursor(),
            bracketed_paste: screen.bracketed_paste(),
        }
    }
}

impl Callbacks for Replies {
    /// Shells and editors query the cursor position and terminal type, and wait for the reply.
    fn unhandled_csi(
        &mut self,
        screen: &mut vt100::Screen,
        prefix: Option<u8>,
        _: Option<u8>,
        parameters: &[&[u16]],
        command: char,
    ) {
        let (row, column) = screen.cursor_position();
        match (prefix, parameters, command) {
            (None, [[6]], 'n') => self.0 += &format!("\x1b[{};{}R", row + 1, column + 1),
            (None, _, 'c') => self.0 += "\x1b[?1;2c",
            _ => {}
        }
    }
}

fn style(cell: &Cell) -> Style {
    let classes = [
        (cell.bold(), "bold"),
        (cell.italic(), "italic"),
        (cell.underline(), "underline"),
        (cell.inverse(), "inverse"),
        (cell.is_wide(), "double"),
    ];
    let classes = classes.into_iter().filter_map(|(is_set, name)| is_set.then_some(name)).collect();
    let text = colour(cell.fgcolor());
    let background = colour(cell.bgcolor());
    if cell.inverse() { Style(background, text, classes) } else { Style(text, background, classes) }
}

/// xterm's palette: 16 named colours, a cube of 6 × 6 × 6, and 24 greys.
fn colour(colour: Color) -> Option<String> {
    let level = |step: u8| if step == 0 { 0 } else { 55 + 40 * step };
    let [red, green, blue] = match colour {
        Color::Default => return None,
        Color::Idx(index @ ..16) => return Some(format!("var(--ansi-{index})")),
        Color::Idx(index @ 232..) => [8 + 10 * (index - 232); 3],
        Color::Idx(index) => [36, 6, 1].map(|unit| level((index - 16) / unit % 6)),
        Color::Rgb(red, green, blue) => [red, green, blue],
    };
    Some(format!("#{red:02x}{green:02x}{blue:02x}"))
}

const SCROLLBACK_ROWS: usize = 2_000;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn output_becomes_runs_and_questions_are_answered() {
        let mut screen = Screen::new(Size::clamped([4, 5]));
        assert_eq!(screen.write(b"ab\x1b[1;38;5;196mcd\x1b[m\x1b[6n"), "\x1b[1;5R");
        let runs = json!([
            ["ab", [null, null, []]],
            ["cd", ["#ff0000", null, ["bold"]]],
            [" ", [null, null, ["cursor"]]]
        ]);
        assert_eq!(json!(screen.frame().rows[0]), runs);
        screen.write(b"\r\n1\r\n2\r\n3\r\n4");
        assert_eq!(screen.frame().rows[0][0].0, "1    ");
        screen.scroll(100);
        assert_eq!(screen.frame().rows[0][0].0, "ab");
    }

    const OUTPUT: &str = "(\x1b\\[[0-9;?]{0,3}[@-z]|[a漢\r\n\t\x08\x1b]){0,30}";

    proptest! {
        #[test]
        fn any_output_at_any_size_gives_plain_text(
            steps in prop::collection::vec(
                (OUTPUT, [0..12_u16, 0..12], -9..9_isize),
                1..6,
            ),
        ) {
            let mut screen = Screen::new(Size::clamped([5, 9]));
            for (output, size, rows) in steps {
                screen.write(output.as_bytes());
                screen.resize(Size::clamped(size));
                screen.scroll(rows);
                let mut runs = screen.frame().rows.into_iter().flatten();
                prop_assert!(runs.all(|(text, _)| !text.contains(char::is_control)));
            }
        }
    }
}
