//! The file format of `tests/data/kinds`: a header with a fully populated object and its response,
//! then one block per case.
//!
//! ```text
//! path /apis/coordination.k8s.io/v1/namespaces/$NS/leases
//! body {..}                        the body that most cases change
//! answer {..}                      the answer that most cases resemble
//!
//! >>> with spec.leaseDurationSeconds=0
//! /spec/leaseDurationSeconds 0     a change of the body
//! = 422                            the status, then warnings (`! ..`), then causes or changes of the answer
//! spec.leaseDurationSeconds<tab>Invalid value: 0: must be greater than 0
//! ```
//!
//! A case without a `> METHOD PATH [type] [form]` line is a dry-run POST. A path that starts with a
//! dot is relative to the kind's path. A response that resembles another case's has a `like CASE`
//! line.

use std::fmt::Write as _;

use coracle_api::{Cause, Status};
use serde_json::Value;

use super::answer::Answer;
use super::at;
use super::edits::{edited, edits, length};

const USUAL: &str = "> POST .?dryRun=All&fieldValidation=Strict";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
const METADATA: &str = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io";
/// Stands for a line break inside a line of the file.
const BREAK: &str = "\u{2424}";

/// A kind and its cases.
#[derive(Debug)]
pub(super) struct Kind {
    pub(super) name: String,
    /// The path of the kind's collection.
    pub(super) path: String,
    /// The body that most cases change.
    pub(super) body: Value,
    /// The response that most cases resemble.
    pub(super) answer: Value,
    /// The cases, in the order in which they run.
    pub(super) cases: Vec<Case>,
}

/// A request and its response.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Case {
    pub(super) name: String,
    pub(super) method: String,
    /// The path, including the query.
    pub(super) path: String,
    pub(super) content_type: String,
    pub(super) accept: String,
    pub(super) body: Option<Value>,
    /// Whether `metadata.managedFields` are compared.
    pub(super) managers: bool,
    pub(super) answer: Answer,
}

impl Kind {
    pub(super) fn parse(name: &str, text: &str) -> Self {
        let mut blocks = text.split("\n>>> ");
        let mut head = blocks
            .next()
            .unwrap()
            .lines()
            .filter(|line| !line.starts_with('#'));
        let mut field = |name: &str| {
            let line = head.next().unwrap_or_default();
            line.strip_prefix(name)
                .unwrap_or_else(|| panic!("{name} is missing: {line}"))
                .to_owned()
        };
        let path = field("path ");
        let body = serde_json::from_str(&field("body ")).unwrap();
        let answer = serde_json::from_str(&field("answer ")).unwrap();
        let mut kind = Self {
            name: name.into(),
            path,
            body,
            answer,
            cases: Vec::new(),
        };
        for block in blocks {
            let case = kind.parse_case(block);
            kind.cases.push(case);
        }
        kind
    }

    fn parse_case(&self, block: &str) -> Case {
        let mut lines = block.trim_end_matches('\n').lines().peekable();
        let name = lines.next().unwrap().to_owned();
        let head = lines
            .next_if(|line| line.starts_with("> "))
            .unwrap_or(USUAL);
        let mut words = head[2..].split(' ');
        let method = words.next().unwrap().to_owned();
        let path = words.next().unwrap();
        let path = path
            .strip_prefix('.')
            .map_or_else(|| path.to_owned(), |rest| format!("{}{rest}", self.path));
        let mut content_type = "application/json".to_owned();
        let mut accept = "application/json";
        let mut managers = false;
        for word in words {
            match word {
                "managers" => managers = true,
                "table" => accept = TABLE,
                "metadata" => accept = METADATA,
                patch => content_type = format!("application/{patch}"),
            }
        }
        let mut sent = Vec::new();
        while let Some(line) = lines.next_if(|line| !line.starts_with("= ")) {
            sent.push(line);
        }
        let has_body = !sent.is_empty() || !matches!(method.as_str(), "GET" | "DELETE");
        let body = has_body.then(|| edited(&self.body, sent.into_iter()));
        let status = lines
            .next()
            .and_then(|line| line[2..].parse().ok())
            .unwrap();
        let mut warnings = Vec::new();
        while let Some(line) = lines.next_if(|line| line.starts_with("! ")) {
            warnings.push(line[2..].replace(BREAK, "\n"));
        }
        let rest: Vec<&str> = lines.collect();
        let mut case = Case {
            name,
            method,
            path,
            content_type,
            accept: accept.into(),
            body,
            managers,
            answer: Answer {
                status,
                warnings,
                body: Value::Null,
            },
        };
        case.answer.body = if rest
            .first()
            .is_some_and(|line| line.contains('\t') && !line.starts_with(['{', '/']))
        {
            let causes = rest.iter().map(|line| {
                let (field, message) = line.split_once('\t').unwrap();
                cause(&field.replace(BREAK, "\n"), &message.replace(BREAK, "\n"))
            });
            self.invalid(&case, causes.collect())
        } else {
            let like = rest.first().and_then(|line| line.strip_prefix("like "));
            let base = like.map_or(&self.answer, |name| {
                &self
                    .cases
                    .iter()
                    .find(|case| case.name == name)
                    .unwrap_or_else(|| panic!("no case {name}"))
                    .answer
                    .body
            });
            edited(base, rest.into_iter().skip(usize::from(like.is_some())))
        };
        case
    }

    pub(super) fn write(&self) -> String {
        let mut out = format!(
            "# Answers of a kube-apiserver 1.36.2, made by tests/recorded/kinds.rs; the format is in kinds/case.rs.\n\
             path {}\nbody {}\nanswer {}\n",
            self.path, self.body, self.answer
        );
        for (index, case) in self.cases.iter().enumerate() {
            writeln!(out, "\n>>> {}", case.name).unwrap();
            let path = case
                .path
                .strip_prefix(&self.path)
                .map_or_else(|| case.path.clone(), |rest| format!(".{rest}"));
            let mut head = format!("> {} {path}", case.method);
            let patch = case
                .content_type
                .strip_prefix("application/")
                .filter(|kind| *kind != "json");
            let form = [(TABLE, "table"), (METADATA, "metadata")]
                .into_iter()
                .find(|(accept, _)| *accept == case.accept);
            for word in patch
                .into_iter()
                .chain(form.map(|(_, word)| word))
                .chain(case.managers.then_some("managers"))
            {
                write!(head, " {word}").unwrap();
            }
            if head != USUAL {
                writeln!(out, "{head}").unwrap();
            }
            for line in case.body.iter().flat_map(|body| {
                if *body == self.body {
                    Vec::new()
                } else {
                    edits(&self.body, body)
                }
            }) {
                writeln!(out, "{line}").unwrap();
            }
            writeln!(out, "= {}", case.answer.status).unwrap();
            for warning in &case.answer.warnings {
                writeln!(out, "! {}", warning.replace('\n', BREAK)).unwrap();
            }
            for line in self.answer_lines(case, &self.cases[..index]) {
                writeln!(out, "{line}").unwrap();
            }
        }
        out
    }

    /// Formats the response as causes, or as edits of the most similar response.
    fn answer_lines(&self, case: &Case, before: &[Case]) -> Vec<String> {
        let body = &case.answer.body;
        let causes: Vec<Cause> =
            serde_json::from_value(at(body, "/details/causes").clone()).unwrap_or_default();
        let told = causes
            .iter()
            .map(|told| cause(&told.field, &told.message))
            .collect();
        if !causes.is_empty() && self.invalid(case, told) == *body {
            let line =
                |cause: &Cause| format!("{}\t{}", cause.field, cause.message).replace('\n', BREAK);
            return causes.iter().map(line).collect();
        }
        let mut best = edits(&self.answer, body);
        for other in before {
            let mut lines = vec![format!("like {}", other.name)];
            lines.extend(edits(&other.answer.body, body));
            if length(&lines) < length(&best) {
                best = lines;
            }
        }
        best
    }

    /// Builds an `Invalid` status, the usual form of a response with causes.
    fn invalid(&self, case: &Case, causes: Vec<Cause>) -> Value {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let version = text(&self.answer["apiVersion"]);
        let group = version.split_once('/').map_or("", |(group, _)| group);
        let name = case
            .body
            .as_ref()
            .map(|body| text(at(body, "/metadata/name")))
            .filter(|name| !name.is_empty());
        let in_path = case
            .path
            .split('?')
            .next()
            .unwrap_or_default()
            .rsplit('/')
            .next()
            .unwrap_or_default();
        let name = name.unwrap_or_else(|| {
            if case.method == "POST" {
                String::new()
            } else {
                in_path.into()
            }
        });
        let status = Status::invalid(group, &text(&self.answer["kind"]), &name, causes);
        serde_json::from_slice(&status.to_json()).unwrap()
    }
}

/// Builds a cause, deriving its reason from its message.
fn cause(field: &str, message: &str) -> Cause {
    let reasons = [
        ("Invalid value", "FieldValueInvalid"),
        ("Required value", "FieldValueRequired"),
        ("Unsupported value", "FieldValueNotSupported"),
        ("Duplicate value", "FieldValueDuplicate"),
        ("Forbidden", "FieldValueForbidden"),
        ("Not found", "FieldValueNotFound"),
        ("Too long", "FieldValueTooLong"),
        ("Too many", "FieldValueTooMany"),
        ("Internal error", "InternalError"),
        ("conflict with", "FieldManagerConflict"),
    ];
    let reason = reasons
        .into_iter()
        .find(|(start, _)| message.starts_with(start))
        .map_or("", |(_, reason)| reason);
    Cause {
        reason: reason.into(),
        message: message.into(),
        field: field.into(),
    }
}
