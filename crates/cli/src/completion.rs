//! `coracle completion` and `coracle man`, which generate files from the CLI's definition.
//!
//! `clap_complete` only completes commands and options. A few extra lines in each script first ask
//! the hidden `names` command for the names of things in the cluster.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Parser as _;
use coracle_api::typed::{AnyObject, ObjectList};
use coracle_routes::Operation as _;
use coracle_routes::table::{ListImages, ListMembers, ListTokens};
use coracle_routes::types::{ImageList, MemberList, TokenList};
use serde_json::Value;

use crate::args::{ClusterSelector, NamespaceOption};
use crate::command::diagnostics::Profile;
use crate::command::image::{Image, ImageCommand};
use crate::command::members::{Members, MembersCommand};
use crate::command::token::{Token, TokenCommand};
use crate::command::{Args, Command, Shell};
use crate::connection::{self, encode};
use crate::help;
use crate::terminal::print_line;

/// A placeholder for the word under the cursor. Parsing the line reveals which argument that is.
const CURSOR: &str = "\u{1}";
/// How long a key press waits for the cluster.
const WAIT: Duration = Duration::from_secs(3);

/// The first line of the generated function in bash and zsh.
const FUNCTION: &str = "_coracle() {\n";
/// bash splits words at colons, which occur in image names, so the script splits the line itself.
const BASH: &str = r#"    local line="${COMP_LINE:0:COMP_POINT}" before
    local typed="${line##* }"
    read -ra before <<<"${line% *}"
    mapfile -t COMPREPLY < <(coracle names -- "${before[@]}" "$typed" 2>/dev/null)
    if ((${#COMPREPLY[@]})); then
        COMPREPLY=("${COMPREPLY[@]#"${typed%"$2"}"}")
        return 0
    fi
"#;
const ZSH: &str = r#"    local -a names
    names=(${(f)"$(coracle names -- "${(@)words[1,CURRENT]}" 2>/dev/null)"})
    (($#names)) && compadd -a names && return
"#;
const FISH: &str = r#"function __coracle_names
    set -l typed (commandline -ct)
    coracle names -- (commandline -opc) "$typed" 2>/dev/null | string match -r '.+'
end
complete -c coracle -f -n '__coracle_names >/dev/null' -a '(__coracle_names)'
"#;

pub(crate) fn script(shell: Shell) -> Result<()> {
    // The generators would offer hidden commands, too.
    let full = help::command();
    let visible = full
        .get_subcommands()
        .filter(|command| !command.is_hide_set());
    let mut command = clap::Command::new("coracle")
        .version(env!("CARGO_PKG_VERSION"))
        .args(full.get_arguments())
        .subcommands(visible);
    let mut generated = |shell: clap_complete::Shell| {
        let mut bytes = Vec::new();
        clap_complete::generate(shell, &mut command, "coracle", &mut bytes);
        String::from_utf8(bytes)
    };
    print_line(&match shell {
        Shell::Bash => generated(clap_complete::Shell::Bash)?.replacen(
            FUNCTION,
            &format!("{FUNCTION}{BASH}"),
            1,
        ),
        Shell::Zsh => {
            generated(clap_complete::Shell::Zsh)?.replacen(FUNCTION, &format!("{FUNCTION}{ZSH}"), 1)
        }
        Shell::Fish => generated(clap_complete::Shell::Fish)? + FISH,
    });
    Ok(())
}

pub(crate) fn man(directory: &Path) -> Result<()> {
    let written = std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(help::command(), directory));
    written.with_context(|| format!("cannot write to {}", directory.display()))
}

/// A list in the cluster that supplies completions.
struct Source {
    selector: ClusterSelector,
    path: String,
    /// Reads the names from the response.
    read: fn(Value) -> Result<Vec<String>>,
    /// The text in front of each name.
    prefix: String,
}

/// Prints the names that complete the last word of a command line.
pub(crate) async fn names(words: &[String]) -> Result<()> {
    let Some((typed, before)) = words
        .split_last()
        .filter(|(typed, _)| !typed.starts_with('-'))
    else {
        return Ok(());
    };
    let Some(Source {
        selector,
        path,
        read,
        prefix,
    }) = source(before, typed)
    else {
        return Ok(());
    };
    let response = tokio::time::timeout(WAIT, async {
        connection::connect(&selector).await?.get(&path).await
    })
    .await??;
    let names = read(response)?
        .into_iter()
        .map(|name| format!("{prefix}{name}"));
    // bash inserts completions unquoted, so skip names with special characters.
    let is_plain = |name: &str| {
        name.chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._/:@".contains(c))
    };
    for name in names.filter(|name| name.starts_with(typed) && is_plain(name)) {
        print_line(&name);
    }
    Ok(())
}

fn source(before: &[String], typed: &str) -> Option<Source> {
    use MembersCommand::{Promote, Remove, Start, Stop, TransferLeader};
    let own = |selector, path, read: fn(Value) -> Result<Vec<String>>| {
        Some(Source {
            selector,
            path,
            read,
            prefix: String::new(),
        })
    };
    let members = |selector| own(selector, ListMembers.target(&()), member_names);
    match Args::try_parse_from(before.iter().map(String::as_str).chain([CURSOR]))
        .ok()?
        .command
    {
        Command::Members(Members {
            command:
                Some(
                    Remove { one, .. }
                    | Promote(one)
                    | Stop { one, .. }
                    | Start(one)
                    | TransferLeader(one),
                ),
            ..
        }) if one.member == CURSOR => members(one.selector),
        Command::Kubeconfig(args) if args.server.as_deref() == Some(CURSOR) => {
            members(args.selector)
        }
        Command::Image(Image {
            command:
                ImageCommand::Inspect { name, selector, .. }
                | ImageCommand::Remove { name, selector, .. },
        }) if name == CURSOR => own(selector, ListImages.target(&()), image_names),
        Command::Token(Token {
            command: TokenCommand::Revoke { token, selector },
        }) if token == CURSOR => own(selector, ListTokens.target(&()), token_ids),
        Command::Profile(Profile { target, .. }) | Command::CoreDump(target)
            if target.object == CURSOR =>
        {
            objects(target.selector, "pod", &target.namespace)
        }
        Command::Logs(logs) if logs.pod.as_deref() == Some(CURSOR) => {
            objects(logs.selector, "pod", &logs.namespace)
        }
        Command::Why(why) if why.object.last()? == CURSOR => {
            match (&why.object[..], typed.split_once('/')) {
                ([kind, _], _) => objects(why.selector, kind, &why.namespace),
                (_, Some((kind, _))) => Some(Source {
                    prefix: format!("{kind}/"),
                    ..objects(why.selector, kind, &why.namespace)?
                }),
                _ => objects(why.selector, "pod", &why.namespace),
            }
        }
        _ => None,
    }
}

fn member_names(response: Value) -> Result<Vec<String>> {
    let list: MemberList = serde_json::from_value(response)?;
    Ok(list.members.into_iter().map(|it| it.name).collect())
}

fn image_names(response: Value) -> Result<Vec<String>> {
    let list: ImageList = serde_json::from_value(response)?;
    Ok(list.images.into_iter().map(|it| it.name).collect())
}

fn token_ids(response: Value) -> Result<Vec<String>> {
    let list: TokenList = serde_json::from_value(response)?;
    Ok(list.tokens.into_iter().map(|it| it.id).collect())
}

fn objects(selector: ClusterSelector, kind: &str, namespace: &NamespaceOption) -> Option<Source> {
    let namespace = namespace.resolve(&selector).ok()?;
    let path = coracle_api::Registry::builtin()
        .by_name(kind)?
        .path(&encode(&namespace), "");
    Some(Source {
        selector,
        path,
        read: |list| {
            let objects = ObjectList(&list).items().iter().map(AnyObject);
            Ok(objects.map(|it| it.metadata().name().to_owned()).collect())
        },
        prefix: String::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_argument_under_the_cursor_decides_which_names_are_offered() {
        let path = |line: &str, typed| {
            let words: Vec<String> = format!("coracle {line}")
                .split(' ')
                .map(str::to_owned)
                .collect();
            source(&words, typed).map_or_default(|source| source.path)
        };
        assert_eq!(
            path("members remove --data-dir d", ""),
            "/coracle/v1/members"
        );
        assert_eq!(path("image rm", "w"), "/coracle/v1/images");
        assert_eq!(path("token delete", ""), "/coracle/v1/tokens");
        assert_eq!(
            path("why -n shop", "deploy/"),
            "/apis/apps/v1/namespaces/shop/deployments"
        );
        assert_eq!(path("why --data-dir d node", ""), "/api/v1/nodes");
        assert_eq!(path("members remove desk --data-dir", ""), "");
    }
}
