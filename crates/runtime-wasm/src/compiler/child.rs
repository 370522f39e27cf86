//! Compiles an image in a child process. Nothing can interrupt wasmtime's compilers or limit their
//! memory, except by ending their process.
//!
//! The parent writes a [`Request`] as one line of JSON, followed by the image. The child writes the
//! machine code, or the reason why there is none. It exits when its input closes, so it does not
//! outlive a parent that has crashed.

use std::io::{self, BufRead as _, Read as _, Write as _};
use std::path::PathBuf;
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::engine::Settings;
use super::error::CompileError;
use super::machine_code::MachineCode;

/// The exit code of a child whose output is an error message.
const REFUSED: u8 = 3;
/// The memory that the child may use beyond what the compilation gets, for its own allocator.
const OVERHEAD_BYTES: u64 = 32 << 20;
/// How often the child measures its memory.
const MEASURE_INTERVAL: Duration = Duration::from_millis(20);

/// Starts this same program in such a way that it only calls [`compile_for_parent`].
#[derive(Clone, Debug)]
pub struct CompilerCommand {
    /// The path of the program.
    pub program: PathBuf,
    /// Its only argument.
    pub argument: String,
}

impl CompilerCommand {
    /// Returns whether the command starts a compiler, which refuses an empty input. A program
    /// cannot start itself if it runs under an emulator, or was started through the dynamic linker.
    pub fn works(&self) -> bool {
        let exited = spawn(self).and_then(Child::wait_with_output);
        exited.is_ok_and(|output| output.status.code() == Some(REFUSED.into()))
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Request {
    settings: Settings,
    niceness: i32,
    /// The most bytes that the child may have in memory.
    memory_max: u64,
    image_bytes: usize,
}

/// Limits the child process of one step, and lets another thread kill it.
#[derive(Debug, Default)]
pub(super) struct Supervisor {
    memory_max: u64,
    process: Mutex<Process>,
}

#[derive(Debug, Default)]
struct Process {
    is_canceled: bool,
    child: Option<Child>,
}

/// Kills the supervisor's child when it is dropped, and any child that it starts afterward.
pub(super) struct CancelOnDrop(pub(super) Arc<Supervisor>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        let mut process = self.0.process.lock();
        process.is_canceled = true;
        if let Some(child) = &mut process.child {
            // It may have exited already.
            let _ = child.kill();
        }
    }
}

impl Supervisor {
    pub(super) fn new(memory_max: u64) -> Self {
        Self {
            memory_max,
            process: Mutex::default(),
        }
    }

    /// Like [`MachineCode::compile`], in a child process. This blocks until that has exited.
    pub(super) fn compile(
        &self,
        command: &CompilerCommand,
        settings: Settings,
        image: Bytes,
        niceness: i32,
    ) -> Result<MachineCode, CompileError> {
        let request = Request {
            settings,
            niceness,
            memory_max: self.memory_max.saturating_add(OVERHEAD_BYTES),
            image_bytes: image.len(),
        };
        let mut output = Vec::new();
        let exited = self.exchange(command, &request, image, &mut output);
        let status = exited.map_err(CompileError::Spawn)?;
        if status.success() {
            MachineCode::verified(output).ok_or(CompileError::CorruptCode)
        } else if status.code() == Some(REFUSED.into()) {
            let reason = String::from_utf8_lossy(&output).into_owned();
            Err(CompileError::Refused(reason))
        } else {
            Err(CompileError::Crashed(status))
        }
    }

    fn exchange(
        &self,
        command: &CompilerCommand,
        request: &Request,
        image: Bytes,
        output: &mut Vec<u8>,
    ) -> io::Result<ExitStatus> {
        let mut header = serde_json::to_vec(request)?;
        header.push(b'\n');
        let mut child = spawn(command)?;
        let mut stdin = child.stdin.take().expect("the input is a pipe");
        let mut stdout = child.stdout.take().expect("the output is a pipe");
        let mut process = self.process.lock();
        if process.is_canceled {
            let _ = child.kill();
        }
        process.child = Some(child);
        drop(process);

        // The pipes fail only if the child has died, and then its status says more.
        let sent = stdin.write_all(&header);
        let _ = sent.and_then(|()| stdin.write_all(&image));
        drop(image);
        let _ = stdout.read_to_end(output);
        drop(stdin);
        let child = self.process.lock().child.take();
        child.expect("only this thread removes the child").wait()
    }
}

fn spawn(command: &CompilerCommand) -> io::Result<Child> {
    let mut child = Command::new(&command.program);
    child.arg(&command.argument);
    child.stdin(Stdio::piped()).stdout(Stdio::piped());
    // `CREATE_NO_WINDOW`. A member in the background has no console that the child could share.
    #[cfg(windows)]
    std::os::windows::process::CommandExt::creation_flags(&mut child, 0x0800_0000);
    child.spawn()
}

/// Compiles the image that the parent process sends. The process must exit afterward, because the
/// compiler's threads may still be running.
pub fn compile_for_parent() -> ExitCode {
    let (output, code) = match compile_input() {
        Ok(code) => (code.into_bytes(), ExitCode::SUCCESS),
        Err(error) => (error.to_string().into_bytes(), ExitCode::from(REFUSED)),
    };
    let mut stdout = io::stdout().lock();
    let written = stdout.write_all(&output).and_then(|()| stdout.flush());
    written.map_or(ExitCode::FAILURE, |()| code)
}

fn compile_input() -> Result<MachineCode, CompileError> {
    let (request, image) = read_input().map_err(CompileError::Spawn)?;
    let (finished, outcome) = mpsc::channel();
    let abandoned = finished.clone();
    start(move || {
        let _ = io::stdin().read(&mut [0]);
        let _ = abandoned.send(Err(CompileError::Spawn(io::ErrorKind::BrokenPipe.into())));
    })?;
    start(move || {
        let compile = || MachineCode::compile(request.settings, &image, request.niceness, None);
        let panicked = |panic: coracle_base::Panic| CompileError::Panicked(panic.to_string());
        let _ = finished.send(coracle_base::caught(compile).map_err(panicked).flatten());
    })?;
    loop {
        if let Ok(outcome) = outcome.recv_timeout(MEASURE_INTERVAL) {
            return outcome;
        }
        if coracle_os::machine::resident().is_some_and(|bytes| bytes > request.memory_max) {
            return Err(CompileError::MemoryLimit(request.memory_max));
        }
    }
}

fn start(work: impl FnOnce() + Send + 'static) -> Result<(), CompileError> {
    let started = thread::Builder::new().spawn(work);
    started.map(drop).map_err(CompileError::Spawn)
}

fn read_input() -> io::Result<(Request, Vec<u8>)> {
    let mut stdin = io::stdin().lock();
    let mut header = String::new();
    stdin.read_line(&mut header)?;
    let request: Request = serde_json::from_str(&header)?;
    let mut image = vec![0; request.image_bytes];
    stdin.read_exact(&mut image)?;
    Ok((request, image))
}
