//! A plugin of a usual size, which indents JSON.

use serde_json::Value;

wit_bindgen::generate!({ path: "filter.wit" });

struct Indent;
export!(Indent);

impl Guest for Indent {
    fn transform(events: String) -> String {
        let events: Value = serde_json::from_str(&events).expect("the host sends JSON");
        format!("{events:#}")
    }

    fn echo(text: String) -> String {
        text
    }
}
