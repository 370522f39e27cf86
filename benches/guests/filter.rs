//! A plugin that parses JSON and applies a regular expression. `filter.py` does the same.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

wit_bindgen::generate!({ path: "filter.wit" });

static ADDRESS: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"[\w.+-]+@[\w-]+\.[\w.-]+").expect("the expression is valid"));

struct Filter;
export!(Filter);

impl Guest for Filter {
    fn transform(events: String) -> String {
        let mut events: Vec<Value> = serde_json::from_str(&events).expect("the host sends JSON");
        for event in &mut events {
            let message = event["message"].as_str().unwrap_or_default();
            event["message"] = ADDRESS.replace_all(message, "[address removed]").into();
        }
        Value::Array(events).to_string()
    }

    fn echo(text: String) -> String {
        text
    }
}
