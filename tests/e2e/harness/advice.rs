//! Runs a command as a message has printed it.
//!
//! A test selects the command by some words that come before its end. They must be a string
//! literal that the product's source has as well, because `tests/meta/advice.rs` learns from them
//! which commands are followed.

use std::process::Command;

use super::commands::{command_at, commands_in};
use super::{CommandOutput, User, eventually, finish};

/// One command of a message, split into words as a shell would split it.
#[derive(Clone, Debug)]
pub(crate) struct Advice {
    words: Vec<String>,
}

#[track_caller]
fn split(line: &str) -> Vec<String> {
    shlex::split(line).unwrap_or_else(|| panic!("a shell cannot read {line:?}"))
}

impl Advice {
    fn find(message: &str, words: &str) -> Option<Self> {
        let commands = commands_in(message);
        let index = command_at(message, &commands, words)?;
        let words = split(&message[commands[index].clone()]);
        Some(Self { words })
    }

    /// Returns the command in which `words` end, or else the next one after them.
    #[track_caller]
    pub(crate) fn at(message: &str, words: &str) -> Self {
        Self::find(message, words)
            .unwrap_or_else(|| panic!("no command is at {words:?} in this message:\n{message}"))
    }

    /// Like [`Self::at`], but reads the message again until it has the command.
    #[track_caller]
    pub(crate) fn awaited(mut read: impl FnMut() -> String, words: &str) -> Self {
        eventually(&format!("a command is advised at {words:?}"), || {
            let message = read();
            Self::find(&message, words).ok_or(message)
        })
    }

    /// Adds the arguments that the message leaves to the user.
    #[track_caller]
    pub(crate) fn with(mut self, arguments: &str) -> Self {
        self.words.extend(split(arguments));
        self
    }

    /// Replaces a placeholder, such as `FILE`.
    #[track_caller]
    pub(crate) fn fill(mut self, placeholder: &str, value: &str) -> Self {
        let word = self
            .words
            .iter_mut()
            .find(|word| word.ends_with(placeholder));
        let word = word.unwrap_or_else(|| panic!("the command has no {placeholder}"));
        *word = word.replace(placeholder, value);
        self
    }

    /// Returns the words after the program's name.
    pub(crate) fn arguments(&self) -> Vec<&str> {
        self.words[1..].iter().map(String::as_str).collect()
    }

    /// Returns the command for the test to start itself.
    #[track_caller]
    pub(crate) fn command(&self, user: &User) -> Command {
        match self.words[0].as_str() {
            "coracle" => user.coracle_command(&self.arguments()),
            "kubectl" => user.kubectl_command(&self.arguments()),
            other => panic!("the harness does not run {other}"),
        }
    }

    #[track_caller]
    pub(crate) fn run(&self, user: &User) -> CommandOutput {
        finish(self.command(user))
    }
}
