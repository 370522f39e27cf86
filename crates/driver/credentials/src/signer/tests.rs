use rcgen::CertificateParams;
use rcgen::DnType;

use super::*;
use crate::tls;

/// Builds a request for a user in one or two groups.
fn request(user: &str, groups: &[&str], hosts: &[&str]) -> rcgen::CertificateSigningRequest {
    let mut params =
        CertificateParams::new(hosts.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
    params.distinguished_name = tls::name(user, None);
    for (name, group) in [
        DnType::OrganizationName,
        DnType::CustomDnType(vec![2, 5, 4, 10]),
    ]
    .into_iter()
    .zip(groups)
    {
        params.distinguished_name.push(name, *group);
    }
    params.serialize_request(&tls::new_key().unwrap()).unwrap()
}

#[test]
fn the_signers_see_the_user_every_group_and_the_hosts_of_a_request() {
    let seen =
        requested(request("system:node:a", &["system:nodes", "system:masters"], &["a"]).der())
            .unwrap();
    let groups = vec!["system:nodes".into(), "system:masters".into()];
    let alternative_names = vec![(Requested::DNS, b"a".to_vec())];
    assert_eq!(
        seen,
        Requested {
            user: Some("system:node:a".into()),
            groups,
            alternative_names
        }
    );
}

#[test]
fn a_request_with_a_wrong_signature_is_refused() {
    let mut der = request("jane", &[], &[]).der().to_vec();
    *der.last_mut().unwrap() ^= 1;
    parse(&der).unwrap_err();
}
