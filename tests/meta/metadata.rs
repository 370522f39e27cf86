//! The parts of `cargo metadata` that these tests need.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

use serde_json::Value;

/// The resolved graph of the workspace, for every platform and with every feature.
pub(crate) struct Metadata {
    /// All packages by cargo's id.
    pub(crate) packages: BTreeMap<String, Package>,
    /// Each package's resolved normal dependencies, by id.
    normal: BTreeMap<String, Vec<String>>,
}

pub(crate) struct Package {
    pub(crate) name: String,
    /// Whether the package is part of this workspace.
    pub(crate) member: bool,
    /// `None` for a path dependency.
    pub(crate) source: Option<String>,
    pub(crate) dependencies: Vec<Dependency>,
    pub(crate) targets: Vec<Target>,
}

/// A library or a program of a package.
pub(crate) struct Target {
    pub(crate) name: String,
    /// Whether the target is a library, rather than a binary or a test.
    pub(crate) library: bool,
    /// The target's root source file.
    pub(crate) root: PathBuf,
    /// Whether `cargo test` builds and runs the tests in its sources.
    pub(crate) tested: bool,
    /// Whether `cargo test` runs the examples in its documentation.
    pub(crate) examples_tested: bool,
}

pub(crate) struct Dependency {
    pub(crate) name: String,
    /// Whether the dependency is only for tests, examples and benches.
    pub(crate) dev: bool,
    /// The dependency's source, which must be the registry or a path, never a branch.
    pub(crate) source: Option<String>,
    pub(crate) requirement: String,
}

impl Metadata {
    pub(crate) fn read() -> &'static Self {
        static METADATA: LazyLock<Metadata> = LazyLock::new(Metadata::ask_cargo);
        &METADATA
    }

    fn ask_cargo() -> Self {
        let output = Command::new(env!("CARGO"))
            .args([
                "metadata",
                "--format-version=1",
                "--locked",
                "--all-features",
            ])
            .current_dir(crate::tidy::root())
            .output()
            .expect("cargo runs");
        assert!(
            output.status.success(),
            "cargo metadata: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        let value: Value =
            serde_json::from_slice(&output.stdout).expect("cargo metadata prints JSON");
        let members: BTreeSet<&str> = strings(&value["workspace_members"]).collect();
        let packages = array(&value["packages"])
            .iter()
            .map(|package| {
                let id = text(&package["id"]);
                (id.to_owned(), Package::read(package, members.contains(id)))
            })
            .collect();
        let normal = array(&value["resolve"]["nodes"])
            .iter()
            .map(|node| (text(&node["id"]).to_owned(), resolved(node)));
        Self {
            packages,
            normal: normal.collect(),
        }
    }

    /// The packages of this workspace.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Package> {
        self.packages.values().filter(|package| package.member)
    }

    /// The names of everything that a member is built from, itself included.
    pub(crate) fn built_from(&self, member: &str) -> BTreeSet<&str> {
        let (start, _) = self
            .packages
            .iter()
            .find(|(_, package)| package.member && package.name == member)
            .unwrap_or_else(|| panic!("no member {member}"));
        let mut seen = BTreeSet::from([start]);
        let mut todo = vec![start];
        while let Some(id) = todo.pop() {
            todo.extend(self.normal[id].iter().filter(|next| seen.insert(next)));
        }
        seen.into_iter()
            .map(|id| self.packages[id].name.as_str())
            .collect()
    }
}

/// Returns the names of the packages that the library needs with only these comma-separated
/// features. [`Metadata`] cannot tell, because it resolves all features at once.
pub(crate) fn library_built_from(features: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--package=coracle", "--edges=no-dev"])
        .args(["--no-default-features", "--features", features])
        .arg("--prefix=none")
        .current_dir(crate::tidy::root())
        .output()
        .expect("cargo runs");
    assert!(
        output.status.success(),
        "cargo tree: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let tree = String::from_utf8_lossy(&output.stdout);
    let names = tree.lines().filter_map(|line| line.split(' ').next());
    names.map(str::to_owned).collect()
}

impl Package {
    fn read(value: &Value, member: bool) -> Self {
        Self {
            name: text(&value["name"]).to_owned(),
            member,
            source: value["source"].as_str().map(str::to_owned),
            dependencies: array(&value["dependencies"])
                .iter()
                .map(Dependency::read)
                .collect(),
            targets: array(&value["targets"]).iter().map(Target::read).collect(),
        }
    }

    /// Returns the dependencies that are used outside tests.
    pub(crate) fn normal_dependencies(&self) -> impl Iterator<Item = &Dependency> {
        self.dependencies
            .iter()
            .filter(|dependency| !dependency.dev)
    }
}

impl Target {
    fn read(value: &Value) -> Self {
        Self {
            name: text(&value["name"]).to_owned(),
            library: strings(&value["kind"]).any(|kind| kind == "lib"),
            root: text(&value["src_path"]).into(),
            tested: value["test"] == true,
            examples_tested: value["doctest"] == true,
        }
    }
}

impl Dependency {
    fn read(value: &Value) -> Self {
        Self {
            name: text(&value["name"]).to_owned(),
            dev: value["kind"] == "dev",
            source: value["source"].as_str().map(str::to_owned),
            requirement: text(&value["req"]).to_owned(),
        }
    }
}

/// A node's resolved dependencies, without those of tests and build scripts.
fn resolved(node: &Value) -> Vec<String> {
    array(&node["deps"])
        .iter()
        .filter(|dependency| {
            array(&dependency["dep_kinds"])
                .iter()
                .any(|kind| kind["kind"].is_null())
        })
        .map(|dependency| text(&dependency["pkg"]).to_owned())
        .collect()
}

fn array(value: &Value) -> &[Value] {
    value.as_array().expect("an array")
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

fn strings(value: &Value) -> impl Iterator<Item = &str> {
    array(value).iter().map(text)
}
