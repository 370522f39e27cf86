//! Validation of IP addresses and CIDR ranges.
//!
//! Source of the rules and messages: `k8s.io/apimachinery/pkg/util/validation` (`ip.go`), with
//! `StrictIPCIDRValidation`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde_json::Value;

use super::field::{Causes, FieldPath};

const INVALID_IP: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
const INVALID_RANGE: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";

/// Checks that a string is an IP address in a form that all software interprets the same way.
pub(crate) fn check_ip(value: &Value, path: &FieldPath, causes: &mut Causes) {
    let text = value.as_str().unwrap_or_default();
    if let Err(error) = strict_ip(text) {
        causes.invalid(path, text, error);
    }
}

fn strict_ip(text: &str) -> Result<IpAddr, &'static str> {
    match text.parse::<IpAddr>() {
        Ok(IpAddr::V6(ip)) if ip.to_ipv4_mapped().is_some() => {
            Err("must not be an IPv4-mapped IPv6 address")
        }
        Ok(ip) => Ok(ip),
        Err(_) if address(text).is_some() => Err("must not have leading 0s"),
        Err(_) => Err(INVALID_IP),
    }
}

/// Validates an IP address that must be in canonical form.
pub(crate) fn canonical_ip(text: &str) -> Vec<String> {
    match strict_ip(text).map(|ip| ip.to_string()) {
        Ok(canonical) if canonical == text => Vec::new(),
        Ok(canonical) => vec![format!("must be in canonical form ({canonical:?})")],
        Err(error) => vec![error.to_owned()],
    }
}

/// Like `check_ip`, but accepts an address that is already stored.
pub(crate) fn check_changed_ip(
    value: &Value,
    stored: &[Value],
    path: &FieldPath,
    causes: &mut Causes,
) {
    if !stored.contains(value) {
        check_ip(value, path, causes);
    }
}

/// Checks that a string is a CIDR range in a form that all software interprets the same way.
pub(crate) fn check_range(text: &str, path: &FieldPath, causes: &mut Causes) {
    let Some(range) = Range::parse(text) else {
        return causes.invalid(path, text, INVALID_RANGE);
    };
    let (ip, prefix) = text.split_once('/').unwrap_or_default();
    if ip.parse::<IpAddr>().is_err() || (prefix.len() > 1 && prefix.starts_with('0')) {
        causes.invalid(
            path,
            text,
            "must not have leading 0s in IP or prefix length",
        );
    } else if matches!(range.address, IpAddr::V6(ip) if ip.to_ipv4_mapped().is_some()) {
        causes.invalid(path, text, "must not have an IPv4-mapped IPv6 address");
    } else if range.address != range.first() {
        causes.invalid(
            path,
            text,
            "must not have bits set beyond the prefix length",
        );
    }
}

/// A warning about a valid but unusual address.
pub(crate) fn warning_for_ip(path: &str, text: &str) -> Option<String> {
    let ip = address(text)?;
    let canonical = match ip {
        IpAddr::V6(ip) => ip
            .to_ipv4_mapped()
            .map_or_else(|| ip.to_string(), |ip| ip.to_string()),
        IpAddr::V4(ip) => ip.to_string(),
    };
    if text.parse::<IpAddr>().is_err() || (ip.is_ipv6() && !canonical.contains(':')) {
        return Some(format!(
            "{path}: non-standard IP address {text:?} is invalid: use {canonical:?}"
        ));
    }
    let differs = ip.is_ipv6() && canonical != text;
    differs.then(|| {
        format!(
            "{path}: IPv6 address {text:?} should be in RFC 5952 canonical format ({canonical:?})"
        )
    })
}

/// A warning about a valid but unusual range.
pub(crate) fn warning_for_range(path: &str, text: &str) -> Option<String> {
    let range = Range::parse(text)?;
    let canonical = format!("{}/{}", range.first(), range.prefix);
    if range.address != range.first() {
        let single = format!(
            "{}/{}",
            range.address,
            if range.address.is_ipv4() { 32 } else { 128 }
        );
        return Some(format!(
            "{path}: CIDR value {text:?} is ambiguous in this context (should be {canonical:?} or {single:?}?)"
        ));
    }
    let differs = range.address.is_ipv6() && canonical != text;
    differs.then(|| format!("{path}: IPv6 CIDR value {text:?} should be in RFC 5952 canonical format ({canonical:?})"))
}

/// Parses an IP address leniently. It allows leading zeros, which some software reads as octal.
pub(crate) fn address(text: &str) -> Option<IpAddr> {
    let without_zeros = || {
        let parts: Vec<&str> = text.split('.').collect();
        let short = |part: &&str| match part.trim_start_matches('0') {
            "" if !part.is_empty() => "0".to_owned(),
            rest => rest.to_owned(),
        };
        parts
            .iter()
            .map(short)
            .collect::<Vec<_>>()
            .join(".")
            .parse::<Ipv4Addr>()
            .ok()
            .map(IpAddr::V4)
    };
    text.parse().ok().or_else(without_zeros)
}

/// A range of addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Range {
    /// The address as written, which need not be the first in the range.
    pub(crate) address: IpAddr,
    /// The prefix length in bits.
    pub(crate) prefix: u8,
}

impl Range {
    /// Parses `ADDRESS/PREFIX`, allowing leading zeros.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (ip, prefix) = text.split_once('/')?;
        let address = address(ip)?;
        let is_number = !prefix.is_empty() && prefix.bytes().all(|byte| byte.is_ascii_digit());
        let prefix = if is_number {
            prefix.parse().ok()?
        } else {
            return None;
        };
        (prefix <= if address.is_ipv4() { 32 } else { 128 }).then_some(Self { address, prefix })
    }

    /// The first address.
    pub(crate) fn first(self) -> IpAddr {
        match self.address {
            IpAddr::V4(ip) => {
                // A `/0` prefix would shift by the full width, which overflows.
                let mask = u32::MAX
                    .checked_shl(32 - u32::from(self.prefix))
                    .unwrap_or(0);
                Ipv4Addr::from(u32::from(ip) & mask).into()
            }
            IpAddr::V6(ip) => {
                let mask = u128::MAX
                    .checked_shl(128 - u32::from(self.prefix))
                    .unwrap_or(0);
                Ipv6Addr::from(u128::from(ip) & mask).into()
            }
        }
    }

    /// Returns whether this range is a strict subset of `outer`.
    pub(crate) fn is_strictly_within(self, outer: Self) -> bool {
        let with_outer_prefix = Self {
            prefix: outer.prefix,
            ..self
        };
        self.address.is_ipv4() == outer.address.is_ipv4()
            && self.prefix > outer.prefix
            && with_outer_prefix.first() == outer.first()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::texts;

    fn errors(check: impl FnOnce(&FieldPath, &mut Causes)) -> String {
        let mut causes = Causes::new();
        check(&FieldPath::new("x"), &mut causes);
        texts(causes.into_vec()).join("; ")
    }

    #[test]
    fn ambiguous_addresses_are_rejected() {
        let ip = |text: &str| errors(|path, causes| check_ip(&text.into(), path, causes));
        assert_eq!(ip("10.0.0.1") + &ip("2001:db8::1"), "");
        assert_eq!(
            ip("010.0.0.1"),
            "x: Invalid value: \"010.0.0.1\": must not have leading 0s"
        );
        assert!(ip("::ffff:127.0.0.1").ends_with("must not be an IPv4-mapped IPv6 address"));
        assert!(
            ip("1.2.3").ends_with(INVALID_IP)
                && ip("").ends_with(INVALID_IP)
                && ip("1.2.3.").ends_with(INVALID_IP)
        );
    }

    #[test]
    fn a_range_begins_with_its_first_address() {
        let range = |text: &str| errors(|path, causes| check_range(text, path, causes));
        assert_eq!(
            range("10.0.0.0/8") + &range("::/0") + &range("0.0.0.0/0"),
            ""
        );
        assert!(range("10.0.0.0/08").ends_with("must not have leading 0s in IP or prefix length"));
        assert!(range("10.0.0.1/8").ends_with("must not have bits set beyond the prefix length"));
        assert!(
            range("::ffff:10.0.0.0/104").ends_with("must not have an IPv4-mapped IPv6 address")
        );
        for text in ["10.0.0.0", "10.0.0.0/33", "10.0.0.0/", "x/8"] {
            assert!(range(text).ends_with(INVALID_RANGE), "{text}");
        }
        let part = |text: &str| Range::parse(text).unwrap();
        assert!(part("10.1.0.0/16").is_strictly_within(part("10.0.0.0/8")));
        assert!(!part("10.0.0.0/8").is_strictly_within(part("10.0.0.0/8")));
        assert!(!part("11.0.0.0/16").is_strictly_within(part("10.0.0.0/8")));
    }

    #[test]
    fn odd_forms_that_are_legal_get_a_warning() {
        assert_eq!(warning_for_ip("x", "10.0.0.1"), None);
        assert_eq!(
            warning_for_ip("x", "2001:DB8::1").unwrap(),
            "x: IPv6 address \"2001:DB8::1\" should be in RFC 5952 canonical format (\"2001:db8::1\")"
        );
        assert_eq!(
            warning_for_range("x", "10.1.0.0/8").unwrap(),
            "x: CIDR value \"10.1.0.0/8\" is ambiguous in this context (should be \"10.0.0.0/8\" or \"10.1.0.0/32\"?)"
        );
    }
}
