//! Converts a recording to cases. A recording is a directory with `requests.jsonl` and
//! `answers.jsonl`, both already masked.

use std::collections::BTreeMap;

use serde_json::Value;

use super::answer::{Answer, mask_ages};
use super::case::{Case, Kind};

/// Reads a recording.
#[expect(clippy::disallowed_methods, reason = "it reads a recording")]
pub(super) fn read(directory: &str) -> Vec<Kind> {
    let lines = |name: &str| -> Vec<Value> {
        let text = std::fs::read_to_string(format!("{directory}/{name}")).unwrap();
        text.lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    };
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let answers: BTreeMap<String, Value> = lines("answers.jsonl")
        .into_iter()
        .map(|answer| (text(&answer["id"]), answer))
        .collect();
    let mut kinds: Vec<Kind> = Vec::new();
    for request in lines("requests.jsonl") {
        let id = text(&request["id"]);
        let (kind, name) = id.split_once('/').unwrap();
        let Some(answer) = answers.get(&id) else {
            panic!("{id} has no answer")
        };
        let or = |field: &str| {
            request[field]
                .as_str()
                .unwrap_or("application/json")
                .to_owned()
        };
        let mut body = answer["body"].clone();
        mask_ages(&mut body);
        let warnings = answer["warnings"]
            .as_array()
            .into_iter()
            .flatten()
            .map(text)
            .collect();
        let case = Case {
            name: name.into(),
            method: text(&request["method"]),
            path: text(&request["path"]),
            content_type: or("type"),
            accept: or("accept"),
            body: request.get("body").cloned(),
            managers: request["managedFields"] == true,
            answer: Answer {
                status: answer["status"].as_u64().unwrap() as u16,
                warnings,
                body,
            },
        };
        if kinds.last().is_none_or(|last| last.name != kind) {
            let path = case.path.split('?').next().unwrap_or_default().to_owned();
            kinds.push(Kind {
                name: kind.into(),
                path,
                body: Value::Null,
                answer: Value::Null,
                cases: Vec::new(),
            });
        }
        let last = kinds.last_mut().unwrap();
        if last.body.is_null() || name == "create-rich" {
            last.body = case.body.clone().unwrap_or_default();
        }
        if (last.answer.is_null() && answer["status"] == 201) || name == "create-rich" {
            last.answer = case.answer.body.clone();
        }
        last.cases.push(case);
    }
    kinds
}
