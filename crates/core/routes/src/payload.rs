//! The formats of request and response bodies.

use std::any::type_name;
use std::fmt::Display;
use std::marker::PhantomData;

use bytes::Bytes;
use coracle_api::Status;
use serde::de::value::MapDeserializer;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize as _, Deserializer, Serialize};
use serde_json::{Map, Value, json};

const JSON: &str = "application/json";

/// The format of a body.
pub trait Payload {
    /// The decoded body.
    type Value;

    /// Describes the body; `None` if there is none.
    fn content() -> Option<Content>;

    /// Encodes a body.
    fn encode(value: &Self::Value) -> Bytes;

    /// Decodes a body.
    ///
    /// # Errors
    ///
    /// When the body does not have this format.
    fn decode(body: Bytes) -> Result<Self::Value, BodyError>;
}

/// The description of a body.
#[derive(Clone, Copy, Debug)]
pub struct Content {
    /// The value of `Content-Type`.
    pub media_type: &'static str,
    /// The Rust path of the serde type of a JSON body.
    pub type_name: Option<&'static str>,
    /// Whether a client may leave the body out.
    pub is_optional: bool,
}

/// Why a body cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// The body is not JSON of the expected type.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// The object has a field that its type lacks.
    #[error("there is no field {name:?}, only {}", known.join(", "))]
    UnknownField {
        /// The field in the body.
        name: String,
        /// The fields of the type.
        known: &'static [&'static str],
    },
    /// A field's value has the wrong type.
    #[error("`{name}` {expectation}")]
    WrongType {
        /// The field in the body.
        name: String,
        /// A phrase such as "must be true or false".
        expectation: String,
    },
}

impl From<BodyError> for Status {
    fn from(error: BodyError) -> Self {
        Self::bad_request(error.to_string())
    }
}

/// Lets [`Fields`] learn the names of a type's fields from serde.
impl serde::de::Error for BodyError {
    fn custom<T: Display>(message: T) -> Self {
        Self::Json(serde_json::Error::custom(message))
    }

    fn unknown_field(name: &str, known: &'static [&'static str]) -> Self {
        let name = name.to_owned();
        Self::UnknownField { name, known }
    }
}

/// No body.
#[derive(Debug)]
pub enum NoBody {}

impl Payload for NoBody {
    type Value = ();

    fn content() -> Option<Content> {
        None
    }

    fn encode((): &()) -> Bytes {
        Bytes::new()
    }

    fn decode(_: Bytes) -> Result<(), BodyError> {
        Ok(())
    }
}

/// A serde type as JSON.
#[derive(Debug)]
pub struct Json<T>(PhantomData<T>);

impl<T: Serialize + DeserializeOwned> Payload for Json<T> {
    type Value = T;

    fn content() -> Option<Content> {
        Some(json_content(type_name::<T>()))
    }

    fn encode(value: &T) -> Bytes {
        // Going through a `Value` sorts the keys, as in every other JSON response of the server.
        json!(value).to_string().into()
    }

    fn decode(body: Bytes) -> Result<T, BodyError> {
        Ok(serde_json::from_slice(&body)?)
    }
}

/// Like [`Json`], but the keys are not sorted, because that takes a copy of the whole value.
#[derive(Debug)]
pub struct LargeJson<T>(PhantomData<T>);

impl<T: Serialize + DeserializeOwned> Payload for LargeJson<T> {
    type Value = T;

    fn content() -> Option<Content> {
        Json::<T>::content()
    }

    fn encode(value: &T) -> Bytes {
        serde_json::to_vec(value).expect("a body is JSON").into()
    }

    fn decode(body: Bytes) -> Result<T, BodyError> {
        Json::decode(body)
    }
}

fn json_content(type_name: &'static str) -> Content {
    Content {
        media_type: JSON,
        type_name: Some(type_name),
        is_optional: false,
    }
}

/// A JSON object that people write by hand, so every error names its field.
///
/// The type must deny unknown fields: an ignored typo could prolong a credential, or leave a backup
/// without its passphrase. All its fields must be optional and accept `null`.
#[derive(Debug)]
pub struct Fields<T>(PhantomData<T>);

impl<T: Serialize + DeserializeOwned> Payload for Fields<T> {
    type Value = T;

    fn content() -> Option<Content> {
        Json::<T>::content()
    }

    fn encode(value: &T) -> Bytes {
        Json::encode(value)
    }

    fn decode(body: Bytes) -> Result<T, BodyError> {
        let object: Map<String, Value> = serde_json::from_slice(&body)?;
        // serde's errors do not say which field is wrong, so each field is first decoded alone.
        for (name, value) in &object {
            let name_alone = std::iter::once((name.as_str(), ()));
            T::deserialize(MapDeserializer::<_, BodyError>::new(name_alone))?;
            T::deserialize(json!({ name: value })).map_err(|error| BodyError::WrongType {
                name: name.clone(),
                expectation: error.to_string(),
            })?;
        }
        Ok(T::deserialize(Value::Object(object))?)
    }
}

/// Reads a string of a [`Fields`] type.
pub(crate) fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Option::deserialize(deserializer).map_err(|_| D::Error::custom("must be a string"))
}

/// Reads a flag of a [`Fields`] type. `null` is false.
pub(crate) fn flag<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    Option::deserialize(deserializer)
        .map(Option::unwrap_or_default)
        .map_err(|_| D::Error::custom("must be true or false"))
}

/// Reads a positive number of a [`Fields`] type. Any other value becomes zero, so that the handler
/// refuses it and names the valid range.
pub(crate) fn positive<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u64>, D::Error> {
    let value = Option::<Value>::deserialize(deserializer)?;
    Ok(value.map(|value| value.as_u64().unwrap_or(0)))
}

/// A body that a client may leave out to get the defaults.
#[derive(Debug)]
pub struct OrDefault<P>(PhantomData<P>);

impl<P: Payload<Value: Default>> Payload for OrDefault<P> {
    type Value = P::Value;

    fn content() -> Option<Content> {
        P::content().map(|content| Content {
            is_optional: true,
            ..content
        })
    }

    fn encode(value: &Self::Value) -> Bytes {
        P::encode(value)
    }

    fn decode(body: Bytes) -> Result<Self::Value, BodyError> {
        if body.is_empty() {
            return Ok(Self::Value::default());
        }
        P::decode(body)
    }
}

/// A body that this crate passes on as bytes.
trait Raw {
    fn describe() -> Content;
}

impl<R: Raw> Payload for R {
    type Value = Bytes;

    fn content() -> Option<Content> {
        Some(R::describe())
    }

    fn encode(value: &Bytes) -> Bytes {
        value.clone()
    }

    fn decode(body: Bytes) -> Result<Bytes, BodyError> {
        Ok(body)
    }
}

fn raw_content(media_type: &'static str) -> Content {
    Content {
        media_type,
        type_name: None,
        is_optional: false,
    }
}

/// Arbitrary bytes.
#[derive(Debug)]
pub enum Binary {}

impl Raw for Binary {
    fn describe() -> Content {
        raw_content("application/octet-stream")
    }
}

/// Kubernetes objects, as YAML documents or as a sequence of JSON values.
#[derive(Debug)]
pub enum Manifest {}

impl Raw for Manifest {
    fn describe() -> Content {
        raw_content("application/yaml")
    }
}

/// Certificates in PEM.
#[derive(Debug)]
pub enum Pem {}

impl Raw for Pem {
    fn describe() -> Content {
        raw_content("application/pem-certificate-chain")
    }
}

/// A call or its result in WAVE, the text format of component values.
#[derive(Debug)]
pub enum Wave {}

impl Raw for Wave {
    fn describe() -> Content {
        raw_content("text/plain")
    }
}

/// JSON whose serde type belongs to a crate above this one, which encodes and decodes it.
pub trait RawJson {
    /// The Rust path of that type. The test of the OpenAPI document fails if there is none.
    const TYPE_NAME: &'static str;
}

impl<J: RawJson> Raw for J {
    fn describe() -> Content {
        json_content(J::TYPE_NAME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{SnapshotRequest, TokenRequest};

    fn token(body: &'static str) -> Result<TokenRequest, String> {
        Fields::decode(body.into()).map_err(|error| error.to_string())
    }

    #[test]
    fn an_error_names_the_field() {
        assert_eq!(
            token(r#"{"ttl": 60}"#).unwrap_err(),
            r#"there is no field "ttl", only ttlSeconds, uses, worker, description"#
        );
        assert_eq!(
            token(r#"{"worker": "yes"}"#).unwrap_err(),
            "`worker` must be true or false"
        );
        assert_eq!(
            token(r#"{"description": 1}"#).unwrap_err(),
            "`description` must be a string"
        );
    }

    #[test]
    fn null_stands_for_the_default_and_a_wrong_number_is_out_of_range() {
        let request = token(r#"{"ttlSeconds": "60", "uses": null, "worker": null}"#).unwrap();
        assert_eq!(request.ttl_seconds, Some(0));
        assert_eq!(request.uses, None);
        assert!(!request.worker);
    }

    #[test]
    fn only_an_optional_body_may_be_empty() {
        assert!(token("").is_err());
        let request = OrDefault::<Fields<SnapshotRequest>>::decode(Bytes::new()).unwrap();
        assert_eq!(request.passphrase, None);
    }
}
