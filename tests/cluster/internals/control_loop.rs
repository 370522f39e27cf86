//! The control loop's handling of its log and of snapshots.

use bytes::Bytes;
use coracle_member_handle::inbox::SentSnapshot;
use coracle_raft::{MemberId, SnapshotMark};
use serde_json::json;

use super::Internals as _;

#[tokio::test]
async fn a_single_member_in_memory_drops_its_applied_entries() {
    let cluster = coracle::Cluster::builder().nodes(0).start().await.unwrap();
    for name in ["a", "b", "c"] {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"large": "x".repeat(600_000)}});
        cluster.apply(&map.to_string()).await.unwrap();
    }
    assert!(cluster.server().replica.status().await.unwrap().first > 1);
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_member_acknowledges_a_snapshot_only_after_it_has_decoded_the_state() {
    let cluster = coracle::Cluster::builder()
        .nodes(0)
        .members(3)
        .start()
        .await
        .unwrap();
    let api = &cluster.server().api;
    let sound = Bytes::from(api.replica().view().snapshot());
    for (state, decodes) in [(Bytes::from_static(b"damaged"), false), (sound, true)] {
        // Raft ignores this snapshot message, because all its fields are zero.
        let message =
            coracle_raft::Message::decode(&[[2, 7].as_slice(), [0; 15].as_slice()].concat())
                .unwrap();
        let snapshot = SentSnapshot {
            from: MemberId(1),
            message,
            mark: SnapshotMark { index: 1, term: 1 },
            state,
        };
        assert_eq!(
            api.peers().send_snapshot(MemberId(2), snapshot).await,
            decodes
        );
    }
    cluster.shutdown().await.unwrap();
}
