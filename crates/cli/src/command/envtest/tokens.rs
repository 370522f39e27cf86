//! Reads the file of `--token-auth-file`. Each line is CSV: a token, a user name, a UID, and
//! optionally a quoted list of groups.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use coracle_api::UserInfo;

/// Returns the user of each token. If a token occurs twice, its last line wins.
pub(super) fn parse(file: &str) -> Result<BTreeMap<String, UserInfo>> {
    let mut users = BTreeMap::new();
    for (index, line) in file.lines().enumerate() {
        if line.is_empty() {
            continue;
        }
        let columns = columns(line).unwrap_or_default();
        let [token, name, uid, rest @ ..] = columns.as_slice() else {
            // The line may hold a secret, so the message does not show it.
            bail!(
                "line {} of the token file must be CSV with a token, a user name and a UID",
                index + 1
            );
        };
        // Like kube-apiserver, do not let an empty token authenticate anybody.
        if token.is_empty() {
            continue;
        }
        let listed = rest.first().map_or("", String::as_str).split(',');
        let groups = listed
            .filter(|group| !matches!(*group, "" | "system:authenticated"))
            .chain(["system:authenticated"]);
        let user = UserInfo {
            name: name.clone(),
            uid: uid.clone(),
            groups: groups.map(str::to_owned).collect(),
            ..UserInfo::default()
        };
        users.insert(token.clone(), user);
    }
    Ok(users)
}

/// Splits a line of CSV. Returns `None` if a quote is not closed.
fn columns(line: &str) -> Option<Vec<String>> {
    let mut columns = Vec::new();
    let mut column = String::new();
    let mut is_quoted = false;
    let mut letters = line.chars().peekable();
    while let Some(letter) = letters.next() {
        match letter {
            // Between quotes, two quotes stand for one.
            '"' if is_quoted && letters.peek() == Some(&letter) => column.extend(letters.next()),
            '"' => is_quoted = !is_quoted,
            ',' if !is_quoted => columns.push(std::mem::take(&mut column)),
            _ => column.push(letter),
        }
    }
    columns.push(column);
    (!is_quoted).then_some(columns)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_gives_a_token_its_user_and_groups() {
        let users = parse("a,ann,1\n\nb,\"b \"\"o\"\" b\",2,\"dev,ops\"\r\n,nobody,3\n").unwrap();
        assert_eq!(users.len(), 2);
        assert_eq!(users["a"].uid, "1");
        assert_eq!(users["a"].groups, ["system:authenticated"]);
        assert_eq!(users["b"].name, "b \"o\" b");
        assert_eq!(users["b"].groups, ["dev", "ops", "system:authenticated"]);
    }

    #[test]
    fn a_malformed_line_is_reported_without_its_token() {
        for line in ["secret,ann", "secret,ann,1,\"dev"] {
            let error = parse(&format!("a,ann,1\n{line}")).unwrap_err().to_string();
            assert!(
                error.starts_with("line 2 ") && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
