//! Reads the objects of a collection as they arrive, so that its size does not matter.

use anyhow::{Result, ensure};
use coracle_client::get;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use super::{Connection, refusal_code};

/// What precedes the first object. No string can contain it, because of its quotes.
const ITEMS_START: &[u8] = br#""items":["#;

impl Connection {
    /// Passes each object of a collection to `take`, parsed as a `T` and as JSON.
    pub(crate) async fn for_each<T: DeserializeOwned>(
        &self,
        collection: &str,
        mut take: impl FnMut(T, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let mut parser = ListParser::default();
        let push = |data: &[u8]| parser.push(data, &mut take).map(|()| true);
        match self.receive(get(collection)?, push).await {
            Ok(()) => parser.finish(&mut take),
            // Unlike a stream, a page is requested again while the server is too busy.
            Err(error) if refusal_code(&error) == Some(429) => {
                let take_text = |text: Box<RawValue>| {
                    take(serde_json::from_str(text.get())?, text.get().as_bytes())
                };
                self.list(collection, take_text).await
            }
            Err(error) => Err(error),
        }
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Head,
    Items,
    End,
}

/// Splits a list in compact JSON into its objects.
#[derive(Default)]
struct ListParser {
    stage: Stage,
    unparsed: Vec<u8>,
    /// The length of `unparsed` at which to try again. It doubles, so that a large object is not
    /// parsed once for each chunk.
    retry_length: usize,
}

impl ListParser {
    fn push<T: DeserializeOwned>(
        &mut self,
        data: &[u8],
        take: &mut impl FnMut(T, &[u8]) -> Result<()>,
    ) -> Result<()> {
        self.unparsed.extend_from_slice(data);
        if self.unparsed.len() >= self.retry_length {
            self.parse(take)?;
            self.retry_length = self.unparsed.len() * 2;
        }
        Ok(())
    }

    fn finish<T: DeserializeOwned>(
        mut self,
        take: &mut impl FnMut(T, &[u8]) -> Result<()>,
    ) -> Result<()> {
        self.parse(take)?;
        ensure!(
            self.stage == Stage::End,
            "the server's response is not a complete list"
        );
        Ok(())
    }

    fn parse<T: DeserializeOwned>(
        &mut self,
        take: &mut impl FnMut(T, &[u8]) -> Result<()>,
    ) -> Result<()> {
        // Stop at a brace, because serde_json reports a truncated number as invalid.
        let Some(end) = self.unparsed.iter().rposition(|byte| *byte == b'}') else {
            return Ok(());
        };
        let mut rest = &self.unparsed[..=end];
        if self.stage == Stage::Head {
            let mut windows = rest.windows(ITEMS_START.len());
            let Some(start) = windows.position(|it| it == ITEMS_START) else {
                return Ok(());
            };
            rest = &rest[start + ITEMS_START.len()..];
            self.stage = Stage::Items;
        }
        while self.stage == Stage::Items {
            rest = rest.strip_prefix(b",").unwrap_or(rest);
            if rest.starts_with(b"]") {
                self.stage = Stage::End;
                break;
            }
            let mut objects = serde_json::Deserializer::from_slice(rest).into_iter();
            match objects.next() {
                Some(Ok(object)) => {
                    let (text, after) = rest.split_at(objects.byte_offset());
                    take(object, text)?;
                    rest = after;
                }
                Some(Err(error)) if !error.is_eof() => return Err(error.into()),
                _ => break,
            }
        }
        let parsed = end + 1 - rest.len();
        self.unparsed.drain(..parsed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde::de::IgnoredAny;

    use super::*;

    const OBJECTS: [&str; 3] = [
        r#"{"a":-1.5e3,"items":[{}],"b":true}"#,
        r#"{"text":"é}],\"\u00e9}"}"#,
        "{}",
    ];

    fn list(objects: &[&str]) -> String {
        let items = objects.join(",");
        format!("{{\"kind\":\"List\",\"metadata\":{{}},\"items\":[{items}]}}\n")
    }

    fn split(text: &[u8], chunk_bytes: usize) -> Result<Vec<String>> {
        let mut found = Vec::new();
        let mut take = |_: IgnoredAny, text: &[u8]| {
            found.push(String::from_utf8(text.to_vec())?);
            Ok(())
        };
        let mut parser = ListParser::default();
        for chunk in text.chunks(chunk_bytes) {
            parser.push(chunk, &mut take)?;
        }
        parser.finish(&mut take)?;
        Ok(found)
    }

    #[test]
    fn a_list_is_split_into_its_objects_wherever_its_chunks_end() {
        for count in 0..=OBJECTS.len() {
            let text = list(&OBJECTS[..count]);
            for chunk_bytes in 1..=text.len() {
                let found = split(text.as_bytes(), chunk_bytes).unwrap();
                assert_eq!(found, OBJECTS[..count], "{chunk_bytes}");
            }
        }
    }

    #[test]
    fn a_truncated_or_malformed_list_is_an_error() {
        let text = list(&OBJECTS);
        for length in 0..text.trim_end().len() {
            assert!(split(&text.as_bytes()[..length], 7).is_err(), "{length}");
        }
        assert!(split(list(&["{a}"]).as_bytes(), 7).is_err());
    }

    #[test]
    fn only_about_one_chunk_of_a_long_list_is_held() {
        let mut parser = ListParser::default();
        for chunk in list(&[OBJECTS[0]; 1_000]).as_bytes().chunks(100) {
            parser.push(chunk, &mut |_: IgnoredAny, _| Ok(())).unwrap();
            assert!(parser.unparsed.len() < 200);
        }
    }
}
