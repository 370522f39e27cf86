//! The small machine that a member runs on: a memory cgroup, few file descriptors, and a file
//! system that can fill up and lose power.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::{Cluster, Hosts, MemoryCgroup, eventually};

const DESCRIPTORS: &str = "--nofile=1024:1024";
/// The file that fills the disk.
const FILLER: &str = "videos";
/// Linux's `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`, which discards everything that
/// has not reached the device yet.
const SHUTDOWN: &str = "import fcntl, os, struct, sys; fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587D, struct.pack('I', 2))";
/// How long a client's open file may delay the unmount.
const UNMOUNT: Duration = Duration::from_secs(40);

#[derive(Clone, Copy)]
pub struct Size {
    pub memory_bytes: u64,
    pub disk_bytes: u64,
}

impl Size {
    pub const USUAL: Self = Self {
        memory_bytes: 1 << 30,
        disk_bytes: 512 << 20,
    };
}

/// A machine. Its file system is the member's home, with the data, the keys and the kubeconfig.
pub struct Machine {
    home: PathBuf,
    /// Holds the file system's image and the member's output, which must survive the faults.
    outside: TempDir,
    cgroup: MemoryCgroup,
    size: Size,
}

impl Machine {
    /// Mounts a new file system at `home`.
    pub fn new(home: &Path, size: Size) -> Result<Self, String> {
        let outside = tempfile::tempdir()
            .map_err(|error| format!("cannot create a temporary directory: {error}"))?;
        let cgroup = MemoryCgroup::new(size.memory_bytes).ok_or("cannot create a memory cgroup")?;
        let machine = Self {
            home: home.to_owned(),
            outside,
            cgroup,
            size,
        };
        let failed = |error| format!("cannot create the disk: {error}");
        File::create(machine.image())
            .and_then(|image| image.set_len(size.disk_bytes))
            .map_err(failed)?;
        // The member runs as root, which may use reserved blocks.
        run(Command::new("mkfs.ext4")
            .args(["-q", "-m", "0", "-b", "4096"])
            .arg(machine.image()))?;
        machine.mount()?;
        for name in ["stdout", "stderr"] {
            std::os::unix::fs::symlink(machine.outside.path().join(name), home.join(name))
                .map_err(failed)?;
        }
        run(Command::new("sync").arg("--file-system").arg(home))?;
        Ok(machine)
    }

    pub fn home(&self) -> &Path {
        &self.home
    }

    /// A command that runs a program on this machine.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = self.cgroup.around(&Command::new("prlimit"));
        command.arg(DESCRIPTORS).arg(program);
        command
            .env("HOME", &self.home)
            .env(
                super::logind::BUS_VARIABLE,
                super::logind::bus_in(&self.home),
            )
            .env_remove("KUBECONFIG")
            .env_remove("XDG_DATA_HOME");
        command
    }

    /// Discards all unsynced writes. The member's process must have exited.
    pub fn cut_power(&self) -> Result<(), String> {
        run(Command::new("python3")
            .args(["-c", SHUTDOWN])
            .arg(&self.home))?;
        let deadline = Instant::now() + UNMOUNT;
        while let Err(failure) = run(Command::new("umount").arg(&self.home)) {
            if Instant::now() > deadline {
                return Err(failure);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        // Another mount namespace may still hold the old file system. Mounting the same image would
        // return it in its shut-down state, so mount a copy.
        let copy = self.outside.path().join("copy");
        run(Command::new("cp")
            .arg("--sparse=always")
            .arg(self.image())
            .arg(&copy))?;
        fs::rename(copy, self.image())
            .map_err(|error| format!("the disk cannot be replaced: {error}"))?;
        self.mount()
    }

    /// Uses up the disk's free space, as another program might.
    pub fn fill_disk(&self) -> Result<(), String> {
        let filler = File::options()
            .create(true)
            .append(true)
            .open(self.home.join(FILLER));
        let written = filler.and_then(|mut filler| {
            (0..self.size.disk_bytes >> 12).try_for_each(|_| filler.write_all(&[0; 1 << 12]))
        });
        match written {
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => Ok(()),
            other => Err(format!("the disk does not fill: {other:?}")),
        }
    }

    pub fn free_disk(&self) -> Result<(), String> {
        fs::remove_file(self.home.join(FILLER))
            .map_err(|error| format!("the disk stays full: {error}"))
    }

    /// Keeps the image and the output for diagnosis, and returns their directory.
    pub fn keep_files(&mut self) -> &Path {
        self.outside.disable_cleanup(true);
        self.outside.path()
    }

    fn image(&self) -> PathBuf {
        self.outside.path().join("disk.ext4")
    }

    fn mount(&self) -> Result<(), String> {
        run(Command::new("mount")
            .args(["-o", "loop"])
            .arg(self.image())
            .arg(&self.home))
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = run(Command::new("umount").arg("--lazy").arg(&self.home));
    }
}

/// A member with a machine and a network of its own.
pub struct Member {
    /// This comes first, so that the file system is unmounted before its directory is removed.
    pub machine: Machine,
    pub cluster: Cluster,
}

impl Drop for Member {
    fn drop(&mut self) {
        self.cluster.kill();
    }
}

/// Starts a voting member called `host-N` on each of three hosts.
pub fn three_members(
    hosts: &Hosts,
    size: Size,
    program: impl Fn(&Machine) -> Command,
) -> Vec<Member> {
    let mut members: Vec<Member> = Vec::new();
    for host in 0..3 {
        let mut cluster = Cluster::not_started();
        let machine = Machine::new(cluster.directory(), size).unwrap();
        let output = members.first().map(|first| first.cluster.output());
        let command = output
            .as_deref()
            .map_or("coracle up --listen 0.0.0.0:6443", |output| {
                let invitation = output
                    .lines()
                    .find(|line| line.trim().starts_with("coracle join"));
                invitation.expect("the first member prints how to join")
            });
        let name = format!("host-{host}");
        let arguments: Vec<&str> = command
            .split_whitespace()
            .skip(1)
            .chain(["--name", &name])
            .collect();
        // `ip netns exec` would hide the machine's cgroup from the member.
        hosts.inside(host, || cluster.run_program(program(&machine), &arguments));
        members.push(Member { machine, cluster });
    }
    eventually("all three vote", || {
        let table = hosts.run_on(0, &members[0].cluster, &["members"]).stdout;
        if table.matches("follower").count() == 2 {
            Ok(())
        } else {
            Err(table)
        }
    });
    members
}

fn run(command: &mut Command) -> Result<(), String> {
    match command.output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!(
            "{command:?} failed: {}",
            String::from_utf8_lossy(&output.stderr)
        )),
        Err(error) => Err(format!("{command:?} cannot be run: {error}")),
    }
}
