//! Translates `devices`. Each is a `hostPath` that the node passes on as a device.

use std::fs::FileType;
use std::path::Path;

use coracle_api::annotations::compose::is_device_path;
use serde_json::json;

use super::key::Key;
use super::mounts;
use super::pod::Draft;

struct Device<'a> {
    source: &'a str,
    target: &'a str,
    permissions: &'a str,
}

impl<'a> Device<'a> {
    /// Older versions of Compose print `SOURCE[:TARGET[:PERMISSIONS]]`.
    fn read(key: &Key<'a>) -> Self {
        let mut parts = key.text().into_iter().flat_map(|text| text.split(':'));
        let mut field = |name| key.get(name).text().or(parts.next());
        let source = field("source").unwrap_or_default();
        Self {
            source,
            target: field("target").unwrap_or(source),
            permissions: field("permissions").unwrap_or("rwm"),
        }
    }
}

pub(super) fn translate(draft: &mut Draft<'_>) {
    for key in draft.key.get("devices").children() {
        let Device {
            source,
            target,
            permissions,
        } = Device::read(&key);
        let path = Path::new(source);
        let found = path.metadata().ok().filter(|_| is_device_path(path));
        let Some(kind) = found.and_then(|found| host_path_type(found.file_type())) else {
            key.refuse(format!("{source} is not a device in this machine's /dev"));
            continue;
        };
        let volume = json!({"hostPath": {"path": source, "type": kind}});
        mounts::add(draft, json!({"mountPath": target}), volume);
        draft
            .options
            .devices
            .insert(target.into(), permissions.into());
        draft.is_exclusive = true;
        draft.pin(&key, &format!("the device {source}"));
    }
}

/// A directory, such as `/dev/dri`, stands for the devices in it.
fn host_path_type(found: FileType) -> Option<&'static str> {
    #[cfg(unix)]
    {
        use std::os::unix::fs::FileTypeExt as _;
        if found.is_char_device() {
            return Some("CharDevice");
        }
        if found.is_block_device() {
            return Some("BlockDevice");
        }
    }
    found.is_dir().then_some("Directory")
}
