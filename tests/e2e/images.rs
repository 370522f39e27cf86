//! Pulling, importing and copying images.

pub(crate) mod image_copies;
pub(crate) mod local_images;
pub(crate) mod outbound;
pub(crate) mod registry;

pub(crate) const MODULES: &[&[crate::harness::Test]] = &[
    image_copies::TESTS,
    local_images::TESTS,
    outbound::TESTS,
    registry::TESTS,
];
