//! Output: tables for people, JSON and YAML for programs. Colours are used only on a terminal, and
//! never with `NO_COLOR`.

use std::borrow::Cow;
use std::fmt;
use std::io::{IsTerminal as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::ValueEnum;
use protocol::wording::plural;
use serde::Serialize;

/// Like `println!`, for printing a command's results. If the reader has closed the output, as
/// `head` does, the program ends without an error, unless [`outlive_reader`] was called.
macro_rules! say {
    () => { $crate::output::write_out(format_args!("\n")) };
    ($($arg:tt)*) => { $crate::output::write_out(format_args!("{}\n", format_args!($($arg)*))) };
}

/// `println!` that ignores write errors, for a process that keeps running when its output is
/// closed.
macro_rules! tell {
    ($($arg:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stdout(), $($arg)*);
    }};
}

static OUTLIVES_READER: AtomicBool = AtomicBool::new(false);

/// After this call, the program no longer exits when its output is closed. A command then finishes
/// its work, and its exit code says whether the work succeeded.
pub(crate) fn outlive_reader() {
    OUTLIVES_READER.store(true, Ordering::Relaxed);
}

/// Writes to standard output. If the reader has closed the output, the program exits with code 0,
/// unless [`outlive_reader`] was called. After any other write error, the program exits with code
/// 1.
pub(crate) fn write_out(text: fmt::Arguments<'_>) {
    let Err(e) = std::io::stdout().write_fmt(text) else {
        return;
    };
    if e.kind() != std::io::ErrorKind::BrokenPipe {
        eprintln!("error: cannot write the output: {e}");
        std::process::exit(1);
    }
    if !OUTLIVES_READER.load(Ordering::Relaxed) {
        std::process::exit(0);
    }
}

/// Prints text without adding a newline.
pub(crate) fn print(text: &str) {
    write_out(format_args!("{text}"));
}

/// Makes untrusted text, such as a message body, safe to print. On a terminal, its control
/// characters are escaped, so that they have no effect.
pub(crate) fn sanitize(line: &str) -> Cow<'_, str> {
    if std::io::stdout().is_terminal() {
        escaped(line, "\t")
    } else {
        line.into()
    }
}

/// Escapes control characters as JSON does, except for those in `kept`.
fn escaped<'a>(text: &'a str, kept: &str) -> Cow<'a, str> {
    let needs_escape = |c: char| c.is_control() && !kept.contains(c);
    if !text.contains(needs_escape) {
        return text.into();
    }

    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            c if !needs_escape(c) => out.push(c),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            c => out.push_str(&format!("\\u{:04x}", u32::from(c))),
        }
    }
    out.into()
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    #[default]
    Table,
    Json,
    Yaml,
}

impl OutputFormat {
    /// Prints the value as JSON or YAML.
    pub(crate) fn print(self, value: &impl Serialize) -> anyhow::Result<()> {
        let text = match self {
            OutputFormat::Yaml => serde_saphyr::to_string(value)?,
            OutputFormat::Json | OutputFormat::Table => serde_json::to_string_pretty(value)? + "\n",
        };
        if std::io::stdout().is_terminal() {
            print(&escaped(&text, "\t\n"))
        } else {
            print(&text)
        }
        Ok(())
    }

    /// Calls `table` if the format is `Table`, and otherwise prints the value as JSON or YAML.
    pub(crate) fn show(self, value: &impl Serialize, table: impl FnOnce()) -> anyhow::Result<()> {
        if self == OutputFormat::Table {
            table();
            return Ok(());
        }
        self.print(value)
    }
}

/// Left-aligned columns with two spaces between them.
pub(crate) struct TextTable {
    rows: Vec<Vec<String>>,
}

impl TextTable {
    pub(crate) fn new<const N: usize>(header: [&str; N]) -> Self {
        Self {
            rows: vec![header.iter().map(|c| (*c).to_owned()).collect()],
        }
    }

    pub(crate) fn row<const N: usize>(&mut self, cells: [String; N]) {
        self.rows.push(cells.into());
    }

    pub(crate) fn text(&self) -> String {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |column: usize| {
            self.rows
                .iter()
                .filter_map(|r| r.get(column))
                .map(|c| c.chars().count())
                .max()
                .unwrap_or(0)
        };
        let widths: Vec<usize> = (0..columns).map(width).collect();

        let mut out = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                line.push_str(&format!("{cell:<width$}  "));
            }
            out.push_str(line.trim_end());
            out.push('\n');
        }
        out
    }

    pub(crate) fn print(&self) {
        print(&self.text());
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Colour {
    Green = 32,
    Yellow = 33,
    Red = 31,
}

/// Returns `text` in the given colour, or unchanged if standard output does not show colours.
pub(crate) fn coloured(text: &str, colour: Colour) -> String {
    let is_plain = std::env::var_os("NO_COLOR").is_some_and(|v| !v.is_empty())
        || !std::io::stdout().is_terminal();
    if is_plain {
        text.to_owned()
    } else {
        format!("\x1b[{}m{text}\x1b[0m", colour as u8)
    }
}

/// A duration for people: `850 ms`, `12.3 s`, `5 min`, `3 h`, `2 d`.
pub(crate) fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs_f64();
    match duration.as_secs() {
        0 => format!("{} ms", duration.as_millis()),
        1..60 => format!("{seconds:.1} s"),
        60..3600 => format!("{} min", duration.as_secs() / 60),
        3600..86_400 => format!("{} h", duration.as_secs() / 3600),
        _ => format!("{} d", duration.as_secs() / 86_400),
    }
}

/// Formats a timestamp in milliseconds as local time, as upstream's tools do. Returns an empty
/// string if the timestamp is not positive or out of range.
pub(crate) fn time(ms: i64) -> String {
    match jiff::Timestamp::from_millisecond(ms) {
        Ok(at) if ms > 0 => at
            .to_zoned_datetime(jiff::tz::TimeZone::system())
            .strftime("%Y-%m-%d %H:%M:%S,%3f")
            .to_string(),
        _ => String::new(),
    }
}

/// A cell of a table, with a dash for an unknown value.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| {
        sanitize(&value.to_string()).into_owned()
    })
}

/// Formats a number of bytes in the largest binary unit that fits, such as `1.5 MiB`.
pub(crate) fn size(bytes: u64) -> String {
    match bytes {
        0..1_024 => plural(bytes, "byte"),
        1_024..1_048_576 => format!("{:.1} KiB", bytes as f64 / 1_024.0),
        1_048_576..1_073_741_824 => format!("{:.1} MiB", bytes as f64 / 1_048_576.0),
        _ => format!("{:.1} GiB", bytes as f64 / 1_073_741_824.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        let text = "a\tb\x1b[31m\r\n\u{9b}é";
        assert_eq!(escaped(text, "\t"), "a\tb\\u001b[31m\\r\\n\\u009bé");
        assert!(matches!(escaped("a\tb", "\t"), Cow::Borrowed(_)));
    }

    #[test]
    fn columns_are_as_wide_as_needed() {
        let mut table = TextTable::new(["NAME", "N"]);
        table.row(["a long one".to_owned(), "1".to_owned()]);
        table.row(["é".to_owned(), String::new()]);
        assert_eq!(table.text(), "NAME        N\na long one  1\né\n");
    }

    #[test]
    fn durations() {
        assert_eq!(format_duration(Duration::from_millis(850)), "850 ms");
        assert_eq!(format_duration(Duration::from_millis(12_340)), "12.3 s");
        assert_eq!(format_duration(Duration::from_secs(7200)), "2 h");
    }

    #[test]
    fn times_have_milliseconds() {
        assert_eq!(time(0), "");
        assert!(time(1_700_000_000_123).ends_with(",123"));
    }
}
