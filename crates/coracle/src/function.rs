//! Containers implemented as async functions in the host. See
//! [`ClusterBuilder::function`](crate::ClusterBuilder::function).
//!
//! A function receives a [`Context`], and its return value becomes the exit code (see
//! [`IntoExitCode`]). This one echoes its input until its pod is deleted:
//!
//! ```
//! use std::time::Duration;
//!
//! use coracle::function::Context;
//! use coracle::{Cluster, ClusterClock};
//! use tokio::io::{AsyncReadExt, AsyncWriteExt};
//!
//! async fn echo(context: Context) -> std::io::Result<()> {
//!     let mut listener = context.listen(7)?;
//!     loop {
//!         let (connection, from) = tokio::select! {
//!             accepted = listener.accept() => accepted?,
//!             () = context.termination() => return Ok(()),
//!         };
//!         context.log(format_args!("a client from {from}"));
//!         context.spawn(async move {
//!             let (mut reader, mut writer) = tokio::io::split(connection);
//!             let _ = tokio::io::copy(&mut reader, &mut writer).await;
//!         });
//!     }
//! }
//!
//! #[tokio::main(flavor = "current_thread", start_paused = true)]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let cluster = Cluster::builder()
//!         .clock(ClusterClock::Virtual)
//!         .function("echo", echo)
//!         .start()
//!         .await?;
//!
//!     let pod = "
//! apiVersion: v1
//! kind: Pod
//! metadata:
//!   name: echo
//! spec:
//!   containers:
//!     - name: c
//!       image: echo
//! ";
//!     cluster.apply(pod).await?;
//!     cluster.wait_for("pod/echo", "Ready", Duration::from_secs(10)).await?;
//!
//!     let mut connection = cluster.connect("echo.default.pod", 7).await?;
//!     connection.write_all(b"!").await?;
//!     assert_eq!(connection.read_u8().await?, b'!');
//!     Ok(())
//! }
//! ```

pub use coracle_runtime_function::{BoxError, Context, IntoExitCode, Listener, Log};

#[cfg(doctest)]
#[doc = include_str!("../../../docs/reference/functions.md")]
struct Guide;
