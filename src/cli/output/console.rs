//! Output and prompts of a command.

use crate::cli::args::program_name::ProgramName;
use crate::cli::error::{CliError, Style};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use matriarch_base::clock;
use matriarch_core::text::lines;
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use std::io::{self, BufRead, ErrorKind, IsTerminal, Write};
use std::path::Path;
use std::time::Duration;

/// Refresh interval of the spinner.
const SPINNER_INTERVAL: Duration = Duration::from_millis(120);

/// The streams of a command.
pub(crate) struct Console<'a> {
    /// The name under which the program was called.
    pub(crate) program: ProgramName,
    /// Standard input: answers to prompts.
    pub(crate) input: &'a mut dyn BufRead,
    /// Standard output: what was asked for.
    pub(crate) output: &'a mut dyn Write,
    /// Standard error: errors and notes.
    pub(crate) notes: &'a mut dyn Write,
    /// Whether standard output is a terminal.
    pub(crate) is_terminal: bool,
}

impl Console<'_> {
    /// Writes lines, in which the characters that a terminal would act on are escaped.
    pub(crate) fn print(&mut self, text: &str) -> Result<(), CliError> {
        self.print_raw(&lines(text))
    }

    /// Writes `text` as it is: data for a program, or colored text whose values have been escaped.
    pub(crate) fn print_raw(&mut self, text: &str) -> Result<(), CliError> {
        self.output
            .write_all(text.as_bytes())
            .and_then(|()| self.output.flush())
            .map_err(unwritable)
    }

    /// Writes a line.
    pub(crate) fn say(&mut self, line: &str) -> Result<(), CliError> {
        self.print(&format!("{line}\n"))
    }

    /// Writes a line to standard error.
    pub(crate) fn note(&mut self, line: &str) {
        let _ = writeln!(self.notes, "{}", lines(line));
    }

    /// Colours, if standard output is a terminal.
    pub(in crate::cli) fn style(&self) -> Style {
        if self.is_terminal {
            Style::of_stdout()
        } else {
            Style::PLAIN
        }
    }

    /// Clears the screen of a terminal.
    pub(crate) fn clear(&mut self) -> Result<(), CliError> {
        if self.is_terminal {
            self.print_raw("\x1b[2J\x1b[H")
        } else {
            Ok(())
        }
    }

    /// Whether a person sees a question and can answer it. A question that scripts do not expect is asked only then.
    pub(crate) fn is_interactive(&self) -> bool {
        self.is_terminal && io::stdin().is_terminal()
    }

    /// Prompts for a text. An empty answer selects `default`; without one the prompt is repeated.
    pub(crate) fn ask(&mut self, question: &str, default: Option<&str>) -> Result<String, CliError> {
        let shown = default.map_or_else(String::new, |default| format!(" [{default}]"));
        loop {
            self.print(&format!("{question}{shown}: "))?;
            let answer = self.answer()?;
            match (answer.is_empty(), default) {
                (false, _) => return Ok(answer),
                (true, Some(default)) => return Ok(default.to_owned()),
                (true, None) => {}
            }
        }
    }

    /// Prompts for yes or no; an empty answer means no.
    pub(crate) fn confirm(&mut self, question: &str) -> Result<bool, CliError> {
        loop {
            self.print(&format!("{question} [y/N]: "))?;
            match self.answer()?.to_ascii_lowercase().as_str() {
                "y" | "yes" => return Ok(true),
                "" | "n" | "no" => return Ok(false),
                _ => self.say("Error: invalid input")?,
            }
        }
    }

    /// Prompts for a text without echoing it.
    pub(crate) fn ask_secretly(&mut self, question: &str) -> Result<String, CliError> {
        let _echo_off = EchoOff::new();
        let answer = self.ask(question, None)?;
        self.say("")?;
        Ok(answer)
    }

    /// Reads a file, or standard input if its name is `-`.
    pub(crate) fn read(&mut self, file: &Path) -> Result<String, CliError> {
        if file.as_os_str() == "-" {
            io::read_to_string(&mut *self.input).map_err(CliError::Input)
        } else {
            std::fs::read_to_string(file).map_err(|error| CliError::file(file, error))
        }
    }

    fn answer(&mut self) -> Result<String, CliError> {
        let mut line = String::new();
        match self.input.read_line(&mut line) {
            Ok(0) => {
                self.say("")?;
                Err(CliError::Aborted)
            }
            Ok(_) => Ok(line.trim().to_owned()),
            Err(error) => Err(CliError::Input(error)),
        }
    }

    /// Starts a spinner, shown only on a terminal until it is dropped.
    pub(crate) fn spinner(&self, text: &str) -> Spinner {
        let target = if self.is_terminal {
            ProgressDrawTarget::stderr()
        } else {
            ProgressDrawTarget::hidden()
        };
        let bar = ProgressBar::with_draw_target(None, target).with_message(lines(text));
        if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} ({elapsed})") {
            bar.set_style(style);
        }
        bar.enable_steady_tick(SPINNER_INTERVAL);
        Spinner(bar)
    }
}

/// See [`Console::spinner`].
pub(crate) struct Spinner(ProgressBar);

impl Spinner {
    /// Shows the current operation, with a bar if the text has a percentage.
    pub(crate) fn show(&self, text: &str) {
        if let Some(percent) = percent(text) {
            self.0.set_length(100);
            self.0.set_position(percent);
            if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} [{bar:30}] ({elapsed})") {
                self.0.set_style(style.progress_chars("=> "));
            }
        } else if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} ({elapsed})") {
            self.0.set_style(style);
        }
        self.0.set_message(lines(text));
    }

    /// Hides the spinner while `print` writes.
    pub(crate) fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        self.0.suspend(print)
    }
}

impl Drop for Spinner {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// The number before the first `%`.
fn percent(text: &str) -> Option<u64> {
    let (before, _) = text.split_once('%')?;
    let digits = before.rsplit(|c: char| !c.is_ascii_digit()).next()?;
    digits.parse().ok().filter(|percent| *percent <= 100)
}

/// Switches the terminal's echo off until dropped.
struct EchoOff(Option<nix::sys::termios::Termios>);

impl EchoOff {
    fn new() -> Self {
        let stdin = io::stdin();
        // This fails unless standard input is a terminal.
        let Ok(usual) = tcgetattr(&stdin) else {
            return Self(None);
        };
        let mut blind = usual.clone();
        blind.local_flags.remove(LocalFlags::ECHO);
        let _ = tcsetattr(&stdin, SetArg::TCSAFLUSH, &blind);
        Self(Some(usual))
    }
}

impl Drop for EchoOff {
    fn drop(&mut self) {
        if let Some(usual) = &self.0 {
            let _ = tcsetattr(io::stdin(), SetArg::TCSAFLUSH, usual);
        }
    }
}

fn unwritable(error: io::Error) -> CliError {
    match error.kind() {
        ErrorKind::BrokenPipe => CliError::OutputClosed,
        _ => CliError::Output(error),
    }
}

/// The local time with `digits` fractional digits of a second.
pub(crate) fn local_time(digits: usize) -> String {
    let pattern = match digits {
        0 => "%Y-%m-%d %H:%M:%S".to_owned(),
        digits => format!("%Y-%m-%d %H:%M:%S.%{digits}f"),
    };
    clock::local_time().strftime(&pattern).to_string()
}

#[cfg(test)]
mod tests {
    use super::percent;

    #[test]
    fn clone_progress_is_parsed_as_a_percentage() {
        assert_eq!(percent("copying the data 42%: there is no data yet"), Some(42));
        assert_eq!(percent("copying the data"), None);
        assert_eq!(percent("100%"), Some(100));
        assert_eq!(percent("a value of 900%"), None);
    }

    #[test]
    fn a_shell_gets_the_exact_word_of_a_displayed_hint() {
        use matriarch_core::text::{one_line, shell_word};
        for word in [
            "db-1",
            "",
            "a b;$(echo c)`echo d`*",
            "it's \"x\" \\n",
            "a'\n\x1b\u{202e}\\ü!",
        ] {
            let hint = one_line(&format!("printf %s {}", shell_word(word)));
            let output = std::process::Command::new("bash")
                .args(["-c", &hint])
                .output()
                .unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), word, "{hint}");
        }
    }
}
