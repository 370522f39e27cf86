//! Rules about objects that configure the cluster: APIServices, fake nodes, images, overflow
//! addresses, quotas and settings.

pub mod aggregation;
pub(crate) mod endpoint;
pub mod fake_node;
pub mod images;
pub mod overflow;
pub mod quota;
pub mod settings;
