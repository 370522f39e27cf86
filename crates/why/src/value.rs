//! Names objects in sentences and commands, and makes untrusted text safe for a terminal.

use coracle_api::typed::{self, AnyObject, StringMap};
use coracle_base::{Timestamp, human_duration};
use serde_json::Value;

/// The most characters of a sentence or a line of a log.
const LINE_MAX: usize = 500;

pub(crate) fn name(object: &Value) -> &str {
    AnyObject(object).metadata().name()
}

pub(crate) fn namespace(object: &Value) -> &str {
    AnyObject(object).metadata().namespace()
}

/// `pod/web`
pub(crate) fn title(object: &Value) -> String {
    format!(
        "{}/{}",
        AnyObject(object).kind().to_lowercase(),
        name(object)
    )
}

/// The arguments that name an object for kubectl: `pod/web -n shop`.
pub(crate) fn target(object: &Value) -> String {
    format!("{}{}", word(&title(object)), scope(object))
}

/// ` -n shop`, or nothing for the default namespace.
pub(crate) fn scope(object: &Value) -> String {
    match namespace(object) {
        "" | "default" => String::new(),
        namespace => format!(" -n {}", word(namespace)),
    }
}

/// A name inside a command. The reader pastes the command into a shell, and the author of a pod
/// chooses the name.
pub(crate) fn word(name: &str) -> &str {
    let is_plain = name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.len() <= LINE_MAX
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._/:@".contains(c));
    if is_plain { name } else { "NAME" }
}

/// A condition, a state or an Event, which explains itself.
pub(crate) trait Reported<'a>: Copy {
    /// Its message as the end of a sentence; its reason where it has no message.
    fn said(self) -> &'a str;
}

macro_rules! reported {
    ($($type:ident)*) => {$(
        impl<'a> Reported<'a> for typed::$type<'a> {
            fn said(self) -> &'a str {
                let said = [self.message(), self.reason()].into_iter().find(|text| !text.is_empty());
                said.unwrap_or("it gives no reason").trim_end_matches(['.', ' ', '\n'])
            }
        }
    )*};
}

reported!(Condition ContainerStateTerminated ContainerStateWaiting Event PodStatus);

/// `a=1,b=2`
pub(crate) fn pairs(map: StringMap<'_>) -> String {
    map.entries()
        .map(|(key, value)| format!("{key}={value}"))
        .collect::<Vec<_>>()
        .join(",")
}

/// `1 pod`, `2 pods`
pub(crate) fn counted(count: impl ToString, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}

/// One bounded line without control characters, which a terminal would obey.
pub(crate) fn line(text: &str) -> String {
    let mut characters = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    let mut line: String = characters.by_ref().take(LINE_MAX).collect();
    line.extend(characters.next().map(|_| '…'));
    line
}

/// `5m ago` or `in 364d`, from two times in RFC 3339. An invalid time stays as it is.
pub fn relative(time: &str, now: &str) -> String {
    match (Timestamp::parse(time), Timestamp::parse(now)) {
        (Ok(time), Ok(now)) if time > now => {
            format!("in {}", human_duration(time.saturating_since(now)))
        }
        (Ok(time), Ok(now)) => format!("{} ago", human_duration(now.saturating_since(time))),
        _ => line(time),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_from_a_pod_commands_neither_the_terminal_nor_the_shell() {
        assert_eq!(line("a\u{1b}[2Jb\r\n"), "a [2Jb  ");
        assert_eq!(line(&"é".repeat(10_000)).chars().count(), LINE_MAX + 1);
        assert_eq!(word("example.com/web:1"), "example.com/web:1");
        for hostile in ["a; reboot", "$(id)", "--server", "a --server x", ""] {
            assert_eq!(word(hostile), "NAME");
        }
    }
}
