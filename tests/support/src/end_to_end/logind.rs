//! A mock of systemd-logind on a private bus. No test may use the machine's own.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::eventually;

/// The variable that names the system bus.
pub const BUS_VARIABLE: &str = "DBUS_SYSTEM_BUS_ADDRESS";

const CONFIG: &str = r#"<busconfig>
  <listen>ADDRESS</listen>
  <policy context="default"><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy>
</busconfig>"#;

/// Returns the system bus of the programs with this home. It exists only if a [`Logind`] serves it.
pub fn bus_in(home: &Path) -> String {
    format!("unix:path={}", home.join("bus").display())
}

/// It needs `Program("dbus-daemon")`, `Program("systemd-inhibit")` and `Python("jeepney")`.
pub struct Logind {
    home: PathBuf,
    bus: Child,
    mock: Child,
}

impl Logind {
    /// Serves the programs with this home. One that already runs finds the bus at its next attempt.
    #[track_caller]
    pub fn start(home: &Path) -> Self {
        let address = bus_in(home);
        let config = CONFIG.replace("ADDRESS", &address);
        fs::write(home.join("bus.conf"), config).expect("a file is written");
        let mut bus = Command::new("dbus-daemon");
        bus.args(["--config-file=bus.conf", "--print-address"]);
        let mut mock = Command::new("python3");
        mock.args(["-c", include_str!("logind.py"), &address]);
        let [bus, mock] = [bus, mock].map(|mut command| {
            command.current_dir(home);
            command.stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut child = command.spawn().expect("it starts");
            read_line(&mut child);
            child
        });
        Self {
            home: home.to_owned(),
            bus,
            mock,
        }
    }

    /// Announces a sleep, and returns when the machine may sleep.
    #[track_caller]
    pub fn sleep(&mut self) {
        self.until_locks(1);
        self.send("sleep");
        self.until_locks(0);
    }

    /// Announces the end of a sleep, and waits until the next one would be delayed again.
    #[track_caller]
    pub fn wake(&mut self) {
        self.send("wake");
        self.until_locks(1);
    }

    /// Sends the signal of a sleep in the way that is open to every user.
    #[track_caller]
    pub fn forge_sleep(&mut self) {
        self.send("forge");
    }

    #[track_caller]
    pub fn until_locks(&self, count: usize) {
        eventually(&format!("{count} locks are held"), || {
            let held = fs::read_to_string(self.home.join("locks")).unwrap_or_default();
            (held == count.to_string()).then_some(()).ok_or(held)
        });
    }

    #[track_caller]
    fn send(&mut self, word: &str) {
        let input = self.mock.stdin.as_mut().expect("it is piped");
        input.write_all(word.as_bytes()).expect("the mock runs");
        read_line(&mut self.mock);
    }
}

impl Drop for Logind {
    fn drop(&mut self) {
        for child in [&mut self.mock, &mut self.bus] {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Waits for a child that prints one line and then waits itself.
#[track_caller]
fn read_line(child: &mut Child) {
    let mut line = String::new();
    let mut output = BufReader::new(child.stdout.as_mut().expect("it is piped"));
    output.read_line(&mut line).expect("a pipe can be read");
    assert!(!line.is_empty(), "the program has exited");
}
