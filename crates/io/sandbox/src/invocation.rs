//! The arguments and the environment of a container's program.

use coracle_runtime::{ContainerSpec, Sandbox};

/// The environment variable for the terminal type, and its value for guests.
const TERM: (&str, &str) = ("TERM", "xterm");

/// Returns the arguments of a container's program, starting with the program name.
///
/// As in Kubernetes, the container's `command` and `args` replace the image's `entrypoint` and
/// `cmd`. If none of these names a program, the container's name is used, because programs expect a
/// first argument.
pub fn arguments(spec: &ContainerSpec, entrypoint: &[String], cmd: &[String]) -> Vec<String> {
    let program = match (spec.command.as_slice(), entrypoint) {
        ([], []) if !cmd.is_empty() => &[],
        ([], []) => std::slice::from_ref(&spec.id.container),
        ([], entrypoint) => entrypoint,
        (command, _) => command,
    };
    // As in Kubernetes, setting `command` also discards the image's `cmd`.
    let further = if spec.command.is_empty() && spec.args.is_empty() {
        cmd
    } else {
        &spec.args
    };
    program.iter().chain(further).cloned().collect()
}

/// Returns the container's working directory, or else the image's, as an [`absolute`] path. `None`
/// means that neither sets one, so it is `/`.
pub fn working_dir(spec: &ContainerSpec, of_image: &str) -> Option<String> {
    spec.working_dir
        .as_deref()
        .into_iter()
        .chain([of_image])
        .find(|dir| !dir.is_empty())
        .map(absolute)
}

/// Normalizes a guest's path to an absolute one without `.`, `..` or empty components.
pub fn absolute(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => _ = parts.pop(),
            name => parts.push(name),
        }
    }
    format!("/{}", parts.join("/"))
}

/// Returns the environment variables of a container's program.
///
/// These are `HOSTNAME`, which container runtimes set, then the image's variables (`NAME=value`),
/// and then the container's, which override any others with the same name. `PWD` is set to the
/// `workingDir`, because wasi-libc starts every program in `/`.
pub fn environment(
    spec: &ContainerSpec,
    sandbox: &Sandbox,
    image: &[String],
) -> Vec<(String, String)> {
    let mut env = vec![("HOSTNAME".to_owned(), sandbox.hostname.clone())];
    env.extend(
        image
            .iter()
            .filter_map(|text| text.split_once('='))
            .map(|(n, v)| (n.to_owned(), v.to_owned())),
    );
    if let Some(dir) = working_dir(spec, "") {
        env.retain(|(name, _)| name != "PWD");
        env.push(("PWD".to_owned(), dir));
    }
    env.retain(|(name, _)| spec.env.iter().all(|(own, _)| own != name));
    env.extend(spec.env.iter().cloned());
    if spec.terminal.tty {
        name_terminal(&mut env);
    }
    env
}

/// Sets `TERM` for a program with a terminal, unless it is already set.
pub fn name_terminal(env: &mut Vec<(String, String)>) {
    if env.iter().all(|(name, _)| name != TERM.0) {
        env.push((TERM.0.to_owned(), TERM.1.to_owned()));
    }
}

#[cfg(test)]
mod tests {
    use coracle_runtime::{ContainerId, RuntimeKind};

    use super::*;

    fn texts(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    fn spec(command: &[&str], args: &[&str]) -> ContainerSpec {
        let id = ContainerId {
            pod: "uid".into(),
            container: "main".to_owned(),
            instance: 0,
        };
        ContainerSpec {
            command: texts(command),
            args: texts(args),
            ..ContainerSpec::new(id, "web")
        }
    }

    #[test]
    fn command_overrides_entrypoint_and_cmd_but_args_only_cmd() {
        let of = |command: &[&str], args: &[&str]| {
            arguments(
                &spec(command, args),
                &texts(&["/app", "serve"]),
                &texts(&["--port", "80"]),
            )
        };
        assert_eq!(of(&[], &[]), ["/app", "serve", "--port", "80"]);
        assert_eq!(of(&[], &["-v"]), ["/app", "serve", "-v"]);
        assert_eq!(of(&["run"], &[]), ["run"]);
        assert_eq!(of(&["run"], &["-v"]), ["run", "-v"]);
        assert_eq!(arguments(&spec(&[], &["-v"]), &[], &[]), ["main", "-v"]);
        assert_eq!(
            arguments(&spec(&[], &[]), &[], &texts(&["/app", "-v"])),
            ["/app", "-v"]
        );
    }

    #[test]
    fn the_containers_variables_replace_those_of_the_image_and_the_host_name() {
        let sandbox = |hostname: &str| Sandbox {
            hostname: hostname.to_owned(),
            ..Sandbox::new(
                RuntimeKind::Wasm,
                "uid".into(),
                std::net::Ipv4Addr::LOCALHOST.into(),
            )
        };
        let mut spec = spec(&[], &[]);
        let variable = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        spec.env = vec![variable("A", "own")];
        let image = texts(&["A=image", "B=image"]);
        let env = environment(&spec, &sandbox("web-0"), &image);
        assert_eq!(
            env,
            [
                variable("HOSTNAME", "web-0"),
                variable("B", "image"),
                variable("A", "own")
            ]
        );
        spec.env = vec![variable("HOSTNAME", "own"), variable("TERM", "dumb")];
        spec.terminal.tty = true;
        assert_eq!(environment(&spec, &sandbox("web-0"), &[]), spec.env);
    }
}
