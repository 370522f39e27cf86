//! How Nodes publish the WIT interfaces that their host program provides and that their images
//! import.

use std::collections::BTreeMap;

use coracle_base::Collect as _;

use crate::cluster::images::is_plugin_image;
use crate::name;

/// The prefix of the labels that [`label`] returns. Each label has the value `true`.
pub const LABEL_PREFIX: &str = "interfaces.coracle.dev/";
/// The Node annotation that holds [`ImageImports`] as JSON.
pub const IMAGE_IMPORTS: &str = "coracle.dev/image-imports";
/// The size limit of [`IMAGE_IMPORTS`]. An object's annotations are limited to 256 KiB in total.
const IMAGE_IMPORTS_BYTES_MAX: usize = 64 << 10;

/// The host interfaces that each image imports, keyed by the image's canonical name.
pub type ImageImports = BTreeMap<String, Vec<String>>;

/// Returns the label for a Node that provides an interface. Compatible versions share a label
/// because wasmtime links them interchangeably.
///
/// For example, `acme:shop/stock@1.4.0` gives `interfaces.coracle.dev/acme.shop.stock.v1`. Returns
/// `None` if the name is not `NAMESPACE:PACKAGE/INTERFACE[@VERSION]`, or if the label's name would
/// exceed 63 characters.
pub fn label(interface: &str) -> Option<String> {
    let (path, version) = interface
        .split_once('@')
        .map_or((interface, None), |(path, version)| (path, Some(version)));
    let (namespace, rest) = path.split_once(':')?;
    let (package, own) = rest.split_once('/')?;
    let is_word = |word: &&str| {
        !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    let mut label = format!("{LABEL_PREFIX}{namespace}.{package}.{own}");
    if let Some(version) = version {
        label = format!("{label}.v{}", compatible_part(version)?);
    }
    ([namespace, package, own].iter().all(is_word) && name::qualified_name(&label).is_empty())
        .then_some(label)
}

/// Returns the part of a semantic version that compatible versions share, which ends at the first
/// nonzero number. A prerelease is compatible only with itself.
pub fn compatible_part(version: &str) -> Option<&str> {
    // Build metadata does not affect compatibility.
    let version = version.split('+').next()?;
    let numbers: Vec<&str> = version.split('-').next()?.split('.').collect();
    let [major, minor, _] = numbers[..] else {
        return None;
    };
    numbers
        .iter()
        .all(|number| number.parse::<u64>().is_ok())
        .then(|| match (major, minor) {
            _ if version.contains('-') => version,
            ("0", "0") => version,
            ("0", _) => &version[..2 + minor.len()],
            _ => major,
        })
}

/// Returns the value of [`IMAGE_IMPORTS`], omitting images that would exceed its size limit.
/// Returns `None` if no image remains.
///
/// Plugins' images are left out. A node may have thousands, and their pods select nodes by label.
pub fn annotation(imports: &ImageImports) -> Option<String> {
    let mut remaining = IMAGE_IMPORTS_BYTES_MAX;
    let fits = |entry: &(&String, &Vec<String>)| {
        let size = serde_json::json!(entry).to_string().len();
        remaining
            .checked_sub(size)
            .inspect(|left| remaining = *left)
            .is_some()
    };
    let retained = imports
        .iter()
        .filter(|(image, _)| !is_plugin_image(image))
        .filter(fits)
        .collect_map();
    (!retained.is_empty()).then(|| serde_json::json!(retained).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compatible_versions_of_an_interface_have_one_label() {
        let suffix = |name: &str| Some(label(name)?.strip_prefix(LABEL_PREFIX)?.to_owned());
        for (version, expected) in [
            ("", ""),
            ("@12.3.4+b", ".v12"),
            ("@0.10.1", ".v0.10"),
            ("@0.0.3", ".v0.0.3"),
            ("@1.0.0-rc", ".v1.0.0-rc"),
        ] {
            assert_eq!(
                suffix(&format!("a:b/c-d{version}")),
                Some(format!("a.b.c-d{expected}"))
            );
        }
        for name in [
            "stock",
            "a:b",
            "a:b/",
            "a:b/c.d",
            "a:b/c@1",
            "a:b/c@x.y.z",
            &format!("a:b/{}", "c".repeat(60)),
        ] {
            assert_eq!(suffix(name), None, "{name}");
        }
    }

    #[test]
    fn the_annotation_omits_the_images_of_plugins() {
        let of = |image: &str| annotation(&[(image.to_owned(), vec!["a:b/c".to_owned()])].into());
        assert_eq!(of("plugins.coracle.dev/shop/pricing:0a"), None);
        assert!(of("plugins.coracle.dev.example.com/pricing:0a").is_some());
    }

    #[test]
    fn the_annotation_omits_images_beyond_its_size_limit() {
        let imports: ImageImports = (0..9_000)
            .map(|n| (format!("image-{n}"), vec!["a:b/c".to_owned()]))
            .collect();
        assert!(
            (60 << 10..=IMAGE_IMPORTS_BYTES_MAX).contains(&annotation(&imports).unwrap().len())
        );
        assert_eq!(annotation(&ImageImports::new()), None);
    }
}
