//! The administrator's routes.

use coracle::Cluster;
use coracle_api::UserInfo;
use coracle_credentials::tls::CertificateRequest;
use coracle_routes::types::UserRequest;
use coracle_server::http::admin::{MASTERS, sign_user};

use super::Internals as _;

#[tokio::test]
async fn only_masters_sign_users_into_groups_of_the_system() {
    let cluster = Cluster::builder().nodes(0).start().await.unwrap();
    let server = cluster.server();
    let request = CertificateRequest::generate().unwrap().text;
    let sign = |client: &UserInfo, group: &str| {
        let asked = UserRequest {
            user: Some("joe".into()),
            group: Some(group.into()),
            request: Some(request.clone()),
            days: None,
        };
        sign_user(&server, client, &asked).map_err(|status| status.code)
    };
    let jane = UserInfo {
        name: "jane".into(),
        groups: vec!["admins".into()],
        ..UserInfo::default()
    };
    assert_eq!(sign(&jane, MASTERS), Err(403));
    assert_eq!(sign(&jane, "system:nodes"), Err(403));
    assert!(
        sign(&jane, "developers")
            .unwrap()
            .certificate
            .contains("CERTIFICATE")
    );
    assert!(
        sign(&UserInfo::admin("root"), MASTERS)
            .unwrap()
            .certificate
            .contains("CERTIFICATE")
    );
    cluster.shutdown().await.unwrap();
}
