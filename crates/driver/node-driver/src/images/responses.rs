//! Converts the images and the errors of the stores into the API's records and statuses.

use coracle_api::{Reason, Status};
use coracle_base::Timestamp;

use super::{Image, ImageDetails, ImageRecord};

/// The `runtime` value in the records of WebAssembly images.
const STORE: &str = "wasm";

pub(super) fn details(
    name: &str,
    found: Result<Option<coracle_images::ImageDetails>, coracle_images::Error>,
) -> Result<ImageDetails, Status> {
    let found = found.map_err(|error| refused(&error))?;
    let found = found.ok_or_else(|| not_found(name))?;
    let world = match &found.image.config.application {
        Some(_) => "an application",
        None => found.inspection.world(),
    };
    Ok(ImageDetails {
        manifest: found.image.manifest.clone(),
        record: record(found.image),
        world: world.to_owned(),
        routes: found.routes,
        exports: found.inspection.exports,
        imports: found.inspection.imports,
        missing_imports: found.missing_imports,
        compiled_size: found.compiled_size,
    })
}

pub(super) fn built_in(name: &str) -> Status {
    Status::bad_request(format!("image {name:?} is built into the binary"))
}

pub(super) fn not_found(name: &str) -> Status {
    Status::failure(
        404,
        Some(Reason::NotFound),
        format!("image {name:?} not found"),
    )
}

pub(super) fn removed(
    name: &str,
    result: Result<bool, coracle_images::Error>,
) -> Result<(), Status> {
    match result {
        Ok(true) => Ok(()),
        Ok(false) => Err(not_found(name)),
        Err(error) => Err(refused(&error)),
    }
}

pub(super) fn refused(error: &coracle_images::Error) -> Status {
    use coracle_images::Error::{NoMemory, NoSpace, NotWasm, TooLarge, Unsupported};

    if matches!(error, NoMemory { .. } | NoSpace { .. }) {
        return Status::failure(503, Some(Reason::ServiceUnavailable), describe(error));
    }
    let status = Status::bad_request(describe(error));
    if !matches!(error, NotWasm { .. } | TooLarge { .. } | Unsupported { .. }) {
        return status;
    }
    let cause = coracle_api::Cause {
        reason: super::INVALID_PROGRAM.to_owned(),
        ..Default::default()
    };
    status.with_details(coracle_api::StatusDetails {
        causes: vec![cause],
        ..Default::default()
    })
}

#[cfg(feature = "docker")]
pub(super) fn docker_record(image: coracle_runtime_docker::DockerImage) -> ImageRecord {
    let coracle_runtime_docker::DockerImage {
        name,
        id,
        size,
        created,
        ..
    } = image;
    // The image's author controls this date, so it must not be able to overflow.
    let created = Timestamp::from_nanos(created.saturating_mul(1_000_000_000)).rfc3339();
    ImageRecord {
        name,
        digest: id,
        size,
        created,
        runtime: "docker".into(),
        nodes: Vec::new(),
    }
}

pub(super) fn builtin_record(image: &Image) -> ImageRecord {
    let digest = coracle_images::builtin_digest(&image.bytes);
    ImageRecord {
        name: image.name.clone(),
        digest,
        size: image.bytes.len() as u64,
        created: String::new(),
        runtime: STORE.into(),
        nodes: Vec::new(),
    }
}

pub(super) fn record(image: coracle_images::Image) -> ImageRecord {
    let digest = image.shown_digest().to_owned();
    let size = image.stored_size();
    let coracle_images::Image { name, created, .. } = image;
    let builtin = created == Timestamp::EPOCH;
    let created = if builtin {
        String::new()
    } else {
        created.rfc3339()
    };
    ImageRecord {
        name,
        digest,
        size,
        created,
        runtime: STORE.into(),
        nodes: Vec::new(),
    }
}

/// Formats an error and its causes on one line.
fn describe(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}
