//! The files that a project declares as its inputs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde::Deserialize;
use tokio::process::Command;

use super::ignore_file::Glob;

/// What a change to a file means, in the order of its consequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// The file is deployed as it is, and a build may write it.
    Asset,
    /// An asset that a build with unknown inputs may also read.
    AssetOrSource,
    Source,
}

/// A watched file or directory, which need not exist. A later root overrides an earlier one.
#[derive(Clone, Debug)]
pub(super) struct Root {
    pub(super) files: Glob,
    pub(super) role: Role,
    /// The file whose rules apply instead of Git's.
    pub(super) dockerignore: Option<PathBuf>,
}

impl Root {
    pub(super) fn new(path: impl Into<PathBuf>, role: Role) -> Self {
        Self::matching(Glob::literal(path.into()), role)
    }

    fn matching(files: Glob, role: Role) -> Self {
        Self {
            files,
            role,
            dockerignore: None,
        }
    }
}

pub(super) fn of_spin(manifest: &Path) -> Vec<Root> {
    let directory = manifest.parent().unwrap_or(manifest);
    // The build reports a broken manifest, and only an edit of it can help.
    let inputs = coracle_spin::inputs(manifest).unwrap_or_default();
    let mut roots = Vec::new();
    let mut asset_role = Role::Asset;
    for workdir in &inputs.undeclared {
        roots.push(Root::new(directory, Role::Source));
        roots.push(Root::new(directory.join(workdir), Role::Source));
        asset_role = Role::AssetOrSource;
    }
    roots.dedup_by(|a, b| a.files.base == b.files.base);
    for pattern in &inputs.assets {
        roots.push(Root::matching(Glob::new(directory, pattern), asset_role));
    }
    for pattern in &inputs.sources {
        roots.push(Root::matching(Glob::new(directory, pattern), Role::Source));
    }
    roots.push(Root::new(manifest, Role::Source));
    roots
}

/// The user's own command may read any file, whatever the manifest says.
pub(super) fn of_custom_spin_build(manifest: &Path) -> Vec<Root> {
    let mut roots = vec![Root::new(".", Role::Source)];
    for mut root in of_spin(manifest) {
        root.role = root.role.max(Role::AssetOrSource);
        roots.push(root);
    }
    roots
}

pub(super) fn of_dockerfile(file: &Path, context: &Path) -> Vec<Root> {
    let mut own = file.as_os_str().to_owned();
    own.push(".dockerignore");
    let own = Some(PathBuf::from(own)).filter(|own| own.is_file());
    let dockerignore = own.unwrap_or_else(|| context.join(".dockerignore"));
    let mut context = Root::new(context, Role::Source);
    context.dockerignore = Some(dockerignore.clone());
    vec![
        context,
        Root::new(file, Role::Source),
        Root::new(dockerignore, Role::Source),
    ]
}

/// Returns a directory, the packages that it depends on by path, and their workspaces' manifests.
pub(super) async fn of_cargo(directory: &Path) -> Vec<Root> {
    let mut paths = BTreeSet::new();
    let mut packages = Vec::new();
    let mut unvisited = vec![directory.to_owned()];
    while let Some(directory) = unvisited.pop() {
        let directory = directory.canonicalize().unwrap_or(directory);
        if !paths.insert(directory.clone()) {
            continue;
        }
        let is_inside = |package: &Package| {
            package
                .manifest_path
                .canonicalize()
                .is_ok_and(|path| path.starts_with(&directory))
        };
        if !packages.iter().any(is_inside) {
            let Some(workspace) = cargo_metadata(&directory).await else {
                // The build reports the broken manifest, which may be that of any sibling.
                let outer = directory
                    .ancestors()
                    .filter(|path| path.join("Cargo.toml").is_file());
                paths.extend(outer.map(Path::to_owned));
                continue;
            };
            let root = workspace.workspace_root;
            paths.extend(["Cargo.toml", "Cargo.lock", ".cargo"].map(|name| root.join(name)));
            packages.extend(workspace.packages);
        }
        for package in packages.iter().filter(|package| is_inside(package)) {
            let dependencies = package.dependencies.iter();
            unvisited.extend(dependencies.filter_map(|dependency| dependency.path.clone()));
        }
    }
    paths
        .into_iter()
        .map(|path| Root::new(path, Role::Source))
        .collect()
}

/// What `cargo metadata` prints.
#[derive(Deserialize)]
struct Workspace {
    workspace_root: PathBuf,
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    manifest_path: PathBuf,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    path: Option<PathBuf>,
}

async fn cargo_metadata(directory: &Path) -> Option<Workspace> {
    let mut cargo = Command::new("cargo");
    cargo.args(["metadata", "--no-deps", "--format-version=1"]);
    cargo
        .current_dir(directory)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    serde_json::from_slice(&cargo.output().await.ok()?.stdout).ok()
}
