//! Reads selected fields from serialized JSON and skips the rest without building values.
//!
//! Use this to read a few fields from many objects. If you need a whole object, decode it instead.

mod layout;
mod outline;
mod reader;

use serde_json::Value;

pub(crate) use self::layout::{Layout, Parts};
pub use self::outline::Outline;
use self::reader::Reader;

/// A selection of fields to read. In a list, the same selection applies to every item.
#[derive(Clone, Copy, Debug)]
pub enum Fields {
    /// Everything.
    All,
    /// Nothing, so the field is absent from the result.
    Nothing,
    /// Only the listed fields, each with its own selection.
    Only(&'static [(&'static str, Fields)]),
    /// Everything, except that the listed fields use their own selection.
    Except(&'static [(&'static str, Fields)]),
}

impl Fields {
    /// Reads the selected fields. Skipped parts are not validated, so the input must come from a
    /// JSON encoder.
    ///
    /// # Errors
    ///
    /// Fails if the input is truncated or a selected part is not valid JSON.
    pub fn read(self, json: &[u8]) -> Result<Value, serde_json::Error> {
        self.read_with(json, Parts::default())
    }

    /// Like [`Self::read`], but skips the known `parts` without scanning them.
    pub(crate) fn read_with(
        self,
        json: &[u8],
        parts: Parts<'_>,
    ) -> Result<Value, serde_json::Error> {
        let mut reader = Reader::with(json, parts);
        let value = reader.value(self)?;
        reader.end()?;
        Ok(value.unwrap_or_default())
    }

    fn below(self, name: &[u8]) -> Self {
        let (named, other) = match self {
            Self::All => return Self::All,
            Self::Nothing => return Self::Nothing,
            Self::Only(named) => (named, Self::Nothing),
            Self::Except(named) => (named, Self::All),
        };
        named
            .iter()
            .find(|(known, _)| known.as_bytes() == name)
            .map_or(other, |(_, fields)| *fields)
    }
}

/// Parses JSON. Validating the whole input as UTF-8 once is cheaper than letting the parser
/// validate each string.
pub(crate) fn parse<T: serde::de::DeserializeOwned>(json: &[u8]) -> Result<T, serde_json::Error> {
    serde_json::from_str(std::str::from_utf8(json).map_err(serde::de::Error::custom)?)
}

/// Returns the raw JSON of the value at the start of the input, including its brackets or quotes.
pub(crate) fn first_value(json: &[u8]) -> Result<&[u8], serde_json::Error> {
    Reader::new(json).raw()
}

/// Returns the raw JSON of each item in a list.
pub(crate) fn items(json: &[u8]) -> Result<Vec<&[u8]>, serde_json::Error> {
    Reader::new(json).items()
}

/// Returns the nesting depth of JSON without decoding it. A scalar has depth 0, and `{}` has
/// depth 1.
pub(crate) fn depth(json: &[u8]) -> usize {
    Reader::new(json).depth()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_named_fields_are_read_in_every_element_of_a_list() {
        let text =
            br#"{"a": {"x": 1, "y": [2]}, "b": [{"n": "1", "m": {}}, {"n": null}], "c": true}"#;
        let fields = Fields::Only(&[
            ("a", Fields::All),
            ("b", Fields::Only(&[("n", Fields::All)])),
        ]);
        assert_eq!(
            fields.read(text).unwrap(),
            json!({"a": {"x": 1, "y": [2]}, "b": [{"n": "1"}, {"n": null}]})
        );
        let fields = Fields::Except(&[
            ("a", Fields::Except(&[("y", Fields::Nothing)])),
            ("b", Fields::Nothing),
        ]);
        assert_eq!(
            fields.read(text).unwrap(),
            json!({"a": {"x": 1}, "c": true})
        );
    }

    #[test]
    fn a_value_of_another_type_than_expected_is_read_as_it_is() {
        let fields = Fields::Only(&[("a", Fields::Only(&[("x", Fields::All)]))]);
        for value in [
            json!({"a": "text \" quoted"}),
            json!({"a": -3}),
            json!({"a": 1.5}),
            json!({"a": null}),
        ] {
            assert_eq!(fields.read(value.to_string().as_bytes()).unwrap(), value);
        }
    }

    #[test]
    fn quotes_and_brackets_inside_a_string_do_not_end_it() {
        let value = json!({
            "skipped": [{"}": "]"}, "a \" and a \\", "", "exactly8", "a text that is longer than a word \\\""],
            "taken": {"\"": "\\", "long": "another text that is longer than a word, with a \" in it"},
            "é": "ü\u{1}",
        });
        let text = value.to_string();
        let fields = Fields::Except(&[("skipped", Fields::Nothing)]);
        assert_eq!(
            fields.read(text.as_bytes()).unwrap(),
            json!({"taken": value["taken"], "é": value["é"]})
        );
        assert_eq!(Fields::Except(&[]).read(text.as_bytes()).unwrap(), value);
        assert_eq!(
            first_value(&text.as_bytes()[11..]).unwrap(),
            value["skipped"].to_string().as_bytes()
        );
        assert_eq!(depth(text.as_bytes()), 3);
    }

    #[test]
    fn input_truncated_at_any_point_is_an_error() {
        let text = json!({"a": {"x": [1, "two\""]}, "b": [true, null, {"n": "1"}]}).to_string();
        for fields in [
            Fields::Only(&[("b", Fields::All)]),
            Fields::Except(&[("a", Fields::Nothing)]),
            Fields::All,
        ] {
            assert!(fields.read(text.as_bytes()).is_ok());
            for end in 0..text.len() {
                assert!(
                    fields.read(&text.as_bytes()[..end]).is_err(),
                    "{}",
                    &text[..end]
                );
            }
            assert!(fields.read(format!("{text} 1").as_bytes()).is_err());
        }
    }
}
