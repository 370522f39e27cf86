//! Content negotiation: the representation that an `Accept` header asks for, and the format of a
//! request body.

use coracle_api::{Reason, Request, Status, StatusDetails};
use coracle_base::OrderBy as _;

/// The media type of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Media {
    /// `application/json`. Clients that ask for protobuf get it too, because they follow the
    /// response's content type.
    Json,
    /// `application/yaml`.
    Yaml,
}

/// The form of the objects in a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// Whole objects.
    Object,
    /// `meta.k8s.io/v1` Table.
    Table,
    /// `meta.k8s.io/v1` PartialObjectMetadata, or its list.
    Partial,
}

/// The part of each object that a Table's rows include.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IncludeObject {
    /// No object.
    None,
    /// Only the metadata.
    Metadata,
    /// The whole object.
    Object,
}

/// The representation that the client asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Encoding {
    pub(crate) media: Media,
    pub(crate) form: Form,
    /// Applies only to Tables.
    pub(crate) include: IncludeObject,
    /// Whether JSON is indented.
    pub(crate) pretty: bool,
}

impl Encoding {
    /// Plain JSON.
    pub(crate) const JSON: Self = Self {
        media: Media::Json,
        form: Form::Object,
        include: IncludeObject::Metadata,
        pretty: false,
    };

    /// Returns the `Content-Type` of a response in this encoding.
    pub(crate) fn content_type(self) -> &'static str {
        match self.media {
            Media::Json => "application/json",
            Media::Yaml => "application/yaml",
        }
    }
}

/// One clause of an `Accept` header.
#[derive(Debug)]
pub(crate) struct Clause<'a> {
    /// `type/subtype`, in lower case as sent.
    pub(crate) media: &'a str,
    params: Vec<(&'a str, &'a str)>,
    quality: f32,
}

impl Clause<'_> {
    /// Returns a parameter's value, or an empty string if it is absent.
    pub(crate) fn param(&self, name: &str) -> &str {
        self.params
            .iter()
            .find(|(key, _)| *key == name)
            .map_or("", |(_, value)| value)
    }
}

/// The clauses of an `Accept` header, best first: by quality, then by position.
pub(crate) fn clauses(accept: &str) -> Vec<Clause<'_>> {
    let mut clauses: Vec<Clause<'_>> = accept
        .split(',')
        .filter_map(|clause| {
            let mut parts = clause.split(';').map(str::trim);
            let media = parts.next().filter(|media| !media.is_empty())?;
            let params: Vec<(&str, &str)> = parts.filter_map(|part| part.split_once('=')).collect();
            let quality = params
                .iter()
                .find(|(key, _)| *key == "q")
                .and_then(|(_, q)| q.parse().ok())
                .unwrap_or(1.0);
            Some(Clause {
                media,
                params,
                quality,
            })
        })
        .collect();
    clauses.order_by(|a, b| b.quality.total_cmp(&a.quality));
    clauses
}

/// The content of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseShape {
    /// An object of a resource.
    Object,
    /// A list of objects.
    List,
    /// A value that exists only in the response, such as a review. It has no Table columns.
    Plain,
}

/// Picks the representation of a response.
pub(crate) fn negotiate(request: &Request, shown: ResponseShape) -> Result<Encoding, Status> {
    let pretty = pretty(request);
    let include = match request.param("includeObject") {
        Some("None") => IncludeObject::None,
        Some("Object") => IncludeObject::Object,
        _ => IncludeObject::Metadata,
    };
    let accept = request.accept.as_deref().unwrap_or_default().trim();
    if accept.is_empty() {
        return Ok(Encoding {
            include,
            pretty,
            ..Encoding::JSON
        });
    }
    for clause in clauses(accept) {
        let media = match clause.media {
            "application/json"
            | "*/*"
            | "application/*"
            | "application/vnd.kubernetes.protobuf" => Media::Json,
            "application/yaml" => Media::Yaml,
            _ => continue,
        };
        let meta = clause.param("g") == "meta.k8s.io" && clause.param("v") == "v1";
        let form = match clause.param("as") {
            "" => Form::Object,
            "Table" if meta && shown != ResponseShape::Plain => Form::Table,
            "PartialObjectMetadata" if meta && shown != ResponseShape::List => Form::Partial,
            "PartialObjectMetadataList" if meta && shown == ResponseShape::List => Form::Partial,
            _ => continue,
        };
        return Ok(Encoding {
            media,
            form,
            include,
            pretty,
        });
    }
    Err(not_acceptable())
}

/// 406, with the acceptable media types.
pub(crate) fn not_acceptable() -> Status {
    let message = "406: Not Acceptable\n\nAvailable representations: application/json, application/yaml, \
        application/vnd.kubernetes.protobuf";
    Status::failure(406, Some(Reason::NotAcceptable), message)
        .with_details(StatusDetails::default())
}

/// Whether to indent JSON. The `pretty` parameter decides; without it, user agents that suggest a
/// human reader get indentation.
pub(crate) fn pretty(request: &Request) -> bool {
    if request.param("pretty").is_some() {
        return super::options::flag(request, "pretty");
    }
    let agent = request.user_agent.as_deref().unwrap_or_default();
    ["curl", "Wget", "Mozilla/5.0"]
        .iter()
        .any(|person| agent.starts_with(person))
}

/// The format of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyMedia {
    Json,
    Yaml,
    /// Protobuf in Kubernetes' envelope.
    Protobuf,
}

/// Returns the media type of the request body. The default is JSON.
pub(crate) fn body_media(request: &Request) -> Result<BodyMedia, Status> {
    match media_type(request) {
        "" | "application/json" => Ok(BodyMedia::Json),
        "application/yaml" => Ok(BodyMedia::Yaml),
        "application/vnd.kubernetes.protobuf" => Ok(BodyMedia::Protobuf),
        _ => Err(Status::failure(
            415,
            Some(Reason::UnsupportedMediaType),
            "the body of the request was in an unknown format - accepted media types include: application/json, \
             application/yaml, application/vnd.kubernetes.protobuf",
        )),
    }
}

/// `Content-Type` without its parameters.
pub(crate) fn media_type(request: &Request) -> &str {
    request
        .content_type
        .as_deref()
        .unwrap_or_default()
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
}

#[cfg(test)]
mod tests {
    use coracle_api::{Method, UserInfo};

    use super::*;

    fn negotiated(accept: &str, shown: ResponseShape) -> Result<(Media, Form), u16> {
        let mut request = Request::new(Method::Get, "/", UserInfo::anonymous());
        request.accept = Some(accept.into());
        negotiate(&request, shown)
            .map(|e| (e.media, e.form))
            .map_err(|status| status.code)
    }

    #[test]
    fn a_clause_that_cannot_be_honored_is_skipped() {
        let table = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
        assert_eq!(
            negotiated(table, ResponseShape::List),
            Ok((Media::Json, Form::Table))
        );
        assert_eq!(
            negotiated(
                "application/json;as=Table;v=v9;g=meta.k8s.io,application/json",
                ResponseShape::List
            ),
            Ok((Media::Json, Form::Object))
        );
        assert_eq!(
            negotiated(
                "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io",
                ResponseShape::Object
            ),
            Err(406)
        );
        assert_eq!(
            negotiated(
                "application/json;as=Table;v=v1;g=meta.k8s.io",
                ResponseShape::Plain
            ),
            Err(406)
        );
        assert_eq!(
            negotiated(table, ResponseShape::Plain),
            Ok((Media::Json, Form::Object))
        );
        assert_eq!(negotiated("text/html", ResponseShape::Object), Err(406));
    }

    #[test]
    fn quality_orders_the_clauses() {
        assert_eq!(
            negotiated(
                "application/json;q=0.5, application/yaml",
                ResponseShape::Object
            ),
            Ok((Media::Yaml, Form::Object))
        );
        assert_eq!(
            negotiated("*/*", ResponseShape::Object),
            Ok((Media::Json, Form::Object))
        );
    }
}
