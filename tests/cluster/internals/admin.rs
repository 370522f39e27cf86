//! The administrator's routes.

use coracle::Cluster;
use coracle_api::UserInfo;
use coracle_credentials::tls::CertificateRequest;
use coracle_server::http::admin::{MASTERS, sign_user};
use serde_json::json;

use super::Internals as _;

#[tokio::test]
async fn only_masters_sign_users_into_groups_of_the_system() {
    let cluster = Cluster::builder().nodes(0).start().await.unwrap();
    let server = cluster.server();
    let request = CertificateRequest::generate().unwrap().text;
    let sign = |client: &UserInfo, group: &str| {
        let asked = json!({ "user": "joe", "group": group, "request": request }).to_string();
        sign_user(&server, client, asked.as_bytes()).map_err(|status| status.code)
    };
    let jane = UserInfo {
        name: "jane".into(),
        groups: vec!["admins".into()],
        ..UserInfo::default()
    };
    assert_eq!(sign(&jane, MASTERS), Err(403));
    assert_eq!(sign(&jane, "system:nodes"), Err(403));
    assert!(sign(&jane, "developers").unwrap()["certificate"].is_string());
    assert!(sign(&UserInfo::admin("root"), MASTERS).unwrap()["certificate"].is_string());
    cluster.shutdown().await;
}
