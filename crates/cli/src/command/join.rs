//! `coracle join`: adds this machine to a cluster and keeps it running.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use coracle_os::input;

use super::up;
use crate::args::{Join, Up};
use crate::connection;

/// The maximum number of bytes read from a token file.
const TOKEN_BYTES_MAX: u64 = 4096;
/// The default listen address of a joining machine, which its peers must be able to reach.
const LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 6443);

/// Keeps `--token` out of the process list. It returns only if there is nothing to hide, or fails.
#[cfg(unix)]
pub(crate) fn hide_token(join: &Join) -> Result<()> {
    if let Some(token) = &join.token {
        restart_with_hidden(token).context("cannot take the token out of the arguments")?;
    }
    Ok(())
}

pub(crate) async fn run(join: Join) -> Result<()> {
    let data_dir = match &join.selector.data_dir {
        Some(directory) => directory.clone(),
        None => connection::default_data_dir()?,
    };
    let last = coracle::cli::last_address(&data_dir)?;
    let token = match (&join.token, &join.token_file) {
        (Some(token), _) => token.clone(),
        (None, Some(file)) => read(file)?,
        // An existing member needs no token.
        (None, None) if last.is_some() => String::new(),
        (None, None) => {
            bail!(
                "this machine is not a member yet; get a token with `coracle token create` on a member, and pass it with --token"
            )
        }
    };
    let join_args = up::JoinArgs {
        address: join.address,
        token,
        worker: join.worker,
    };
    let up = Up {
        manifests: Vec::new(),
        listen: join.listen.or_else(|| last.is_none().then_some(LISTEN)),
        background: join.background,
        reset: join.reset,
        options: join.options,
        name: join.name,
        lan: join.lan,
        feature_level: coracle::cli::FEATURE_LEVEL,
        memory: false,
        nodes: join.nodes,
        max_pods: join.max_pods,
        guest_stack: join.guest_stack,
        pressure: join.pressure,
        members: 1,
        allow_faults: false,
        fake_nodes: 0,
        node_grace: None,
        pod_toleration: None,
        deny_service_external_ips: None,
        pod_security: None,
        store_quota: None,
        docker: join.docker,
        registries: join.registries,
        network: join.network,
        audit: join.audit,
        backups: join.backups,
        selector: join.selector,
    };
    up::run_as(up, Some(join_args)).await
}

fn read(file: &Path) -> Result<String> {
    let bytes = if file == Path::new("-") {
        input::read_stream(std::io::stdin(), TOKEN_BYTES_MAX)
    } else {
        input::read(file, TOKEN_BYTES_MAX)
    };
    let text = bytes.and_then(|bytes| input::decode(&bytes));
    let text = text.with_context(|| format!("cannot read {}", file.display()))?;
    Ok(text.trim().to_owned())
}

/// Replaces this process with one that reads the token from a pipe, because every user of the
/// machine can read a process's arguments. Windows shows them only to their owner.
#[cfg(unix)]
fn restart_with_hidden(token: &str) -> Result<std::convert::Infallible> {
    use std::io::Write as _;
    use std::os::unix::process::CommandExt as _;

    // Nothing reads the pipe yet, so a longer text could block the write.
    if token.len() as u64 > TOKEN_BYTES_MAX {
        bail!("it is longer than {TOKEN_BYTES_MAX} bytes, so it is no join token");
    }
    let (reader, mut writer) = std::io::pipe()?;
    writer.write_all(token.as_bytes())?;
    drop(writer);

    let mut command = std::process::Command::new(std::env::current_exe()?);
    let mut arguments = std::env::args_os();
    command.arg0(arguments.next().unwrap_or_default());
    while let Some(argument) = arguments.next() {
        if argument == "--token" {
            arguments.next();
        } else if !argument.as_encoded_bytes().starts_with(b"--token=") {
            command.arg(argument);
            continue;
        }
        command.arg("--token-file=-");
    }
    Err(command.stdin(reader).exec().into())
}
