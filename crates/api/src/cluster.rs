//! Rules about objects that configure the cluster: APIServices, images, quotas and settings.

pub mod aggregation;
pub(crate) mod endpoint;
pub mod images;
pub mod quota;
pub mod settings;
