//! Constants for every published resource and kind, served or not.

use serde::{Deserialize, Deserializer};

use crate::GroupResource;
use crate::key::Text;

/// The entries of the guests' key-value store, each in the namespace of the ServiceAccount that
/// owns it. The API does not serve them. Guests access them through their node, and the leader
/// removes them.
pub const KEY_VALUES: GroupResource = GroupResource::builtin("coracle.dev", "keyvalues");
/// The account under which the key-value store records who has used a bucket. No ServiceAccount can
/// have this name.
pub const KEY_VALUE_RECORDS: &str = "-used";

/// A known resource decodes to its constant, so that keys need not allocate for it.
impl<'de> Deserialize<'de> for GroupResource {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Names<'a> {
            #[serde(borrow)]
            group: Text<'a>,
            resource: Text<'a>,
        }
        let Names {
            group: Text(group),
            resource: Text(resource),
        } = Names::deserialize(deserializer)?;
        Ok(known(&group, &resource).unwrap_or_else(|| Self {
            group: group.into_owned().into(),
            resource: resource.into_owned().into(),
        }))
    }
}

macro_rules! resources {
    ($($name:ident, $gvk:ident: $group:literal $version:literal $plural:literal $kind:literal;)*) => {
        use crate::{GroupResource, Gvk};

        $(
            #[doc = concat!("`", $plural, "` of group \"", $group, "\".")]
            pub const $name: GroupResource = GroupResource::builtin($group, $plural);
            #[doc = concat!("Kind `", $kind, "` in version ", $version, " of group \"", $group, "\".")]
            pub const $gvk: Gvk = Gvk::builtin($group, $version, $kind);
        )*

        /// The kind of one of these resources; `None` for any other resource.
        pub fn kind_of(resource: &GroupResource) -> Option<Gvk> {
            const ALL: &[(GroupResource, Gvk)] = &[$(($name, $gvk)),*];
            ALL.iter().find(|(known, _)| known == resource).map(|(_, gvk)| gvk.clone())
        }

        /// The resource of a group and plural, without an allocation, where it is one of these.
        pub fn known(group: &str, resource: &str) -> Option<GroupResource> {
            match (resource, group) {
                $(($plural, $group) => Some($name),)*
                _ => Some(super::KEY_VALUES).filter(|known| known.resource == resource && known.group == group),
            }
        }
    };
}

mod builtin;

pub use builtin::*;
