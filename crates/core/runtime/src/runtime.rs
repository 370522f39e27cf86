//! What a node may ask of a runtime.

use std::fmt;
use std::net::IpAddr;
use std::pin::Pin;

use coracle_api::Uid;

use crate::{
    ByteStream, Connecting, Opening, Pausing, ResetFlag, Responder, RuntimeCommand, RuntimeError,
    Serving, SessionSpec, StreamSpec,
};

/// A container runtime. It accepts commands without blocking, and reports their results to the
/// [`crate::RuntimeHost`].
pub trait Runtime: fmt::Debug + Send + Sync {
    /// Submits a command.
    fn command(&self, command: RuntimeCommand);

    /// Opens a stream. Its reads and writes may fail with [`crate::Drained`].
    fn open(&self, spec: StreamSpec) -> Connecting;

    /// Like [`Self::open`], but a program that accepts the connection reads an error instead of EOF
    /// if the caller sets `reset` before it drops the stream. Injected faults use this, so only a
    /// runtime that works under virtual time has to implement it.
    fn open_resettable(&self, spec: StreamSpec, reset: ResetFlag) -> Connecting {
        let _ = reset;
        self.open(spec)
    }

    /// Serves a client on a port directly, if possible, which avoids an intermediate stream and the
    /// threads that relay it. Otherwise returns the client in `Err`, and the caller must connect it
    /// to a stream.
    fn serve(&self, spec: &StreamSpec, client: ByteStream) -> Result<Serving, ByteStream> {
        let _ = spec;
        Err(client)
    }

    /// Admits one HTTP request to a port that the runtime itself serves. If this returns `None`,
    /// the caller opens a stream instead.
    fn responder(&self, spec: &StreamSpec) -> Option<Responder> {
        let _ = spec;
        None
    }

    /// Returns the address at which the machine's kernel serves all ports of a pod, so that a
    /// client needs no stream of this runtime.
    fn kernel_address(&self, pod: &Uid) -> Option<IpAddr> {
        let _ = pod;
        None
    }

    /// Returns whether a pod is known to be working on a request, which it may do after the client
    /// has its response and has left.
    fn is_busy(&self, pod: &Uid) -> bool {
        let _ = pod;
        false
    }

    /// Opens a session in a container. See [`crate::Session`] for the guarantees.
    fn session(&self, spec: SessionSpec) -> Opening;

    /// Suspends all running containers of a pod, without signaling them, until the result is
    /// resumed or dropped. If the pod has no running container in this runtime, the call succeeds.
    fn pause(&self, pod: &Uid) -> Pausing {
        let error = RuntimeError::new(format!("the runtime of pod {pod} pauses no pods"));
        Box::pin(std::future::ready(Err(error)))
    }

    /// Returns the pods whose processes reach a volume through a FUSE mount of this process.
    fn pods_with_fuse(&self) -> Vec<Uid> {
        Vec::new()
    }

    /// Stops and removes everything that would outlive the node. No commands are sent afterward.
    fn shutdown(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(std::future::ready(()))
    }
}
