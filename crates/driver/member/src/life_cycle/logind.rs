//! systemd-logind's announcements of a sleep, and its delay lock. See org.freedesktop.login1(5).

use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use coracle_base::Backoff;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio_dbus::{Buffers, ConnectionBuilder, MessageKind};

const SYSTEM_BUS: &str = "/run/dbus/system_bus_socket";
const SIGNAL: &str = "PrepareForSleep";
/// The delays between attempts to reach the bus, which cost one system call if there is none.
const BUS_RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));
/// The delays between attempts to take the lock. Each starts a process, and may find no logind.
const LOCK_RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(10));

/// What logind says about the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Announcement {
    /// This process hears of the next sleep, so a lock is of use from now on.
    Listening,
    Sleep,
    /// The sleep is over, or has failed.
    Wake,
}

#[derive(Debug, thiserror::Error)]
enum BusError {
    #[error("DBUS_SYSTEM_BUS_ADDRESS does not begin with unix:path=")]
    Address,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Protocol(#[from] tokio_dbus::Error),
    #[error("the bus has answered with {0}")]
    Refused(String),
}

/// Reports logind's announcements, and connects again whenever the bus is lost.
pub(super) async fn listen(announcements: mpsc::Sender<Announcement>) -> ! {
    let mut retry = BUS_RETRY;
    loop {
        let Err(error) = follow(&announcements).await;
        tracing::debug!(%error, "logind cannot announce a sleep");
        // The end of a sleep would go unnoticed now.
        let _ = announcements.send(Announcement::Wake).await;
        tokio::time::sleep(retry.next_wait()).await;
    }
}

async fn follow(announcements: &mpsc::Sender<Announcement>) -> Result<!, BusError> {
    // The library sends a wrong identity for root, and cannot take over a connection that is already
    // authenticated. So it gets one that needs no authentication, whose bytes are relayed.
    let mut system = authenticate().await?;
    let (near, mut far) = UnixStream::pair()?;
    let relaying = async {
        // This is the zero that begins every connection. The bus has had one.
        far.read_u8().await?;
        tokio::io::copy_bidirectional(&mut far, &mut system).await?;
        Err(io::Error::from(io::ErrorKind::UnexpectedEof).into())
    };
    tokio::select! {
        biased;
        ended = relaying => ended,
        ended = receive(near, announcements) => ended,
    }
}

async fn authenticate() -> Result<BufReader<UnixStream>, BusError> {
    let mut stream = BufReader::new(UnixStream::connect(socket()?).await?);
    // With an empty identity, the bus takes that of the socket.
    stream.write_all(b"\0AUTH EXTERNAL\r\nDATA\r\n").await?;
    for expected in ["DATA", "OK "] {
        let mut reply = String::new();
        stream.read_line(&mut reply).await?;
        if !reply.starts_with(expected) {
            return Err(BusError::Refused(reply.trim().to_owned()));
        }
    }
    Ok(stream)
}

async fn receive(
    stream: UnixStream,
    announcements: &mpsc::Sender<Announcement>,
) -> Result<!, BusError> {
    let stream = stream.into_std()?;
    let mut bus = ConnectionBuilder::new()
        .no_auth()
        .build_with_stream(stream)?;
    let mut buffers = Buffers::new();
    bus.connect(&mut buffers).await?;
    buffers.hello()?;
    let subscription = buffers.add_match(&format!(
        "type='signal',sender='org.freedesktop.login1',\
         interface='org.freedesktop.login1.Manager',member='{SIGNAL}'"
    ))?;
    loop {
        bus.wait(&mut buffers).await?;
        let message = buffers.recv.last_message()?;
        // Any user can send a signal to this connection. Only a broadcast has passed the rule above.
        let is_broadcast = message.destination().is_none();
        let announcement = match message.kind() {
            MessageKind::MethodReturn { reply_serial } if reply_serial == subscription => {
                Announcement::Listening
            }
            MessageKind::Error { error_name, .. } => {
                return Err(BusError::Refused(error_name.to_owned()));
            }
            MessageKind::Signal { member: SIGNAL, .. } if is_broadcast => {
                if message.body().load_bool()? {
                    Announcement::Sleep
                } else {
                    Announcement::Wake
                }
            }
            _ => continue,
        };
        // The receiver outlives this future.
        let _ = announcements.send(announcement).await;
    }
}

/// Finds the system bus as systemd does. The library would prefer `DBUS_STARTER_ADDRESS`, which in
/// some terminals names the session's bus.
fn socket() -> Result<PathBuf, BusError> {
    let Ok(address) = std::env::var("DBUS_SYSTEM_BUS_ADDRESS") else {
        return Ok(SYSTEM_BUS.into());
    };
    let first = address.split([',', ';']).next().unwrap_or_default();
    let path = first.strip_prefix("unix:path=").ok_or(BusError::Address)?;
    Ok(path.into())
}

/// Makes logind wait before a sleep, within its own limit, until this future is dropped.
pub(super) async fn hold_lock() -> ! {
    let mut retry = LOCK_RETRY;
    loop {
        let is_first = retry.current().is_none();
        let Err(error) = inhibit().await;
        if is_first {
            tracing::info!(%error, "cannot take logind's lock, so a sleep will not wait for this member");
        }
        tokio::time::sleep(retry.next_wait()).await;
    }
}

/// The lock is a file descriptor, which the library cannot receive, so logind's own client holds
/// it. That client exits at the end of its input, and therefore also if this process is killed.
async fn inhibit() -> io::Result<!> {
    let mut client = Command::new("systemd-inhibit")
        .args(["--what=sleep", "--mode=delay", "--who=Coracle"])
        .args(["--why=Pausing containers and handing over", "cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        // A signal from the member's terminal must not reach it.
        .process_group(0)
        .spawn()?;
    let _input = client.stdin.take();
    let output = client.wait_with_output().await?;
    let message = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(message.trim().to_owned()))
}
