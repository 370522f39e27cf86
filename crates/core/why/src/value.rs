//! Names objects in sentences and commands, and makes untrusted text safe for a terminal.

use coracle_api::typed::{self, AnyObject, StringMap};
use serde_json::Value;

/// The maximum number of characters in a sentence or a log line.
const LINE_MAX: usize = 500;

pub(crate) fn name(object: &Value) -> &str {
    AnyObject(object).metadata().name()
}

pub(crate) fn namespace(object: &Value) -> &str {
    AnyObject(object).metadata().namespace()
}

/// Formats an object's kind and name, as in `pod/web`.
pub(crate) fn title(object: &Value) -> String {
    format!(
        "{}/{}",
        AnyObject(object).kind().to_lowercase(),
        name(object)
    )
}

/// The arguments that name an object for kubectl: `pod/web -n shop`.
pub(crate) fn target(object: &Value) -> String {
    format!("{}{}", shell_safe(&title(object)), scope(object))
}

/// Returns the namespace flag, as in ` -n shop`, or an empty string for the default namespace.
pub(crate) fn scope(object: &Value) -> String {
    match namespace(object) {
        "" | "default" => String::new(),
        namespace => format!(" -n {}", shell_safe(namespace)),
    }
}

/// Returns a name that is safe to put in a command, or the placeholder `NAME`. The reader pastes
/// the command into a shell, and a pod's author controls the name, so this prevents command
/// injection.
pub(crate) fn shell_safe(name: &str) -> &str {
    // A leading dash would turn the name into a flag.
    let is_plain = name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.len() <= LINE_MAX
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._/:@".contains(c));
    if is_plain { name } else { "NAME" }
}

/// A condition, container state or Event, which has a message and a reason.
pub(crate) trait HasMessage<'a>: Copy {
    /// Returns the message, or else the reason, trimmed to fit at the end of a sentence.
    fn message_or_reason(self) -> &'a str;
}

macro_rules! reported {
    ($($type:ident)*) => {$(
        impl<'a> HasMessage<'a> for typed::$type<'a> {
            fn message_or_reason(self) -> &'a str {
                let message = [self.message(), self.reason()].into_iter().find(|text| !text.is_empty());
                message.unwrap_or("no reason given").trim_end_matches(['.', ' ', '\n'])
            }
        }
    )*};
}

reported!(Condition ContainerStateTerminated ContainerStateWaiting Event PodStatus);

/// Formats a map as `a=1,b=2`.
pub(crate) fn pairs(map: StringMap<'_>) -> String {
    map.entries()
        .map(|(key, value)| format!("{key}={value}"))
        .collect::<Vec<_>>()
        .join(",")
}

/// Formats a count with its noun, as in `1 pod` or `2 pods`.
pub fn pluralize(count: impl ToString, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}

/// Truncates a string to one line of limited length, replacing the control characters that a
/// terminal would interpret.
pub fn line(text: &str) -> String {
    let mut characters = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    let mut line: String = characters.by_ref().take(LINE_MAX).collect();
    line.extend(characters.next().map(|_| '…'));
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_from_a_pod_is_sanitized_for_the_terminal_and_the_shell() {
        assert_eq!(line("a\u{1b}[2Jb\r\n"), "a [2Jb  ");
        assert_eq!(line(&"é".repeat(10_000)).chars().count(), LINE_MAX + 1);
        assert_eq!(shell_safe("example.com/web:1"), "example.com/web:1");
        for hostile in ["a; reboot", "$(id)", "--server", "a --server x", ""] {
            assert_eq!(shell_safe(hostile), "NAME");
        }
    }
}
