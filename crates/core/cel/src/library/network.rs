//! IP addresses and CIDR ranges. Kubernetes rejects zones, leading zeros and IPv4-mapped addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::meter::{Meter, NO_OVERLOAD, Outcome, fault};
use crate::value::Val::{self, Bool, Cidr, Int, Ip, Str};

functions! { m;
    "ip", "(string) IP; CIDR.() IP", Parse { [Cidr(address, _)] => Ip(address), [text @ Str(_)] => Ip(to_address(m, text)?) }
    "isIP", "(string) bool", Parse { [Str(text)] => Bool(address(text).is_some()) }
    "ip.isCanonical", "(string) bool", ParseTwice { [Str(text)] => Bool(to_address(m, Str(text))?.to_string() == text) }
    "family", "IP.() int", Unit { [Ip(address)] => Int(if address.is_ipv4() { 4 } else { 6 }) }
    "isUnspecified", "IP.() bool", Unit { [Ip(address)] => Bool(address.is_unspecified()) }
    "isLoopback", "IP.() bool", Unit { [Ip(address)] => Bool(address.is_loopback()) }
    "isLinkLocalUnicast", "IP.() bool", Unit { [Ip(address)] => Bool(is_link_local(address)) }
    "isLinkLocalMulticast", "IP.() bool", Unit {
        [Ip(IpAddr::V4(address))] => Bool(matches!(address.octets(), [224, 0, 0, _])),
        [Ip(IpAddr::V6(address))] => Bool(address.segments()[0] & 0xff0f == 0xff02),
    }
    "isGlobalUnicast", "IP.() bool", Unit {
        [Ip(a)] => Bool(!(a.is_unspecified() || a.is_loopback() || a.is_multicast() || is_link_local(a) || a == Ipv4Addr::BROADCAST)),
    }

    "cidr", "(string) CIDR", Parse { [text @ Str(_)] => to_range(m, text).map(|(address, prefix)| Cidr(address, prefix))? }
    "isCIDR", "(string) bool", Parse { [Str(text)] => Bool(range(text).is_some()) }
    "prefixLength", "CIDR.() int", Unit { [Cidr(_, prefix)] => Int(prefix.into()) }
    "masked", "CIDR.() CIDR", Unit { [Cidr(address, prefix)] => Cidr(mask(address, prefix), prefix) }
    "containsIP", "T: IP string: CIDR.(T) bool", ContainsIp {
        [Cidr(address, prefix), other] => Bool(mask(to_address(m, other)?, prefix) == mask(address, prefix)),
    }
    "containsCIDR", "T: CIDR string: CIDR.(T) bool", ContainsCidr {
        [Cidr(address, prefix), other] => {
            let (other, other_prefix) = to_range(m, other)?;
            Bool(prefix <= other_prefix && mask(other, prefix) == mask(address, prefix))
        },
    }
}

fn address(text: &str) -> Option<IpAddr> {
    // Only an IPv4-mapped address differs from its canonical form.
    text.parse()
        .ok()
        .filter(|address: &IpAddr| address.to_canonical() == *address)
}

fn range(text: &str) -> Option<(IpAddr, u8)> {
    let (first, digits) = text.split_once('/')?;
    let address = address(first)?;
    let prefix = digits.parse::<u8>().ok()?;
    // Rust's integer parser accepts leading zeros and `+`, but Go's prefix parser does not.
    let is_plain = digits == "0" || !digits.starts_with(['0', '+']);
    (is_plain && prefix <= if address.is_ipv4() { 32 } else { 128 }).then_some((address, prefix))
}

fn to_address<'a>(m: &Meter<'a>, value: Val<'a>) -> Outcome<'a, IpAddr> {
    match value {
        Ip(address) => Ok(address),
        Str(text) => address(text).ok_or_else(|| match text.split_once('%') {
            Some((first, _)) if first.parse::<Ipv6Addr>().is_ok() => {
                fault!(m, "IP address {text:?} with zone value is not allowed")
            }
            _ if text.parse::<Ipv6Addr>().is_ok() => {
                fault!(m, "IPv4-mapped IPv6 address {text:?} is not allowed")
            }
            _ => fault!(
                m,
                "IP Address {text:?} parse error during conversion from string: unable to parse IP"
            ),
        }),
        _ => Err(NO_OVERLOAD),
    }
}

fn to_range<'a>(m: &Meter<'a>, value: Val<'a>) -> Outcome<'a, (IpAddr, u8)> {
    match value {
        Cidr(address, prefix) => Ok((address, prefix)),
        Str(text) => range(text).ok_or_else(|| {
            fault!(
                m,
                "network address parse error during conversion from string: {text:?}"
            )
        }),
        _ => Err(NO_OVERLOAD),
    }
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

fn mask(address: IpAddr, prefix: u8) -> IpAddr {
    match address {
        IpAddr::V4(address) => {
            (address & Ipv4Addr::from_bits(!u32::MAX.unbounded_shr(prefix.into()))).into()
        }
        IpAddr::V6(address) => {
            (address & Ipv6Addr::from_bits(!u128::MAX.unbounded_shr(prefix.into()))).into()
        }
    }
}
