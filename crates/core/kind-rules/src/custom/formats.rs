//! The string formats that Kubernetes checks in custom resources. It ignores all other formats.
//!
//! Source: the documentation of `JSONSchemaProps.format`.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::LazyLock;

use coracle_cel::Pattern;

use crate::validation::name::{dns_label, dns_subdomain};

/// A function that checks whether a string has a certain format.
pub(crate) type Format = fn(&str) -> bool;

/// Matches a whole string against a pattern that is compiled on first use.
macro_rules! is {
    ($text:expr, $($part:literal),+) => {{
        static PATTERN: LazyLock<Pattern> =
            LazyLock::new(|| Pattern::new(concat!("^(?:", $($part,)+ ")$")).expect("the pattern is valid"));
        PATTERN.is_match($text)
    }};
}

/// Returns the check for a format name, ignoring any dashes in the name.
pub(crate) fn named(name: &str) -> Option<Format> {
    Some(match name.replace('-', "").as_str() {
        "bsonobjectid" => |text| is_hex(text, 24),
        "byte" => coracle_cel::is_base64,
        "cidr" => is_cidr,
        "creditcard" => is_credit_card,
        "date" => is_date,
        "datetime" => is_date_time,
        "duration" => coracle_cel::is_duration,
        "email" => |text| {
            let address = text
                .strip_suffix('>')
                .and_then(|rest| rest.rsplit_once('<'))
                .map_or(text, |(_, inner)| inner);
            is!(address, r#"("[^"]+"|[^\s@<>(),:;"]+)@[^\s@<>(),;"]+"#) && !address.contains("..")
        },
        "hexcolor" => |text| is!(text, "#?([0-9a-fA-F]{3}){1,2}"),
        "hostname" => is_hostname,
        "ipv4" => |text| is_ipv4(text) || (text.contains('.') && text.parse::<IpAddr>().is_ok()),
        "ipv6" => |text| text.parse::<Ipv6Addr>().is_ok(),
        "isbn" => |text| is_isbn(text, 10) || is_isbn(text, 13),
        "isbn10" => |text| is_isbn(text, 10),
        "isbn13" => |text| is_isbn(text, 13),
        "k8slongname" => |text| dns_subdomain(text).is_empty(),
        "k8sshortname" => |text| dns_label(text).is_empty(),
        "mac" => is_mac,
        "password" => |_| true,
        "rgbcolor" => |text| {
            let parts = text
                .strip_prefix("rgb(")
                .and_then(|rest| rest.strip_suffix(')'))
                .unwrap_or_default()
                .split(',');
            parts
                .map(|part| part.trim().parse::<u8>().is_ok())
                .eq([true; 3])
        },
        "ssn" => |text| is!(text, r"\d{3}[- ]?\d{2}[- ]?\d{4}"),
        "uri" => coracle_cel::is_uri,
        "uuid" => |text| is_uuid(text, None),
        "uuid3" => |text| is_uuid(text, Some(b'3')),
        "uuid4" => |text| is_uuid(text, Some(b'4')),
        "uuid5" => |text| is_uuid(text, Some(b'5')),
        _ => return None,
    })
}

fn is_hex(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn number(digits: &str) -> Option<u32> {
    // Rust's `parse` accepts a leading plus sign, which these formats do not.
    digits.parse().ok().filter(|_| !digits.starts_with('+'))
}

/// Checks an IPv4 address. Unlike Rust's parser, Kubernetes accepts leading zeros here.
fn is_ipv4(text: &str) -> bool {
    text.split('.')
        .map(|part| number(part).is_some_and(|part| part < 256))
        .eq([true; 4])
}

fn is_cidr(text: &str) -> bool {
    let Some((address, Some(bits))) = text
        .split_once('/')
        .map(|(address, bits)| (address, number(bits)))
    else {
        return false;
    };
    (is_ipv4(address) && bits <= 32) || (address.parse::<Ipv6Addr>().is_ok() && bits <= 128)
}

fn is_mac(text: &str) -> bool {
    [(':', 2), ('-', 2), ('.', 4)]
        .into_iter()
        .any(|(separator, width)| {
            let mut groups = text.split(separator);
            matches!(groups.clone().count() * width, 12 | 16 | 40)
                && groups.all(|group| is_hex(group, width))
        })
}

/// Checks a hostname. A name with dots must end in a label of at least two letters. A name without
/// dots may have a dash only as its second character.
fn is_hostname(text: &str) -> bool {
    if text.len() > 255 || text.split('.').any(|label| label.len() > 63) {
        return false;
    }
    let is_label =
        |label: &str| label.trim_matches('-') == label && is!(label, r"[-0-9\p{S}\p{L}]+");
    if let Some((labels, last)) = text.rsplit_once('.') {
        labels.split('.').all(is_label) && is!(last, r"\p{L}\p{L}+")
    } else {
        is!(text, r"[0-9\p{S}\p{L}]-?[0-9\p{S}\p{L}]*")
    }
}

fn is_date(text: &str) -> bool {
    let mut parts = text.split('-');
    let mut part = |width| {
        parts
            .next()
            .filter(|part| part.len() == width)
            .and_then(number)
    };
    let (Some(year), Some(month @ 1..=12), Some(day), 10) = (part(4), part(2), part(2), text.len())
    else {
        return false;
    };
    let days = match month {
        2 => 28 + u32::from(year % 4 == 0 && (year % 100 != 0 || year % 400 == 0)),
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    };
    (1..=days).contains(&day)
}

fn is_date_time(text: &str) -> bool {
    text.split_once(['T', 't']).is_some_and(|(date, time)| {
        is_date(date)
            && is!(
                time,
                r"([01]\d|2[0-3]):[0-5]\d:[0-5]\d(\.\d+)?([zZ]|[-+]\d\d:\d\d)"
            )
    })
}

fn is_uuid(text: &str, version: Option<u8>) -> bool {
    is!(text, "[0-9a-fA-F]{8}(-?[0-9a-fA-F]{4}){3}-?[0-9a-fA-F]{12}")
        && version.is_none_or(|version| {
            let digits = text.replace('-', "").into_bytes();
            digits[12] == version && (version == b'3' || b"89abAB".contains(&digits[16]))
        })
}

fn is_isbn(text: &str, length: usize) -> bool {
    let signs = text.chars().filter(|c| !matches!(c, ' ' | '-')).enumerate();
    let digit = |(at, c): (usize, char)| {
        c.to_digit(10)
            .or(((length, at, c) == (10, 9, 'X')).then_some(10))
    };
    let digits: Vec<u32> = signs.map(digit).collect::<Option<_>>().unwrap_or_default();
    let weighted = (0..)
        .zip(&digits)
        .map(|(at, digit)| digit * if length == 10 { at + 1 } else { 1 + at % 2 * 2 });
    digits.len() == length
        && weighted
            .sum::<u32>()
            .is_multiple_of(if length == 10 { 11 } else { 10 })
}

/// Checks the length of a card number and its Luhn check digit.
fn is_credit_card(text: &str) -> bool {
    let digits: Vec<u32> = text.chars().rev().filter_map(|c| c.to_digit(10)).collect();
    let doubled = (0..)
        .zip(&digits)
        .map(|(at, digit): (u32, _)| digit << (at % 2));
    (13..=16).contains(&digits.len())
        && doubled
            .map(|value| value / 10 + value % 10)
            .sum::<u32>()
            .is_multiple_of(10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_format_accepts_its_example_and_refuses_a_near_miss() {
        for (name, valid, invalid) in [
            (
                "bsonobjectid",
                "507f1f77bcf86cd799439011",
                "507f1f77bcf86cd79943901",
            ),
            ("byte", "YQ==", "YQ"),
            ("byte", "YR==", ""),
            ("cidr", "10.0.0.0/8", "10.0.0.0/33"),
            ("creditcard", "4111-1111-1111-1111", "4111-1111-1111-1112"),
            ("date", "2024-02-29", "2100-02-29"),
            (
                "date-time",
                "2014-12-15T19:30:20.000+01:00",
                "2014-12-15T19:30:20",
            ),
            ("duration", "1h30.5m", "90"),
            ("duration", "3 days", "3 years"),
            ("duration", "PT1H", "P1Y"),
            ("email", "Ann <ann@example.com>", "ann.example.com"),
            ("hexcolor", "#fA0", "#fA00"),
            ("hostname", "a-b.example.com", "a-.example.com"),
            ("hostname", "10.0.0.de", "10.0.0.1"),
            ("hostname", "a1.b.cd", "a.b.c1"),
            ("hostname", "a-bc", "ab-c"),
            ("ipv4", "192.168.0.1", "::1"),
            ("ipv6", "::1", "192.168.0.1"),
            ("isbn10", "0321751043", "0321751044"),
            ("isbn13", "978-0321751041", "978-0321751042"),
            ("k8s-long-name", "a.b", "A.b"),
            ("k8s-short-name", "a-b", "a.b"),
            ("mac", "01:02:03:04:05:ab", "01:02:03:04:05"),
            ("rgbcolor", "rgb(1, 2,255)", "rgb(1,2,256)"),
            ("ssn", "111-11-1111", "111-11-111"),
            ("uri", "https://example.com/a", "example.com/a"),
            ("uri", "https://example.com/a b", "https://example .com/a"),
            ("uri", "/a%20", "/a%2"),
            (
                "uuid4",
                "025b0d74-00a2-4048-bf57-227c5111bb34",
                "025b0d74-00a2-3048-bf57-227c5111bb34",
            ),
        ] {
            let check = named(name).unwrap();
            assert_eq!((check(valid), check(invalid)), (true, false), "{name}");
        }
    }
}
