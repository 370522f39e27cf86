//! The one filter between a terminal and the text of guests, workers and other users. Only logs,
//! stored values and documents for programs are written without it.

use std::borrow::Cow;

/// Whether a terminal would act on a character, or reorder the text around it.
fn is_unsafe(character: char) -> bool {
    character.is_control() || matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Quotes a value if it has such a character, so that it stays on one line.
pub(crate) fn one_line(text: &str) -> Cow<'_, str> {
    if text.contains(is_unsafe) {
        format!("{text:?}").into()
    } else {
        text.into()
    }
}

/// Escapes such characters in a message, apart from line breaks, tabs and the `allowed` sequences.
pub(super) fn message(text: &str, allowed: &[String]) -> String {
    let mut filtered = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(character) = rest.chars().next() {
        let sequence = allowed.iter().find(|it| rest.starts_with(it.as_str()));
        let (taken, after) = rest.split_at(sequence.map_or(character.len_utf8(), String::len));
        if sequence.is_none() && is_unsafe(character) && !matches!(character, '\n' | '\t') {
            filtered.extend(character.escape_default());
        } else {
            filtered.push_str(taken);
        }
        rest = after;
    }
    filtered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_keeps_only_its_lines_and_our_own_colors() {
        let text = "\u{1b}[1mé\u{1b}[2J\r\u{9b}\u{202e}\n\tb";
        assert_eq!(
            message(text, &["\u{1b}[1m".into()]),
            "\u{1b}[1mé\\u{1b}[2J\\r\\u{9b}\\u{202e}\n\tb"
        );
    }

    #[test]
    fn a_value_is_quoted_only_if_it_needs_to_be() {
        assert_eq!(one_line("a \"é\""), "a \"é\"");
        assert_eq!(one_line("a\n\u{202e}"), r#""a\n\u{202e}""#);
    }
}
