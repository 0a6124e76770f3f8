//! Draws a live view over itself.

use super::TerminalSize;

/// Draws each frame over the previous one.
#[derive(Debug, Default)]
pub(crate) struct Screen {
    /// The number of lines in the last frame, by which the cursor moves up before the next one.
    drawn: usize,
}

impl Screen {
    /// Returns the text that erases the last frame and prints `frame`. Lines that do not fit on the terminal are cut, because the
    /// next frame would start too low after a line that is wrapped or scrolled away.
    pub(crate) fn draw(&mut self, frame: &str, terminal: TerminalSize) -> String {
        let back = match self.drawn {
            0 => String::new(),
            lines => format!("\u{1b}[{lines}A\u{1b}[J"),
        };
        // The cursor needs the last line.
        let lines = frame.lines().take(terminal.rows.saturating_sub(1).max(1));
        let lines: Vec<String> = lines.map(|line| cut(line, terminal.columns)).collect();
        self.drawn = lines.len();
        format!("{back}{}\n", lines.join("\n"))
    }
}

/// Cuts a line to the terminal's width. Lines with colour codes stay whole: only tables have those, and they are made to fit.
fn cut(line: &str, columns: usize) -> String {
    if line.contains('\u{1b}') { line.to_owned() } else { line.chars().take(columns).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_replaces_previous_one() {
        let (mut screen, terminal) = (Screen::default(), TerminalSize { rows: 24, columns: 80 });
        assert_eq!(screen.draw("a\nb\n", terminal), "a\nb\n");
        assert!(screen.draw("c\n", terminal).starts_with("\u{1b}[2A\u{1b}[J"));
        assert!(screen.draw("d\n", terminal).starts_with("\u{1b}[1A\u{1b}[J"));
    }

    #[test]
    fn frame_is_cut_to_terminal_size() {
        let (mut screen, terminal) = (Screen::default(), TerminalSize { rows: 3, columns: 4 });
        assert_eq!(screen.draw("äbcdef\nb\nc\nd\n", terminal), "äbcd\nb\n");
        assert!(screen.draw("a", terminal).starts_with("\u{1b}[2A"));
    }
}
