//! Recognizes the files that a directory of static files must not publish.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// How much of a file is searched. Keys and kubeconfigs are small.
const SEARCHED_BYTES_MAX: u64 = 256 << 10;
/// The extensions of pages and scripts, which may show a key or a kubeconfig as an example.
const PAGES: [&str; 7] = ["htm", "html", "js", "map", "md", "mjs", "xml"];

/// The extensions of copies and of compressed files, which say nothing about the contents.
const WRAPPERS: [&str; 10] = [
    "backup", "bak", "bz2", "gz", "old", "orig", "save", "xz", "zip", "zst",
];
/// How the files of SQLite, its log in both byte orders, and PostgreSQL's dumps begin.
const DATABASE_HEADERS: [&[u8]; 4] = [
    b"SQLite format 3\0",
    b"\x37\x7f\x06\x82",
    b"\x37\x7f\x06\x83",
    b"PGDMP",
];

const DATABASE: &str = "a database or its dump";
const PHP: &str = "PHP source code";
const KEY: &str = "a private key";
const KUBECONFIG: &str = "a kubeconfig";
const VARIABLES: &str = "a file of environment variables";

/// Returns what a file looks like, such as "a private key", if it is not meant for visitors.
pub(crate) fn kind_of(file: &Path) -> io::Result<Option<&'static str>> {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let name = name.to_lowercase();
    let (_, extensions) = name
        .trim_end_matches('~')
        .split_once('.')
        .unwrap_or_default();
    let mut extensions = extensions.rsplit('.');
    let extension = extensions
        .find(|it| !WRAPPERS.contains(it))
        .unwrap_or_default();
    let is_example = name.split('.').any(|it| matches!(it, "example" | "sample"));
    match extension {
        "p12" | "pfx" | "jks" | "ppk" => return Ok(Some(KEY)),
        "php" => return Ok(Some(PHP)),
        "sql" => return Ok(Some(DATABASE)),
        _ if PAGES.contains(&extension) => return Ok(None),
        "env" if is_example => {}
        _ if extension == "env" || name.starts_with(".env") => return Ok(Some(VARIABLES)),
        _ if extension == "kubeconfig" || name == "kubeconfig" => return Ok(Some(KUBECONFIG)),
        _ => {}
    }
    let mut bytes = Vec::new();
    File::open(file)?
        .take(SEARCHED_BYTES_MAX)
        .read_to_end(&mut bytes)?;
    // A bare secret has no header, so a `.key` must show that it is something else.
    if is_binary_key(&bytes) || (extension == "key" && !is_public(&bytes)) {
        return Ok(Some(KEY));
    }
    if DATABASE_HEADERS.iter().any(|it| bytes.starts_with(it)) {
        return Ok(Some(DATABASE));
    }
    // Even a file that is not valid text may have a key in it.
    let text = coracle_os::input::decode(&bytes)
        .unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned());
    if text.starts_with("<?php") {
        return Ok(Some(PHP));
    }
    if !is_example && name.split('.').any(|part| part == "env") && text.lines().any(sets_variable) {
        return Ok(Some(VARIABLES));
    }
    Ok(kind_of_text(&text))
}

/// Whether a file is a public key, a certificate, or a presentation of Keynote, which is a ZIP archive.
fn is_public(bytes: &[u8]) -> bool {
    let text = coracle_os::input::decode(bytes).unwrap_or_default();
    let begins_public = |line: &str| {
        let is_public = line.contains("PUBLIC KEY") || line.contains("CERTIFICATE");
        (line.starts_with("-----BEGIN ") && is_public) || line.starts_with("ssh-")
    };
    // The second is an OpenPGP packet with a public key of version 4.
    matches!(
        bytes,
        [b'P', b'K', 3, 4, ..] | [0x98, _, 4, ..] | [0x99, _, _, 4, ..]
    ) || text.lines().map(str::trim).any(begins_public)
}

/// In DER, PKCS #1, PKCS #8 and SEC 1 all begin with a sequence whose first item is the version 0
/// or 1. Certificates and public keys begin otherwise.
fn is_binary_key(bytes: &[u8]) -> bool {
    let ([0x30, 0..=0x7f, items @ ..]
    | [0x30, 0x81, _, items @ ..]
    | [0x30, 0x82, _, _, items @ ..]) = bytes
    else {
        return false;
    };
    matches!(items, [0x02, 0x01, 0 | 1, ..])
}

fn sets_variable(line: &str) -> bool {
    let (name, _) = line
        .trim_start_matches("export ")
        .split_once('=')
        .unwrap_or_default();
    !name.is_empty()
        && name
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || it == '_')
}

fn kind_of_text(text: &str) -> Option<&'static str> {
    let lines = || text.lines().map(str::trim);
    let begins_key = |line: &str| line.starts_with("-----BEGIN ") && line.contains("PRIVATE KEY");
    // Cloud providers hand out keys inside JSON.
    let has_key_field = text.contains("\"private_key\"") && text.contains("PRIVATE KEY-----");
    if has_key_field || lines().any(begins_key) {
        return Some(KEY);
    }
    let has_field = |name: &str| {
        text.contains(&format!("\"{name}\":"))
            || lines().any(|it| it.strip_suffix(':') == Some(name))
    };
    let is_kubeconfig = ["clusters", "contexts", "users"].into_iter().all(has_field);
    is_kubeconfig.then_some(KUBECONFIG)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use crate::pack_directory;

    const PEM: &str = "-----BEGIN EC PRIVATE KEY-----\nAA==\n-----END EC PRIVATE KEY-----\n";

    /// Packs a site with one more file, and returns the error.
    fn refusal(name: &str, text: impl AsRef<[u8]>) -> Option<String> {
        let site = tempfile::tempdir().unwrap();
        fs::write(site.path().join("index.html"), "hello").unwrap();
        let file = site.path().join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
        pack_directory(site.path()).err().map(|it| it.to_string())
    }

    #[test]
    fn keys_kubeconfigs_variables_databases_and_php_are_refused_at_any_depth() {
        for (name, text) in [
            ("tls.key", ""),
            ("a/b/c/id_ed25519", PEM),
            (".well-known/server.pem", PEM),
            ("prod.env", "A=b"),
            ("prod.env.bak", "A=b"),
            ("env.production", "export A=b"),
            ("key.der", "0.\x02\x01\x000\x05"),
            ("api/config.php", ""),
            ("config.php.bak", ""),
            ("config.inc", "<?php $password = 1;"),
            ("master.key", "0123456789abcdef"),
            ("both.key", &format!("-----BEGIN CERTIFICATE-----\n{PEM}")),
            ("users.db", "SQLite format 3\0"),
            ("dump.sql", ""),
            ("dump.sql.gz", ""),
            ("ops/admin.yaml", "clusters:\n- {}\ncontexts:\nusers:\n"),
        ] {
            let error = refusal(name, text).expect(name);
            let file = name.rsplit('/').next().unwrap();
            assert!(error.contains(&format!("{file} looks like")), "{error}");
        }
    }

    #[test]
    fn a_key_in_utf_16_is_refused() {
        let text = format!("\u{feff}{PEM}");
        let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert!(refusal("k.pem", bytes).is_some());
    }

    #[test]
    fn certificates_examples_and_files_that_are_not_served_are_accepted() {
        for (name, text) in [
            ("ca.pem", "-----BEGIN CERTIFICATE-----\n"),
            ("guide.html", PEM),
            ("repo.key", "-----BEGIN PGP PUBLIC KEY BLOCK-----\n"),
            ("slides.key", "PK\x03\x04"),
            ("example.env", "A=b"),
            ("sql.wasm", ""),
            (".env", "A=b"),
            ("env.json", r#"{"url": "/?a=b"}"#),
        ] {
            assert_eq!(refusal(name, text), None);
        }
    }
}
