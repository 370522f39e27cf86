//! Uploads of image archives.

use axum::body::Body;
use coracle::Cluster;
use coracle_server::http::upload::image;

use super::Internals as _;

#[tokio::test]
async fn an_archive_is_rejected_without_docker_engine() {
    let cluster = Cluster::builder().nodes(0).start().await.unwrap();
    let refused = image(&cluster.server(), "web", Body::from(vec![0x1f, 0x8b, 8, 0]))
        .await
        .unwrap_err();
    assert!(
        refused.code == 400 && refused.message.contains("Docker Engine"),
        "{refused:?}"
    );
    cluster.shutdown().await.unwrap();
}
