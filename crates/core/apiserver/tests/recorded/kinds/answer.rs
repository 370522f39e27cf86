//! The comparable form of a response, without the parts that differ between servers or runs.

use std::fmt::Write as _;

use coracle_api::Response;
use serde_json::Value;

use super::case::Case;

/// Annotations and columns that a controller fills in.
const BY_CONTROLLERS: [&str; 2] = ["deployment.kubernetes.io/revision", "MissingPL"];

/// The parts of a response that are compared.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Answer {
    pub(super) status: u16,
    pub(super) warnings: Vec<String>,
    pub(super) body: Value,
}

/// The context that decides whether a string is masked.
#[derive(Clone, Copy, Debug)]
pub(super) struct Masks<'a> {
    /// The request's body: values from the client stay unmasked.
    pub(super) sent: &'a str,
    /// The value of `$NS`.
    pub(super) namespace: &'a str,
    /// Whether the server allocates addresses and node ports for this kind.
    pub(super) service: bool,
}

impl Answer {
    /// Converts a response of the in-process server.
    pub(super) fn of(response: &Response, case: &Case, masks: &Masks<'_>) -> Self {
        let warnings = response
            .headers
            .iter()
            .filter(|(name, _)| *name == "warning")
            .map(|(_, value)| {
                let quoted = value.strip_prefix("299 - ").unwrap();
                masks.text(
                    &quoted[1..quoted.len() - 1]
                        .replace("\\\"", "\"")
                        .replace("\\\\", "\\"),
                )
            });
        let bytes = response.bytes();
        let body = serde_json::from_slice(&bytes)
            .unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned().into());
        Self {
            status: response.status,
            warnings: warnings.collect(),
            body: shown(body, case, masks),
        }
    }

    /// Describes each difference on its own line. If the status differs, there is a single line
    /// with both messages.
    pub(super) fn compare(&self, found: &Self) -> String {
        let mut lines = String::new();
        if self.status != found.status {
            let text = |answer: &Self| match answer.body["message"].as_str() {
                Some(message) => format!("{} {message}", answer.status),
                None => answer.status.to_string(),
            };
            writeln!(
                lines,
                "    expected {}\n    answered {}",
                text(self),
                text(found)
            )
            .unwrap();
            return lines;
        }
        if self.warnings != found.warnings {
            let expected = &self.warnings;
            let answered = &found.warnings;
            writeln!(
                lines,
                "    warnings\n      expected {expected:?}\n      answered {answered:?}"
            )
            .unwrap();
        }
        let causes = |body: &Value| -> Vec<String> {
            let causes = super::at(body, "/details/causes")
                .as_array()
                .cloned()
                .unwrap_or_default();
            let text =
                |cause: &Value, field: &str| cause[field].as_str().unwrap_or_default().to_owned();
            causes
                .iter()
                .map(|cause| format!("{}: {}", text(cause, "field"), text(cause, "message")))
                .collect()
        };
        let expected = causes(&self.body);
        let answered = causes(&found.body);
        if expected == answered {
            compare(&self.body, &found.body, "", &mut lines);
            return lines;
        }
        // The message repeats the causes.
        let before = lines.len();
        for cause in expected.iter().filter(|cause| !answered.contains(cause)) {
            writeln!(lines, "    expected {cause}").unwrap();
        }
        for cause in answered.iter().filter(|cause| !expected.contains(cause)) {
            writeln!(lines, "    answered {cause}").unwrap();
        }
        if lines.len() == before {
            writeln!(
                lines,
                "    expected {expected:#?}\n    answered {answered:#?}"
            )
            .unwrap();
        }
        lines
    }
}

fn compare(expected: &Value, found: &Value, at: &str, lines: &mut String) {
    let differ = |lines: &mut String, at: &str, expected: Option<&Value>, found: Option<&Value>| {
        let text = |value: Option<&Value>| value.map_or_else(|| "nothing".into(), Value::to_string);
        writeln!(
            lines,
            "    {at}\n      expected {}\n      answered {}",
            text(expected),
            text(found)
        )
        .unwrap();
    };
    match (expected, found) {
        (Value::Object(left), Value::Object(right)) => {
            for key in left
                .keys()
                .chain(right.keys().filter(|key| !left.contains_key(*key)))
            {
                let at = format!("{at}.{key}");
                match (left.get(key), right.get(key)) {
                    (Some(a), Some(b)) => compare(a, b, &at, lines),
                    (a, b) => differ(lines, &at, a, b),
                }
            }
        }
        (Value::Array(left), Value::Array(right)) if left.len() == right.len() => {
            for (index, (a, b)) in left.iter().zip(right).enumerate() {
                compare(a, b, &format!("{at}[{index}]"), lines);
            }
        }
        _ if expected == found => {}
        _ => differ(lines, at, Some(expected), Some(found)),
    }
}

/// Returns the parts of the body that are compared.
fn shown(mut body: Value, case: &Case, masks: &Masks<'_>) -> Value {
    if body["kind"] == "Table" {
        show_table(&mut body, case);
    }
    show_object(&mut body, case, masks);
    for item in body
        .get_mut("items")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
    {
        show_object(item, case, masks);
    }
    masks.value("", body)
}

fn show_table(table: &mut Value, case: &Case) {
    let mut later = Vec::new();
    for (index, column) in table["columnDefinitions"]
        .as_array_mut()
        .into_iter()
        .flatten()
        .enumerate()
    {
        column.as_object_mut().unwrap().remove("description");
        if BY_CONTROLLERS.contains(&column["name"].as_str().unwrap()) {
            later.push(index);
        }
    }
    for row in table["rows"].as_array_mut().into_iter().flatten() {
        show_metadata(&mut row["object"], case);
        for (index, cell) in row["cells"].as_array_mut().unwrap().iter_mut().enumerate() {
            if later.contains(&index) {
                *cell = "<later>".into();
            }
        }
    }
    mask_ages(table);
}

/// Masks the ages in a Table, because they depend on the date.
pub(super) fn mask_ages(table: &mut Value) {
    let rows = table
        .get_mut("rows")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten();
    for cell in rows
        .filter_map(|row| row.get_mut("cells")?.as_array_mut())
        .flatten()
    {
        if cell.as_str().is_some_and(is_age) {
            *cell = "<age>".into();
        }
    }
}

/// Whether a string is an age such as `5m12s`.
fn is_age(text: &str) -> bool {
    const UNITS: [char; 5] = ['s', 'm', 'h', 'd', 'y'];
    let parts: Vec<&str> = text.split_inclusive(UNITS).collect();
    let is_part = |part: &&str| {
        let digits = part.trim_end_matches(UNITS);
        digits.len() + 1 == part.len()
            && !digits.is_empty()
            && digits.bytes().all(|byte| byte.is_ascii_digit())
    };
    !parts.is_empty() && parts.iter().all(is_part)
}

fn show_object(object: &mut Value, case: &Case, masks: &Masks<'_>) {
    show_metadata(object, case);
    let Some(map) = object
        .as_object_mut()
        .filter(|map| map.get("status").is_some_and(Value::is_object))
    else {
        return;
    };
    let is_status = case.path.contains("/status");
    let conditions = map["status"]
        .get_mut("conditions")
        .and_then(Value::as_array_mut);
    match conditions.filter(|conditions| is_status && !conditions.is_empty()) {
        Some(conditions) => {
            conditions.retain(|condition| masks.sent.contains(condition["type"].as_str().unwrap()));
        }
        None if case.method != "POST" => {
            map.remove("status");
        }
        None => {}
    }
}

fn show_metadata(object: &mut Value, case: &Case) {
    if object["kind"] == "Status" {
        return;
    }
    let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else {
        return;
    };
    let fields = metadata.remove("managedFields");
    if case.managers {
        let mut fields = fields
            .and_then(|fields| fields.as_array().cloned())
            .unwrap_or_default();
        fields.retain(|field| {
            field["manager"]
                .as_str()
                .unwrap_or_default()
                .starts_with("transcript")
        });
        metadata.insert("managedFields".into(), fields.into());
    }
    if let Some(annotations) = metadata
        .get_mut("annotations")
        .and_then(Value::as_object_mut)
    {
        annotations.retain(|name, _| !BY_CONTROLLERS.contains(&name.as_str()));
        if annotations.is_empty() {
            metadata.remove("annotations");
        }
    }
}

impl Masks<'_> {
    fn value(&self, key: &str, value: Value) -> Value {
        match value {
            Value::Object(map) => {
                let of_user = map.contains_key("username");
                let kept = map
                    .into_iter()
                    .filter(|(key, _)| !(of_user && matches!(key.as_str(), "uid" | "extra")));
                Value::Object(
                    kept.map(|(key, value)| (self.text(&key), self.value(&key, value)))
                        .collect(),
                )
            }
            Value::Array(items) => items
                .into_iter()
                .map(|item| self.value(key, item))
                .collect(),
            Value::String(text) => match key {
                "clusterIP" | "clusterIPs" if !matches!(text.as_str(), "" | "None") => {
                    "<ip>".into()
                }
                "resourceVersion" if !text.is_empty() => "<version>".into(),
                "username" if !self.sent.contains(&text) => "<user>".into(),
                _ => self.text(&text).into(),
            },
            Value::Number(number)
                if matches!(key, "nodePort" | "healthCheckNodePort")
                    && number.as_i64() != Some(0) =>
            {
                "<port>".into()
            }
            other => other,
        }
    }

    fn text(&self, text: &str) -> String {
        // A diff of Go values follows these markers, and its spacing is random.
        let text = text
            .split("\n@@")
            .next()
            .unwrap_or_default()
            .replace(self.namespace, "$NS");
        let text = without_object(&text);
        let text = without_source(&text);
        let mut out = String::new();
        let mut at = 0;
        while at < text.len() {
            let rest = &text[at..];
            let begins = text[..at]
                .chars()
                .next_back()
                .is_none_or(|c| !c.is_alphanumeric() && c != '_');
            let found = if begins {
                self.variable(&text[..at], rest)
            } else {
                None
            };
            let (length, mark) = found.unwrap_or_else(|| {
                let length = rest.chars().next().map_or(1, char::len_utf8);
                (length, rest[..length].into())
            });
            out.push_str(&mark);
            at += length;
        }
        out
    }

    /// If `rest` starts with a value that varies between runs, returns its length and placeholder.
    fn variable(&self, before: &str, rest: &str) -> Option<(usize, String)> {
        let given = |length: usize, mark: &str| {
            let given = self.sent.contains(&rest[..length]);
            Some((
                length,
                if given {
                    rest[..length].to_owned()
                } else {
                    mark.to_owned()
                },
            ))
        };
        if shape(rest, "xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx") {
            return given(36, "<uid>");
        }
        if rest.starts_with("20") && shape(rest, "dddd-dd-ddTdd:dd:dd") {
            let digits = rest[19..]
                .strip_prefix('.')
                .map_or(0, |rest| 1 + leading_digits(rest));
            if rest[19 + digits..].starts_with('Z') {
                return given(20 + digits, "<time>");
            }
        }
        for generated in ["kube-api-access-", "made-"] {
            let suffix = rest.strip_prefix(generated).and_then(|rest| rest.get(..5));
            if suffix.is_some_and(|suffix| {
                suffix
                    .bytes()
                    .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
            }) {
                return Some((generated.len() + 5, format!("{generated}<suffix>")));
            }
        }
        if self.service {
            let address = rest
                .find(|c: char| !c.is_ascii_digit() && c != '.')
                .unwrap_or(rest.len());
            if rest.starts_with("10.")
                && !rest.starts_with("10.0.0.0")
                && rest[..address].parse::<std::net::Ipv4Addr>().is_ok()
            {
                let prefix = rest[address..]
                    .strip_prefix('/')
                    .map_or(0, |rest| 1 + leading_digits(rest));
                return given(address + prefix, "<ip>");
            }
            let is_port = rest.starts_with('3') && leading_digits(rest) == 5;
            if is_port
                && (before.ends_with("Duplicate value: ")
                    || (before.ends_with(':') && rest[5..].starts_with('/')))
            {
                return Some((5, "<port>".into()));
            }
        }
        None
    }
}

fn leading_digits(text: &str) -> usize {
    text.bytes().take_while(u8::is_ascii_digit).count()
}

/// Whether a string starts with a pattern in which `x` is a hexadecimal digit and `d` a decimal
/// one.
fn shape(text: &str, shape: &str) -> bool {
    text.len() >= shape.len()
        && text
            .bytes()
            .zip(shape.bytes())
            .all(|(byte, expected)| match expected {
                b'x' => byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte),
                b'd' => byte.is_ascii_digit(),
                other => byte == other,
            })
}

/// Masks a whole object that a message quotes.
fn without_object(text: &str) -> String {
    const START: &str = "Invalid value: \"{\\\"";
    let Some(start) = text.find(START) else {
        return text.into();
    };
    match text.rfind("}\": ") {
        Some(end) if end > start && text[start..end].contains("\\\"metadata\\\"") => {
            format!(
                "{}Invalid value: <object>: {}",
                &text[..start],
                &text[end + 4..]
            )
        }
        _ => text.into(),
    }
}

/// Masks a reference to one of the server's source files.
fn without_source(text: &str) -> String {
    const START: &str = "in scheme \"";
    let Some(start) = text.find(START) else {
        return text.into();
    };
    let behind = &text[start + START.len()..];
    format!(
        "{}in scheme <source>{}",
        &text[..start],
        behind.split_once('"').map_or("", |(_, rest)| rest)
    )
}
