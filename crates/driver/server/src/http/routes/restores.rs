//! The handlers for the restores of namespaces and claims.

use axum::body::Body;
use bytes::Bytes;
use coracle_routes::table::{
    ChangeRestore, GetRestore, GetUndo, RestoreNamespace, UploadRestoredImage,
};
use http::Response;

use super::{Incoming, Outcome, decode, reply};
use crate::http::request_body::RequestBody;
use crate::http::restore::{self, record};

impl Incoming<'_> {
    pub(super) async fn restore_namespace(&self, body: &mut RequestBody) -> Outcome {
        let message = "a browser must send a backup as application/octet-stream";
        self.check_browser(|media| media == b"application/octet-stream", message)?;
        self.refuse_parameters_except("a restore", &["existing", "undo"])?;
        let wanted = self.parameters(RestoreNamespace);
        let caller = self.caller();
        Box::pin(restore::respond(
            self.server,
            caller,
            self.parts,
            wanted,
            body,
        ))
        .await
    }

    pub(super) async fn change_restore(&self, bytes: Bytes) -> Outcome {
        let namespace = self.parameters(ChangeRestore).namespace;
        let request = decode(ChangeRestore, bytes)?;
        Box::pin(record::change(
            self.server,
            self.credential(),
            namespace,
            request,
        ))
        .await?;
        Ok(Response::new(Body::empty()))
    }

    pub(super) async fn get_restore(&self) -> Outcome {
        let state = Box::pin(record::state(self.server, self.parameters(GetRestore))).await?;
        Ok(reply(GetRestore, &state))
    }

    pub(super) async fn upload_restored_image(&self, piece: Bytes) -> Outcome {
        record::upload_image(self.server, self.parameters(UploadRestoredImage), piece).await?;
        Ok(Response::new(Body::empty()))
    }

    pub(super) async fn get_undo(&self) -> Outcome {
        let file = record::undo(self.server, self.parameters(GetUndo)).await?;
        Ok(Response::new(file))
    }
}
