use super::*;
use crate::fake_engine::FakeEngine;

#[test]
fn a_name_without_a_tag_is_that_of_the_latest() {
    assert_eq!(tagged("web"), "web:latest");
    assert_eq!(tagged("localhost:5000/web"), "localhost:5000/web:latest");
    assert_eq!(tagged("localhost:5000/web:v1"), "localhost:5000/web:v1");
    assert_eq!(tagged("web@sha256:ab"), "web@sha256:ab");
}

#[test]
fn every_refusal_is_reported_as_access_denied() {
    let error = "Head \"http://localhost:5000/v2/web/manifests/v1\": no basic auth credentials";
    let told = denied("localhost:5000/web:v1", error.into());
    assert!(
        told.starts_with("pull access denied for localhost:5000/web:v1, ") && told.ends_with(error),
        "{told}"
    );
    let own = "pull access denied for web, repository does not exist or may require 'docker login'";
    assert_eq!(denied("web:v1", own.into()), own);
    assert_eq!(
        denied("web:v1", "connection refused".into()),
        "connection refused"
    );
}

#[test]
fn an_images_id_is_its_digest_at_the_registry_where_it_has_one() {
    let mut found = ImageInspect {
        id: Some("sha256:ab".into()),
        ..ImageInspect::default()
    };
    assert_eq!(info("web:v1", &found, None).id, "sha256:ab");
    found.repo_digests = Some(vec!["other@sha256:cd".into(), "web@sha256:ef".into()]);
    assert_eq!(info("web:v1", &found, None).id, "web@sha256:ef");
}

/// Pulls from an Engine that has an image named `web:latest` and whose registries know no images.
async fn wanted(
    image: &str,
    policy: PullPolicy,
    digests: &str,
) -> (Result<ImageInfo, ImageError>, usize) {
    wanted_by(
        &Fetched::read(tempfile::tempdir().unwrap().path()),
        image,
        policy,
        digests,
    )
    .await
}

/// Like `wanted`, but on a node that has already pulled images.
async fn wanted_by(
    known: &Fetched,
    image: &str,
    policy: PullPolicy,
    digests: &str,
) -> (Result<ImageInfo, ImageError>, usize) {
    let found =
        format!(r#"{{"Id":"sha256:ab","RepoTags":["web:latest"],"RepoDigests":[{digests}]}}"#);
    let engine = FakeEngine::new(move |request| match request {
        "GET /images/web:latest/json" => (200, found.clone().into_bytes()),
        // Docker also treats a word without a tag as an ID prefix.
        request if request.starts_with("GET /images/") && !request.contains(':') => {
            (200, found.clone().into_bytes())
        }
        request if request.starts_with("POST /images/create") => (
            404,
            br#"{"message":"pull access denied for it, repository does not exist"}"#.to_vec(),
        ),
        _ => (404, br#"{"message":"No such image"}"#.to_vec()),
    });
    let docker = engine.client().await;
    let nobody = || Box::pin(std::future::ready(Vec::new())) as LoginsFuture;
    let result = pull(&docker, known, image, policy, Vec::new(), nobody).await;
    (result, engine.asked("POST /images/create"))
}

#[tokio::test]
async fn a_locally_built_image_is_used_without_a_pull() {
    for policy in [
        PullPolicy::Always,
        PullPolicy::IfNotPresent,
        PullPolicy::Never,
    ] {
        let (found, pulls) = wanted("web", policy, "").await;
        assert!(found.unwrap().present, "{policy:?}");
        assert_eq!(pulls, 0, "{policy:?}");
    }
}

#[tokio::test]
async fn an_image_of_unknown_origin_counts_as_local_if_the_registry_lacks_it() {
    let (found, pulls) = wanted("web", PullPolicy::Always, r#""web@sha256:ab""#).await;
    assert!(found.unwrap().present);
    assert_eq!(pulls, 1);
}

#[tokio::test]
async fn an_image_that_was_fetched_for_one_pod_is_not_given_to_another_that_the_registry_refuses() {
    let directory = tempfile::tempdir().unwrap();
    let known = Fetched::read(directory.path());
    let pulled = known.begin("web", None, &[]).unwrap();
    known.finish(&pulled, "sha256:ab", ImageAccess::PUBLIC);
    let (found, _) = wanted_by(&known, "web", PullPolicy::Always, r#""web@sha256:ab""#).await;
    assert!(matches!(found, Err(ImageError::Pull(_))), "{found:?}");
}

#[tokio::test]
async fn pull_policy_always_fails_once_the_registry_denies_access() {
    let (found, _) = wanted(
        "web",
        PullPolicy::Always,
        &format!(r#""web@sha256:{}""#, "cd".repeat(32)),
    )
    .await;
    let Err(ImageError::Pull(reason)) = found else {
        panic!("{found:?}")
    };
    assert!(reason.contains("pull access denied"), "{reason}");
}

#[tokio::test]
async fn the_error_for_a_missing_image_suggests_a_local_build() {
    let (found, pulls) = wanted("cafe", PullPolicy::IfNotPresent, "").await;
    let Err(ImageError::Pull(reason)) = found else {
        panic!("{found:?}")
    };
    assert!(
        reason.contains("pull access denied") && reason.ends_with("`docker build -t cafe .`"),
        "{reason}"
    );
    assert_eq!(pulls, 1);
}
