//! The named formats: `format.dns1123Label().validate(name)`.

use coracle_api::name::{self, NameRule, Prefix};

use super::{time, url};
use crate::value::Val::{Format, Optional, Str};

/// Returns the validation errors for a string.
type Validator = fn(&str) -> Vec<String>;

const FORMATS: [(&str, Validator); 13] = [
    ("dns1123Label", name::dns_label),
    ("dns1123Subdomain", name::dns_subdomain),
    ("dns1035Label", name::dns_1035_label),
    ("qualifiedName", name::qualified_name),
    ("dns1123LabelPrefix", |text| {
        NameRule::Label.check(text, Prefix::Yes)
    }),
    ("dns1123SubdomainPrefix", |text| {
        NameRule::Subdomain.check(text, Prefix::Yes)
    }),
    ("dns1035LabelPrefix", |text| {
        NameRule::Dns1035Label.check(text, Prefix::Yes)
    }),
    ("labelValue", name::label_value),
    ("uri", |text| {
        url::check(text)
            .err()
            .iter()
            .map(ToString::to_string)
            .collect()
    }),
    ("uuid", |text| {
        unless(is_uuid(text), "does not match the UUID format")
    }),
    ("byte", |text| unless(is_base64(text), "invalid base64")),
    ("date", |text| {
        unless(time::date(text).is_some(), "invalid date")
    }),
    ("datetime", |text| {
        unless(
            time::timestamp(&text.to_ascii_uppercase()).is_some(),
            "invalid datetime",
        )
    }),
];

functions! { m;
    "format.named", "(string) optional(NamedFormat)", Unit { [Str(name)] => m.optional(named(name).map(Format))? }
    "validate", "NamedFormat.(string) optional(list(string))", Validate {
        [Format(name), Str(text)] => {
            let problems = FORMATS.iter().filter(|format| format.0 == name).flat_map(|format| format.1(text));
            let problems = m.gather(&mut problems.map(|problem| m.string(&problem)))?;
            if problems.is_empty() { Optional(None) } else { m.optional(Some(m.list(&problems)?))? }
        },
    }
}

pub(crate) fn named(name: &str) -> Option<&'static str> {
    FORMATS
        .iter()
        .map(|format| format.0)
        .find(|known| *known == name)
}

fn unless(is_valid: bool, problem: &str) -> Vec<String> {
    if is_valid {
        Vec::new()
    } else {
        vec![problem.to_owned()]
    }
}

/// Whether a string has the format `byte`, which is nonempty, padded base64. Unused trailing bits
/// may have any value.
pub fn is_base64(text: &str) -> bool {
    let digits = text.trim_end_matches('=');
    !digits.is_empty()
        && text.len().is_multiple_of(4)
        && text.len() - digits.len() <= 2
        && digits
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/'))
}

/// Whether a string has the format `uri`, which is an absolute URL or an absolute path.
pub fn is_uri(text: &str) -> bool {
    url::check(text).is_ok()
}

/// Whether a string has the format `duration`: Go's notation, or any string with a number followed
/// by a time unit.
pub fn is_duration(text: &str) -> bool {
    time::schema_duration(text).is_some()
}

/// Whether a string is a UUID. The dashes are optional.
fn is_uuid(text: &str) -> bool {
    let rest = [8, 4, 4, 4, 12].into_iter().try_fold(text, |rest, length| {
        let (digits, rest) = rest.split_at_checked(length)?;
        digits
            .bytes()
            .all(|byte| byte.is_ascii_hexdigit())
            .then(|| rest.strip_prefix('-').unwrap_or(rest))
    });
    rest == Some("") && !text.ends_with('-')
}
