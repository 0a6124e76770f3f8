//! Renders one screen of `top` as text, without I/O.

use crate::operator::status::{Fleet, Row, table};
use crate::output::TerminalSize;

/// The number of lines on a screen that show no agent: headline, error or empty line, column names, "and N more", and the
/// cursor's line.
const OTHER_LINES: usize = 5;

/// Renders as many agents as fit the terminal, the worst first. `trouble` says why the state is incomplete or outdated, as when
/// a principal does not answer, and is `None` if it is neither.
pub(super) fn frame(fleet: &Fleet, trouble: Option<&str>, terminal: TerminalSize, colours: bool) -> String {
    let rows = terminal.rows.saturating_sub(OTHER_LINES).max(1);
    let shown: Vec<Row> = fleet.worst_first().into_iter().take(rows).collect();
    let rest = fleet.agents.len().saturating_sub(shown.len());
    let more = if rest > 0 { format!("and {rest} more\n") } else { String::new() };
    let trouble = trouble.and_then(|trouble| trouble.lines().next()).unwrap_or_default();
    let trouble = trouble.replace(char::is_control, " ");
    let mut table = table(&shown, false);
    table.fit(terminal.columns);
    format!("{}\n{trouble}\n{}\n{more}", fleet.headline(), table.render(colours))
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    fn fleet(agents: usize) -> Fleet {
        let lines: Vec<String> = (0..agents)
            .map(|n| format!("tiphys_principal_agent_connected{{agent_name=\"a{n}\",mode=\"managed\"}} 1\n"))
            .collect();
        Fleet::of_pages(&[lines.concat().as_str()], &[], Timestamp::UNIX_EPOCH)
    }

    #[test]
    fn frame_fits_terminal_and_counts_hidden_agents() {
        for (agents, rows) in [(0, 25), (3, 25), (100, 25), (100, 2)] {
            let frame = frame(&fleet(agents), None, TerminalSize { rows, columns: 40 }, false);
            assert!(frame.lines().count() < rows.max(OTHER_LINES + 1), "{agents} {rows}:\n{frame}");
            assert!(frame.lines().skip(2).all(|line| line.len() <= 40), "{frame}");
            assert_eq!(frame.contains("more"), agents == 100, "{frame}");
        }
    }

    #[test]
    fn refresh_error_adds_no_line() {
        let (fleet, trouble) = (fleet(3), Some("connection refused\nremedy: start it"));
        let terminal = TerminalSize { rows: 25, columns: 80 };
        let told = frame(&fleet, trouble, terminal, false);
        assert_eq!(told.lines().nth(1), Some("connection refused"));
        assert_eq!(told.lines().count(), frame(&fleet, None, terminal, false).lines().count());
    }
}
