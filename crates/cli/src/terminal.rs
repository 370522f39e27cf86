//! Terminal output and the CLI's own log.

mod filter;

use std::io::{ErrorKind, IsTerminal as _, Write as _};
use std::sync::OnceLock;

use clap::ValueEnum;
use clap::builder::styling::{AnsiColor, Style};
use tracing_subscriber::EnvFilter;

pub(crate) use filter::one_line;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    Text,
    Json,
}

/// A machine-readable output format.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Output {
    Json,
    Yaml,
}

/// The first failed write to stdout.
static STDOUT_ERROR: OnceLock<std::io::Error> = OnceLock::new();

/// Fails if output was lost, unless its reader wanted no more, like `head`.
pub(crate) fn check_stdout() -> anyhow::Result<()> {
    match STDOUT_ERROR.get() {
        Some(error) if error.kind() != ErrorKind::BrokenPipe => {
            anyhow::bail!("cannot write standard output: {error}")
        }
        _ => Ok(()),
    }
}

/// Prints a line to stdout. Unlike `println!`, it leaves write errors to [`check_stdout`].
pub(crate) fn print_line(line: &str) {
    write(format!("{}\n", printable(line)).as_bytes());
}

/// Like [`print_line`] for each line, but with few system calls.
pub(crate) fn print_lines(lines: impl IntoIterator<Item = String>) {
    const CHUNK_BYTES: usize = 32 << 10;
    let mut chunk = String::new();
    for line in lines {
        chunk.push_str(&printable(&line));
        chunk.push('\n');
        if chunk.len() >= CHUNK_BYTES {
            write(chunk.as_bytes());
            chunk.clear();
        }
    }
    write(chunk.as_bytes());
}

/// Escapes what a terminal would act on, except for the colors of [`paint`].
pub(crate) fn printable(text: &str) -> String {
    let mut colors = Vec::new();
    if text.contains('\u{1b}') && supports_color() {
        for style in [Tone::Strong, Tone::Good, Tone::Warning, Tone::Bad].map(Tone::style) {
            colors.extend([format!("{style}"), format!("{style:#}")]);
        }
        // One style may begin with the sequence of another.
        colors.sort_by_key(|sequence| std::cmp::Reverse(sequence.len()));
    }
    filter::message(text, &colors)
}

/// Prints a table to stdout. The first row is the header.
pub(crate) fn table(rows: &[impl AsRef<[String]>]) {
    let mut lines = columns(rows).into_iter();
    let header = lines.next().map(|line| paint(Tone::Strong, &line));
    print_lines(header.into_iter().chain(lines));
}

/// Formats rows of cells as lines with aligned columns.
pub(crate) fn columns<Row: AsRef<[String]>>(rows: &[Row]) -> Vec<String> {
    let mut widths = vec![0; rows.first().map_or(0, |row| row.as_ref().len())];
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row.as_ref()) {
            // `format!` panics at a greater width.
            *width = one_line(cell)
                .chars()
                .count()
                .clamp(*width, u16::MAX.into());
        }
    }
    let line = |row: &Row| {
        let cells: Vec<String> = row
            .as_ref()
            .iter()
            .zip(widths.iter().copied())
            .map(|(cell, width)| format!("{:width$}", one_line(cell)))
            .collect();
        cells.join("   ").trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}

/// Prints documents to stdout in a machine-readable format.
pub(crate) fn print_documents(output: Output, documents: &[serde_json::Value]) {
    let text = match output {
        Output::Json => documents
            .iter()
            .map(|document| format!("{document:#}"))
            .collect::<Vec<_>>()
            .join("\n"),
        Output::Yaml => documents
            .iter()
            .map(coracle_api::codec::yaml::to_string)
            .collect::<Vec<_>>()
            .join("---\n"),
    };
    // The filter would change the values.
    write(format!("{}\n", text.trim_end()).as_bytes());
}

/// The meaning of a color. The text must convey the same meaning without it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Tone {
    Strong,
    Good,
    Warning,
    Bad,
}

impl Tone {
    fn style(self) -> Style {
        match self {
            Self::Strong => Style::new().bold(),
            Self::Good => AnsiColor::Green.on_default(),
            Self::Warning => AnsiColor::Yellow.on_default(),
            Self::Bad => AnsiColor::Red.on_default().bold(),
        }
    }
}

/// Colors a string on a terminal, and leaves it unchanged otherwise.
pub(crate) fn paint(tone: Tone, text: &str) -> String {
    if !supports_color() {
        return text.to_owned();
    }
    let style = tone.style();
    format!("{style}{text}{style:#}")
}

/// Waits for Ctrl-C or SIGTERM, or for the console to close on Windows.
pub(crate) async fn interrupted() {
    #[cfg(unix)]
    let terminated = async {
        match tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()) {
            Ok(mut signal) => drop(signal.recv().await),
            Err(_) => std::future::pending().await,
        }
    };
    #[cfg(windows)]
    let terminated = async {
        match tokio::signal::windows::ctrl_close() {
            Ok(mut signal) => drop(signal.recv().await),
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        () = terminated => {}
    }
}

/// Like [`interrupted`], but also waits for the terminal to close. This overrides `nohup`, so it
/// only suits a command that has no use without its terminal.
pub(crate) async fn interrupted_or_hung_up() {
    #[cfg(unix)]
    if let Ok(mut hangup) = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()) {
        tokio::select! {
            () = interrupted() => {}
            _ = hangup.recv() => {}
        }
        return;
    }
    interrupted().await;
}

/// Lets the process go on when its terminal closes, as `nohup` does.
pub(crate) fn outlive_terminal() {
    // The handler stays after its stream is dropped.
    #[cfg(unix)]
    let _ = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup());
}

/// Writes bytes to stdout. Returns `false` if that fails, as when the reader has gone away.
pub(crate) fn write(bytes: &[u8]) -> bool {
    let mut out = std::io::stdout().lock();
    let Err(error) = out.write_all(bytes).and_then(|()| out.flush()) else {
        return true;
    };
    let _ = STDOUT_ERROR.set(error);
    false
}

/// Writes bytes to stderr.
pub(crate) fn write_stderr(bytes: &[u8]) {
    let _ = std::io::stderr().write_all(bytes);
}

/// Prints a note to stderr.
pub(crate) fn note(line: &str) {
    let mut out = std::io::stderr().lock();
    let _ = writeln!(out, "{}", printable(line));
}

/// Prints an error to stderr.
pub(crate) fn error(line: &str) {
    note(&format!("{} {line}", paint(Tone::Bad, "error:")));
}

/// Returns whether to use spinners and colors, which requires a terminal and no NO_COLOR.
pub(crate) fn supports_color() -> bool {
    let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    std::io::stdout().is_terminal()
        && std::io::stderr().is_terminal()
        && !no_color
        && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
        && coracle_os::process::enable_escapes()
}

/// Asks a yes-or-no question. Without a terminal, the answer is no.
pub(crate) fn confirm(question: &str) -> bool {
    if !std::io::stdin().is_terminal() {
        return false;
    }
    let mut out = std::io::stderr().lock();
    let _ = write!(out, "{} [y/N] ", printable(question));
    let _ = out.flush();
    let mut answer = String::new();
    let _ = std::io::stdin().read_line(&mut answer);
    matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
}

/// Sets up logging to stderr. RUST_LOG replaces the default filter.
pub(crate) fn log(format: LogFormat, default_filter: &str) {
    let filter =
        EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default_filter));
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr);
    // tracing would report a failed write with `eprintln!`, which panics if the output's disk is
    // full.
    let builder = builder.log_internal_errors(false);
    let use_color = supports_color();
    // A second call, as in tests, finds a subscriber already installed. That is fine.
    let _ = match format {
        LogFormat::Text => builder.with_ansi(use_color).try_init(),
        LogFormat::Json => builder.json().try_init(),
    };
    std::panic::set_hook(Box::new(|panic| {
        tracing::error!("panic: {}", panic.to_string().replace('\n', " "));
    }));
}
